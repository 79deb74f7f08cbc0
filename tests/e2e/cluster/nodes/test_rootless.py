"""An unprivileged user runs a single-node cluster."""

import http.client
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster import ordinary_user
from support.cluster.ordinary_user import SUBORDINATE_FIRST, UID
from support.cluster.playground_driver import Result, wait_for
from support.docker.clients import ApiClient

TOOLS = ("newuidmap", "slirp4netns")
MISSING = [tool for tool in TOOLS if shutil.which(tool) is None]
ORDINARY = [sys.executable, ordinary_user.__file__]
COMMAND_TIMEOUT_S = 40.0
PORT = 18473

pytestmark = [
    pytest.mark.skipif(bool(MISSING), reason=f"{', '.join(MISSING)} missing (Debian: uidmap, slirp4netns)"),
    pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="this kernel has no /dev/net/tun"),
]

STACK = f"""
services:
  web:
    image: test:1
    init: true
    command: [sh, -c, "echo serving; httpd -p 80 -h /www; while [ ! -e /die ]; do sleep 0.05; done; exit 3"]
    ports: ["127.0.0.1:{PORT}:80", "81:80"]
    volumes: [kept:/kept]
    healthcheck: {{start_period: 20s, start_interval: 100ms}}
    x-orch: {{healthcheck: {{http: 80/}}}}
    deploy:
      resources: {{limits: {{memory: 64M}}}}
      restart_policy: {{delay: 100ms}}
volumes: {{kept: {{}}}}
"""
DOCKERFILE = """FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /www/below && echo hello > /www/index.html && echo old > /www/below/old
RUN rm -r /www/below && mkdir /www/below && chown 7:8 /www/below
ENV PATH=/bin
"""


class User:
    """An unprivileged user with a home directory and an orchd."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._orchd: subprocess.Popen[bytes] | None = None

    def run(self, *command: str) -> Result:
        """Runs a program as the user."""
        done = subprocess.run(
            [*ORDINARY, str(self.directory), *command],
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        return Result(done.returncode, done.stdout, done.stderr)

    def orch(self, *arguments: str) -> str:
        """Runs `orch`, which must succeed, and returns its output."""
        result = self.run("orch", *arguments)
        assert result.status == 0, f"orch {' '.join(arguments)}: {result.stdout}{result.stderr}\n{self.log()}"
        return result.stdout

    def log(self) -> str:
        """Returns orchd's log."""
        path = self.directory / "orchd.log"
        return path.read_text() if path.exists() else ""

    def start(self) -> None:
        """Starts orchd and waits until it listens."""
        with (self.directory / "orchd.log").open("ab") as log:
            self._orchd = subprocess.Popen(
                [*ORDINARY, str(self.directory), "orchd"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        socket = self.directory / "run" / "orch" / "orchd.sock"
        wait_for(socket.exists, f"orchd's socket; it said:\n{self.log()}")

    def stop(self, number: signal.Signals) -> None:
        """Signals orchd and waits until all of the user's processes have exited."""
        if self._orchd is not None:
            orchd, self._orchd = self._orchd, None
            orchd.send_signal(number)
            try:
                orchd.wait(20)
            except subprocess.TimeoutExpired:
                orchd.kill()
                orchd.wait(20)
                raise
        wait_for(lambda: not processes(), "the user's processes to end")


def processes() -> list[str]:
    """Returns the live processes of the user and their subordinate IDs."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            fields = dict(line.split(":", 1) for line in (entry / "status").read_text().splitlines() if ":" in line)
        except FileNotFoundError, ProcessLookupError:
            continue
        uid = int(fields["Uid"].split()[0])
        if (uid == UID or 0 <= uid - SUBORDINATE_FIRST < 65536) and not fields["State"].strip().startswith("Z"):
            found.append(f"{entry.name} {fields['Name'].strip()}")
    return found


@pytest.fixture(scope="module")
def user(busybox: str) -> Iterator[User]:
    """A user with a running cluster and an image. Teardown checks for leaks."""
    assert processes() == []
    directory = Path(tempfile.mkdtemp(prefix="orch-rootless-"))
    try:
        ordinary_user.make_directory(directory)
        account = User(directory)
        context = directory / "context"
        context.mkdir()
        shutil.copy(busybox, context / "busybox")
        (context / "busybox").chmod(0o755)
        (context / "Dockerfile").write_text(DOCKERFILE)
        (context / "stack.yml").write_text(STACK)
        account.start()
        try:
            account.orch("cluster", "init")
            account.orch("image", "build", "--tag", "test:1", str(context))
            yield account
        finally:
            account.stop(signal.SIGTERM)
        mounted = [line for line in Path("/proc/self/mounts").read_text().splitlines() if str(directory) in line]
        assert mounted == []
        assert sorted(path.name for path in (directory / "run" / "orch").glob("*.sock")) == []
    finally:
        shutil.rmtree(directory)


def page() -> str:
    """Returns the response from the published port, or an empty string on failure."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{PORT}/", timeout=2) as response:
            return str(response.read().decode())
    except OSError, http.client.HTTPException:
        return ""


@pytest.mark.long
def test_an_ordinary_user_runs_a_stack(user: User) -> None:
    """A user can build an image and deploy, reach, inspect, restart and remove a stack without root."""
    user.orch("deploy", "--stack", "web", str(user.directory / "context" / "stack.yml"))
    assert wait_for(page, "the published port to answer") == "hello\n"
    assert "7 8" in user.orch("exec", "web_web.1", "stat", "-c", "%u %g", "/www/below")
    assert user.orch("exec", "web_web.1", "ls", "/www/below") == ""
    assert "memory limit not set" in user.orch("ps", "--no-trunc")
    wait_for(
        lambda: "port 81 is not published: ports below 1024 need root" in user.orch("ps", "--no-trunc"), "the reason"
    )
    user.orch("exec", "web_web.1", "sh", "-c", "echo here > /kept/file; touch /die")
    wait_for(lambda: "non-zero exit (3)" in user.orch("ps", "-a", "--no-trunc"), "the dead container to be replaced")
    assert wait_for(page, "the new container to answer") == "hello\n"
    assert user.orch("exec", "web_web.1", "cat", "/kept/file") == "here\n"
    assert user.orch("logs", "--raw", "web_web").count("serving") >= 1


@pytest.mark.long
def test_killing_orchd_stops_all_tasks_until_it_restarts(user: User) -> None:
    """Killing orchd's outer process leaves no process behind. A restart restores the stacks and their data."""
    user.orch("deploy", "--stack", "web", str(user.directory / "context" / "stack.yml"))
    user.orch("exec", "web_web.1", "sh", "-c", "echo there > /kept/file")
    user.stop(signal.SIGKILL)
    assert page() == ""
    user.start()
    assert wait_for(page, "the stack to be back", 30.0) == "hello\n"
    assert user.orch("exec", "web_web.1", "cat", "/kept/file") == "there\n"
    user.orch("stack", "rm", "web")
    wait_for(lambda: not page(), "the port of the removed stack to close")


@pytest.mark.long
def test_unsupported_operations_are_refused(user: User) -> None:
    """Joining a cluster and starting a second orchd each fail with a clear reason."""
    joined = user.run("orch", "cluster", "join", "--token", "none", "192.0.2.1")
    assert joined.status == 1
    assert "this orchd runs without root" in joined.stderr
    second = user.run("orchd")
    assert second.status == 1
    assert "another orchd uses" in second.stderr


@pytest.mark.long
def test_files_of_a_stopped_container(user: User) -> None:
    """A user can copy from a container after its exit, export it and commit it."""
    script = "rm -r /www; mkdir /www; echo new >/www/new"
    user.orch("run", "--name=ended", "test:1", "sh", "-c", script)
    assert "new\n" in user.orch("cp", "ended:/www/new", "-")
    api = ApiClient(user.directory / "run" / "orch" / "docker.sock")
    assert b"www/new" in api.request("GET", "/containers/ended/export").body
    assert api.request("POST", "/commit", container="ended", repo="made").status == 201
    assert user.orch("run", "--rm", "made", "ls", "/www") == "new\n"
    user.orch("rm", "ended")
