"""Standalone containers, with ``docker`` and with ``orch``."""

import os
import pty
import subprocess
import termios
from collections.abc import Callable, Iterator

import pytest

from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, Result, wait_for
from support.docker.clients import DockerCli

Client = Callable[..., Result]
SLEEPER = ("--init", "test:1", "sleep", "600")


@pytest.fixture(scope="module", autouse=True)
def remove_default_network(playground: Playground) -> Iterator[None]:
    yield
    playground.orch("network", "rm", "standalone", ok=False)


@pytest.fixture(params=["docker", "orch"])
def client(request: pytest.FixtureRequest, playground: Playground) -> Client:
    return DockerCli(playground) if request.param == "docker" else playground.orch


def test_attached_run(client: Client, playground: Playground) -> None:
    """The first output, all input, the options and the exit code arrive, and --rm leaves nothing."""
    options = ("--rm", "-i", "--name=once", "-e", "A=b", "-u", "7", "-w", "/bin", "-m", "64m", "--entrypoint=sh")
    script = "echo $A $(id -u) $PWD; cat; echo err >&2; exit 3"
    assert client("run", *options, "test:1", "-c", script, stdin="in", ok=False) == Result(3, "b 7 /bin\nin", "err\n")
    assert not playground.tasks("once")


@pytest.mark.long
def test_exit_codes_of_failures(client: Client, playground: Playground) -> None:
    """A missing command is 127, one that cannot be executed 126, and a refused privilege 125."""
    assert client("run", "--rm", "test:1", "missing", ok=False).status == 127
    assert client("run", "--rm", "test:1", "/bin", ok=False).status == 126
    with playground.team("fenced"):
        refused = client("run", "--rm", "--name=fenced", "-v", "/root:/host", "test:1", "true", ok=False)
    assert (refused.status, "bind:/root" in refused.stderr) == (125, True), refused


def test_life_cycle(playground: Playground) -> None:
    """A container keeps its ID across runs, appears once, and is not a service."""
    docker = DockerCli(playground, 28)
    container = docker("create", "--name=again", "test:1", "sh", "-c", "hostname; exit 4").stdout.strip()
    listing = ("ps", "-a", "--filter=name=again", "--format={{.ID}} {{.Names}} {{.State}}")
    assert docker(*listing).stdout == f"{container[:12]} again created\n"
    for _ in range(2):
        assert docker("start", "-a", container, ok=False) == Result(4, f"{container[:12]}\n", "")
    assert docker("wait", "again").stdout == "4\n"
    assert docker(*listing).stdout == f"{container[:12]} again exited\n"
    assert "again" not in docker("service", "ls").stdout
    assert "already in use" in docker("create", "--name=again", "test:1", ok=False).stderr
    assert container in docker("container", "prune", "-f").stdout
    assert not docker(*listing).stdout


@pytest.mark.long
def test_networks_change_while_running(client: Client, playground: Playground) -> None:
    """A container joins attachable networks without a restart, gets DNS names there, and keeps its port."""
    playground.orch("network", "create", "--attachable", "run-open")
    playground.orch("network", "create", "run-closed")
    client("run", "-d", "--name=peer", "-p", "18441:80", "test:1", "httpd", "-f", "-h", "/etc")
    [before] = playground.running("peer")
    hostname = playground.get(18441, "/hostname")
    assert "not manually attachable" in client("network", "connect", "run-closed", "peer", ok=False).stderr
    client("network", "connect", "--alias=other", "run-open", "peer")
    fetch = ("run", "--rm", "--network=run-open", "test:1", "wget", "-qO-")
    assert client(*fetch, "other/hostname").stdout.strip() == hostname.strip()
    client("network", "disconnect", "standalone", "peer")
    assert client(*fetch, "peer/hostname").stdout.strip() == hostname.strip()
    assert playground.get(18441, "/hostname") == hostname
    client("network", "disconnect", "run-open", "peer")
    assert "eth" not in client("exec", "peer", "cat", "/proc/net/dev").stdout
    assert [task.id for task in playground.running("peer")] == [before.id]
    client("rm", "-f", "peer")
    playground.orch("network", "rm", "run-open", "run-closed")


@pytest.mark.long
def test_connecting_a_service_updates_it(docker: DockerCli, playground: Playground) -> None:
    """A service may also join a network that is not attachable."""
    network = playground.orch("network", "create", "run-services").stdout.strip()
    docker("service", "create", "-d", "--name=joiner", *SLEEPER)
    playground.orch("network", "connect", network, "joiner")
    wait_for(
        lambda: any(item.network_id == network for task in playground.running("joiner") for item in task.networks),
        "the update",
    )
    docker("network", "disconnect", network, "joiner")
    assert network not in [item.target for item in playground.services()["joiner"].spec.task.networks]
    docker("service", "rm", "joiner")
    docker("network", "rm", network)


@pytest.mark.long
def test_restart_policy(docker: DockerCli, playground: Playground) -> None:
    """The policy restarts a container that exits, but not one that its user stopped."""
    docker("run", "-d", "--name=kept", "--restart=always", *SLEEPER)
    state = ("inspect", "--format={{.State.Status}} {{.RestartCount}}", "kept")
    docker("kill", "-s", "USR2", "kept")
    wait_for(lambda: docker(*state).stdout == "running 1\n", "the restart")
    docker("restart", "kept")
    assert "is running" in docker("rm", "kept", ok=False).stderr
    docker("stop", "-s", "USR1", "kept")
    assert docker("wait", "kept").stdout == "138\n"
    assert docker(*state).stdout == "exited 0\n"
    playground.orch("rm", "kept")


@pytest.mark.long
def test_removal_after_the_client_dies(docker: DockerCli, playground: Playground) -> None:
    """The container's input ends with its client, and the manager removes it."""
    command = [str(docker.program), "run", "--rm", "-i", "--name=orphan", "test:1", "cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=docker.env) as process:
        playground.wait_running("orphan", 1)
        process.kill()
    wait_for(lambda: not playground.tasks("orphan"), "the removal")


@pytest.mark.long
def test_slow_client_loses_no_output(docker: DockerCli) -> None:
    """Output can be piped into a slow program, as for a backup."""
    script = f"head -c 20000000 /dev/zero | {docker.program} run --rm -i test:1 cat | (sleep 4; wc -c)"
    assert int(subprocess.check_output(["sh", "-c", script], env=docker.env, timeout=COMMAND_TIMEOUT_S)) == 20_000_000


def test_terminal_has_its_size_from_the_start(docker: DockerCli) -> None:
    """The first command already sees the client's terminal size."""
    master, slave = pty.openpty()
    try:
        termios.tcsetwinsize(slave, (31, 101))
        command = [str(docker.program), "run", "--rm", "-it", "test:1", "stty", "size"]
        subprocess.run(command, stdin=slave, stdout=slave, env=docker.env, timeout=COMMAND_TIMEOUT_S, check=True)
        os.set_blocking(master, False)
        assert b"31 101" in os.read(master, 1024)
    finally:
        os.close(master)
        os.close(slave)


def test_missing_image_makes_the_client_pull(docker: DockerCli) -> None:
    """A 404 from create is the client's cue to pull."""
    result = docker("run", "127.0.0.1:1/missing", ok=False)
    assert (result.status, "Unable to find image" in result.stderr) == (125, True), result


@pytest.mark.long
def test_quota_counts_containers(docker: DockerCli, playground: Playground) -> None:
    """A container uses a task of its team's quota."""
    with playground.team("capped", tasks=1):
        docker("create", "--name=capped-1", "test:1")
        assert "quota" in docker("create", "--name=capped-2", "test:1", ok=False).stderr
        docker("rm", "capped-1")


def test_large_write_after_an_incomplete_line(docker: DockerCli) -> None:
    """The kernel reports no event for this write, which must not block forever. Attaching needs no log."""
    script = "printf x; sleep 0.2; dd if=/dev/zero bs=200000 count=1"
    assert len(docker("run", "--rm", "--log-driver=none", "test:1", "sh", "-c", script).stdout) == 200_001
