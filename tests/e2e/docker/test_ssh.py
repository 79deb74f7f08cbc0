"""``orch`` and ``docker`` through a real sshd on loopback. tests/e2e/guest/test_ssh.py covers the installed node."""

import asyncio
import os
import pty
import select
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import orch
from support.cluster.commands import dial, exchange, forwarding
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, ORCH, Playground, Result, wait_for
from support.docker.clients import CACHE, SERVE, USERS, DockerCli
from support.paths import ROOT

pytestmark = pytest.mark.long

PORT = 18022
STACK = "services: {web: {image: 'test:1', init: true, command: [sh, -c, 'echo started; sleep 600']}}"
SERVER_CONFIG = """
ListenAddress 127.0.0.1:{port}
HostKey {folder}/key
PidFile none
StrictModes no
AuthorizedKeysCommand /bin/cat {folder}/key.pub
AuthorizedKeysCommandUser root
SetEnv PATH={folder}/node:{programs} ORCH_HOST=unix://{node.manager_socket} DOCKER_HOST=unix://{node.docker_socket}
Match User bare
    SetEnv PATH=/nonexistent
"""
CLIENT_CONFIG = """
Host jumping
    ProxyJump node
Host stranger
    StrictHostKeyChecking ask
    UserKnownHostsFile /dev/null
Host *
    HostName 127.0.0.1
    Port {port}
    User ann
    IdentityFile {folder}/key
    UserKnownHostsFile {folder}/known_hosts
    StrictHostKeyChecking accept-new
    PreferredAuthentications publickey
"""


@dataclass
class Server:
    """An sshd in front of a playground's manager."""

    playground: Playground
    folder: Path
    #: The environment of a client.
    env: dict[str, str]

    def orch(self, *words: str, host: str = "ssh://node", ok: bool = True, stdin: str = "") -> Result:
        """Runs a command, and checks that it logs in at most once and leaves nothing behind."""
        before = self.logins()
        result = self.playground.orch(*words, env=self.env | {"ORCH_HOST": host}, ok=ok, stdin=stdin)
        assert self.logins() - before <= 1 + ("jumping" in host)
        wait_for(lambda: not self.clients(), "ssh has ended")
        assert not os.listdir(self.env["TMPDIR"])  # noqa: PTH208
        return result

    def logins(self) -> int:
        return (self.folder / "log").read_text().count("Accepted publickey")

    def clients(self) -> list[int]:
        found = subprocess.run(["pgrep", "-f", f"{self.folder}/ssh_config"], capture_output=True, check=False)
        return [int(pid) for pid in found.stdout.split()]


def _script(path: Path, text: str) -> None:
    path.parent.mkdir()
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture(scope="module")
def server(trio: Playground, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    if not (CACHE / "sshd/usr").exists():
        pytest.skip("sshd is missing: run tests/scripts/install-clients.sh --long")
    folder = tmp_path_factory.mktemp("ssh")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
    values = {"port": PORT, "folder": folder, "programs": Path(ORCH).parent, "node": trio.node}
    (folder / "sshd_config").write_text(SERVER_CONFIG.format(**values))
    (folder / "ssh_config").write_text(CLIENT_CONFIG.format(**values))
    (folder / "passwd").write_text(USERS + Path("/etc/passwd").read_text())
    (folder / "log").touch()
    (folder / "tmp").mkdir()
    _script(folder / "client/ssh", f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
    stub = (ROOT / "deploy/docker-stub.sh").read_text()
    _script(folder / "node/docker", stub.replace("/opt/orch/current/bin/python", shlex.quote(sys.executable)))
    env = {"PATH": f"{folder}/client:{os.environ['PATH']}", "ORCH_CONFIG": str(folder), "TMPDIR": f"{folder}/tmp"}
    with subprocess.Popen(["unshare", "--mount", "sh", "-ec", SERVE.format(prefix=CACHE / "sshd")], cwd=folder) as sshd:
        try:
            wait_for(lambda: "Server listening" in (folder / "log").read_text(), "sshd listens")
            yield Server(trio, folder, env)
        finally:
            sshd.terminate()
    trio.orch("network", "rm", "standalone", ok=False)


def test_a_port_is_forwarded(server: Server) -> None:
    """All connections share one login."""
    server.orch("run", "-d", "--name=echo", "--stop-timeout=0", "test:1", "nc", "-ll", "-p", "7", "-e", "cat")
    before = server.logins()
    with forwarding(server.playground, "echo", "0:7", env=server.env | {"ORCH_HOST": "ssh://node"}) as (port,):
        for data in (b"one", os.urandom(5_000_000)):
            assert exchange(dial(port), data) == data
    assert server.logins() == before + 1
    server.orch("rm", "-f", "echo")


def test_each_command_needs_one_login(server: Server, tmp_path: Path) -> None:
    """Builds, deploys, streams and copies work, and the history names the user on the node."""
    (tmp_path / "Dockerfile").write_text("FROM test:1\nCOPY large /\n")
    (tmp_path / "large").write_bytes(content := os.urandom(5_000_000))
    server.orch("build", "-t", "far:1", str(tmp_path))
    server.orch("deploy", "--stack=far", server.playground.file(STACK.replace("test:1", "far:1")))
    assert "local:ann" in server.orch("stack", "history", "far").stdout
    assert "started" in server.orch("logs", "far_web", host="ssh://jumping").stdout
    assert server.orch("exec", "-i", "far_web", "cat", stdin="in", host=f"ssh://ann@127.0.0.1:{PORT}").stdout == "in"
    server.orch("cp", "far_web:/large", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_bytes() == content
    assert server.orch("run", "--rm", "test:1", "sh", "-c", "echo out; exit 3", ok=False) == Result(3, "out\n", "")
    assert "orchd " in server.orch("version").stdout
    server.orch("stack", "rm", "far")


def test_context(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """A context holds an ssh address, for the command, the library and docker."""
    server.orch("context", "create", "far", "--endpoint", "ssh://ann@node", host="")
    exported = server.orch("context", "export", "far", "-", host="").stdout
    server.orch("context", "import", "copy", "-", stdin=exported, host="")
    server.orch("context", "use", "copy", host="")
    assert "node-3" in server.orch("node", "ls", host="").stdout
    assert server.orch("context", "ls", "--format={{.Error}}", host="").stdout.split() == []
    assert "ssh://ann@node" in server.orch("context", "inspect", host="").stdout
    assert "export DOCKER_HOST=ssh://ann@node\n" in server.orch("context", "docker-env", "far", host="").stdout

    async def count_nodes() -> int:
        async with orch.connect("far") as cluster:
            return len(await cluster.nodes.list())

    for name in ("PATH", "ORCH_CONFIG"):
        monkeypatch.setenv(name, server.env[name])
    assert asyncio.run(count_nodes()) == 3
    assert not server.clients()


def test_errors_name_their_cause(server: Server) -> None:
    """Each step of the way has its own message."""
    worker = f"ssh://node{server.playground.node_layout(2).manager_socket}"
    for host, cause in {
        "ssh://node:1": "Connection refused",
        "ssh://nobody-here@node": "Permission denied (publickey",
        "ssh://bare@node": "orch is not installed there",
        "ssh://bob@node": "join the group orch",
        worker.replace("//", "//bob@", 1): "join the group orch",
        worker: "this node is a worker",
    }.items():
        assert cause in server.orch("node", "ls", host=host, ok=False).stderr
    assert "worker" in server.orch("node", "info", host=worker).stdout.lower()
    without = server.playground.orch("-H", "ssh://node", "node", "ls", env={"PATH": "/nonexistent"}, ok=False)
    assert "no ssh on PATH" in without.stderr


def _read_until(terminal: int, text: bytes) -> None:
    seen = b""
    while text not in seen:
        assert select.select([terminal], [], [], COMMAND_TIMEOUT_S)[0], seen
        seen += os.read(terminal, 4096)


@pytest.mark.parametrize("options", ["--rm", "-it --rm"])
def test_terminal(server: Server, options: str) -> None:
    """The user can answer the questions of ssh, and Ctrl-C reaches the container instead of ending ssh."""
    script = "trap 'echo caught; exit 7' INT; echo waiting; while sleep 0.1; do :; done; sleep 600"
    command = ["setsid", "--ctty", ORCH, "-H", "ssh://stranger", "run", *options.split(), "test:1", "sh", "-c", script]
    terminal, side = pty.openpty()
    with subprocess.Popen(command, stdin=side, stdout=side, stderr=side, env=os.environ | server.env) as process:
        try:
            _read_until(terminal, b"continue connecting")
            os.write(terminal, b"yes\n")
            _read_until(terminal, b"waiting")
            os.write(terminal, b"\x03")
            _read_until(terminal, b"caught")
            assert process.wait(COMMAND_TIMEOUT_S) == 7
        finally:
            process.kill()
            os.close(terminal)
            os.close(side)


def test_following_survives_a_lost_connection(server: Server) -> None:
    """The client logs in again. Only its user can reach its socket, and ssh ends even if the client is killed."""
    server.playground.deploy(
        "followed", STACK.replace("sleep 600", "until ls /later; do sleep 0.2; done 2>&-; sleep 600")
    )
    command = [ORCH, "-H", "ssh://node", "logs", "-f", "followed_web"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | server.env) as process:
        assert process.stdout is not None
        try:
            _read_until(process.stdout.fileno(), b"started")
            (directory,) = Path(server.env["TMPDIR"]).iterdir()
            assert directory.stat().st_mode & 0o777 == 0o700
            (ssh,) = server.clients()
            os.kill(ssh, signal.SIGKILL)
            server.playground.orch("exec", "followed_web", "touch", "/later")
            _read_until(process.stdout.fileno(), b"later")
        finally:
            process.kill()
    wait_for(lambda: not server.clients(), "ssh has ended")
    shutil.rmtree(directory)
    server.playground.orch("stack", "rm", "followed")


@pytest.mark.parametrize("version", [28, 29])
def test_docker_through_the_stub(server: Server, version: int) -> None:
    """Docker's client deploys, names a socket in the address, and gets output after it has closed its input."""
    docker, env = DockerCli(server.playground, version), server.env | {"DOCKER_HOST": "ssh://node"}
    docker("stack", "deploy", "--detach", "-c", server.playground.file(STACK), "piped", env=env)
    assert "local:root" in server.orch("stack", "history", "piped").stdout
    docker("stack", "rm", "--detach=false", "piped", env=env)
    assert docker("run", "--rm", "-i", "test:1", "wc", "-c", stdin="x" * 10**6, env=env).stdout == "1000000\n"
    worker = f"ssh://node{server.playground.node_layout(2).docker_socket}"
    assert docker("info", "--format={{.Name}}", env=env | {"DOCKER_HOST": worker}).stdout == "node-2\n"


def test_compose_through_the_stub(server: Server) -> None:
    """Compose opens several connections at once."""
    docker, env = DockerCli(server.playground, plugins=("compose",)), server.env | {"DOCKER_HOST": "ssh://node"}
    compose = ("compose", "-p", "remote", "-f", server.playground.file(STACK))
    docker(*compose, "up", "-d", env=env)
    assert docker(*compose, "exec", "-T", "web", "cat", stdin="in", env=env).stdout == "in"
    docker(*compose, "down", env=env)


def test_buildx_through_the_stub(server: Server, tmp_path: Path) -> None:
    """The build and the session with its files arrive on different logins."""
    docker, env = DockerCli(server.playground, plugins=("buildx",)), server.env | {"DOCKER_HOST": "ssh://node"}
    (tmp_path / "Dockerfile").write_text("FROM test:1\nCOPY f /\n")
    (tmp_path / "f").write_text("far")
    docker("build", "-t", "remote:1", str(tmp_path), env=env)
    assert docker("run", "--rm", "remote:1", "cat", "/f").stdout == "far"
    docker("rmi", "remote:1")


def test_interrupt_during_the_login(server: Server) -> None:
    """Ctrl-C at a prompt of ssh ends both programs, and completion never prompts."""
    terminal, side = pty.openpty()
    start = partial(subprocess.Popen, stdin=side, stdout=side, stderr=side, env=os.environ | server.env)
    with start(["setsid", "--ctty", ORCH, "completion", "names", "node", "orch", "-H", "ssh://stranger"]) as process:
        assert process.wait(COMMAND_TIMEOUT_S) == 1
    assert not select.select([terminal], [], [], 0)[0]
    foreground = ["env", "--default-signal=INT", "setsid", "--ctty"]  # a script's background jobs ignore SIGINT
    with start([*foreground, ORCH, "-H", "ssh://stranger", "node", "ls"]) as process:
        _read_until(terminal, b"continue connecting")
        os.write(terminal, b"\x03")
        assert process.wait(COMMAND_TIMEOUT_S) == 130
    os.close(terminal)
    os.close(side)
    assert not server.clients()
