"""Containers, exec and logs through the Docker Engine API, with the real docker command."""

import json
import os
import pty
import re
import socket
import subprocess
import termios
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

STACK = """
services:
  web:
    image: test:1
    init: true
    stdin_open: true
    labels: {tier: front}
    command: [sh, -c, 'trap "echo signal" USR1; echo out; echo err >&2; while :; do read x && echo got $$x; done']
    stop_grace_period: 1s
    deploy:
      restart_policy: {delay: 10ms}
"""


@pytest.fixture(scope="module")
def stack(playground: Playground) -> Iterator[None]:
    playground.deploy("ctr", STACK)
    yield
    playground.orch("stack", "rm", "ctr")


@pytest.fixture
def web(playground: Playground, stack: None) -> str:
    """The ID of the running container."""
    return container_id(playground.wait_running("ctr_web", 1)[0])


def upgrade(api: ApiClient, path: str, early_input: bytes = b"") -> socket.socket:
    """Sends a request to hijack the connection, without waiting for the response."""
    client = api.connect()
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 2\r\n\r\n{{}}"
    client.sendall(head.encode() + early_input)
    return client


def read_until(descriptor: socket.socket, text: bytes) -> None:
    received = b""
    while text not in received:
        data = descriptor.recv(4096)
        assert data, received
        received += data


def create_exec(api: ApiClient, container: str, script: str) -> str:
    body = {"Cmd": ["sh", "-c", script], "AttachStdin": True, "AttachStdout": True}
    return "/exec/" + str(api.request("POST", f"/containers/{container}/exec", body).json()["Id"])


def test_list_and_inspect(each_docker: DockerCli, api: ApiClient, web: str) -> None:
    """A container is listed with Swarm's name and labels, and finds itself by its hostname."""
    listed = each_docker("ps", "-f", "name=^/ctr_web", "-f", "label=tier=front", "--format", "{{.Names}} {{.State}}")
    [task] = each_docker.playground.running("ctr_web")
    assert listed.stdout == f"ctr_web.1.{task.id} running\n"
    hostname = each_docker("exec", f"ctr_web.1.{task.id}", "hostname").stdout.strip()
    [details] = json.loads(each_docker("inspect", hostname).stdout)
    assert (details["Config"]["Labels"]["com.docker.swarm.task.id"], details["Id"]) == (task.id, web)
    assert details["Config"]["Hostname"] == hostname
    assert details["NetworkSettings"]["Networks"]["ctr_default"]["IPAddress"]
    assert api.get("/containers/json", filters={"label": ["tier=back"]}) == []
    for other in ("ctr_web", "ctr_web.1", f"other.1.{task.id}", task.id):
        assert api.request("GET", f"/containers/{other}/json").status == 404


def test_task_names_its_container(docker: DockerCli, web: str) -> None:
    """`docker inspect` finds the task by the task's ID. The container has another, which orch accepts too."""
    [task] = docker.playground.running("ctr_web")
    assert re.fullmatch("[0-9a-f]{64}", web)
    template = "{{.NodeID}} {{.Status.ContainerStatus.ContainerID}}"
    assert docker("inspect", "-f", template, task.id[:12]).stdout == f"{task.node_id} {web}\n"
    assert docker.playground.orch("exec", web[:12], "hostname").stdout == f"{web[:12]}\n"


def test_logs(docker: DockerCli, web: str) -> None:
    """Logs keep their streams apart, and service logs name the task."""
    result = docker("logs", web)
    assert (result.stdout[:4], result.stderr) == ("out\n", "err\n")
    [task] = docker.playground.running("ctr_web")
    for target in ("ctr_web", task.id):
        assert f"Z ctr_web.1.{task.id[:12]}@" in docker("service", "logs", "-t", target).stdout
    assert docker("logs", "-f", "--until", "1h", web).stdout == ""


def test_service_logs_outlast_the_removal_of_their_tasks(
    docker: DockerCli, api: ApiClient, request: pytest.FixtureRequest
) -> None:
    """The docker command inspects a task when it prints its first line, which a slow reader delays."""
    script = "seq 3000; exec sleep 600"  # with their prefixes, the lines of one task fill a pipe

    def wait_for_lines(count: int) -> None:
        wait_for(lambda: docker("service", "logs", "--raw", "gone").stdout.count("\n") == count, "the output")

    docker("service", "create", "-d", "--name=gone", "--init", "test:1", "sh", "-c", script)
    request.addfinalizer(lambda: docker("service", "rm", "gone"))
    wait_for_lines(3000)
    docker("service", "scale", "-d", "gone=2")
    wait_for_lines(6000)
    command = [docker.program, "service", "logs", "gone"]
    with subprocess.Popen(command, env=docker.env, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline().startswith("gone.1.")
        docker("service", "scale", "-d", "gone=0")
        wait_for(lambda: not api.get("/tasks", filters={"service": ["gone"]}), "the removal")
        rest = reader.stdout.read()
    assert (reader.returncode, rest.count("gone.2.")) == (0, 3000)


def test_exec(docker: DockerCli, api: ApiClient, web: str) -> None:
    """Output continues after the input has ended, and the client gets the exit status."""
    result = docker("exec", "-i", "-e", "A=b", web, "sh", "-c", "cat; echo $A >&2; exit 7", stdin="x" * 10**6, ok=False)
    assert (result.status, len(result.stdout), result.stderr) == (7, 10**6, "b\n")
    assert docker("exec", web, "no-such-program", ok=False).status == 127
    assert "no-such-program" in docker("exec", "-d", web, "no-such-program", ok=False).stderr
    path = create_exec(api, web, "wc -c")
    with upgrade(api, f"{path}/start", b"early") as client:
        read_until(client, b"101 UPGRADED")
        client.shutdown(socket.SHUT_WR)
        read_until(client, b"\x01\0\0\0\0\0\0\x025\n")
    assert api.request("POST", f"{path}/start").status == 409
    path = create_exec(api, web, "exit 3")
    assert api.request("POST", f"{path}/start", {"Detach": True}).status == 200
    wait_for(lambda: api.get(f"{path}/json")["ExitCode"] == 3, "the status of the detached command")


def test_exec_that_ends_before_its_input(docker: DockerCli, web: str) -> None:
    """Input that the command did not read does not reset the connection."""
    assert docker("exec", "-i", web, "head", "-n1", stdin="y\n" * 10**7).stdout == "y\n"


def test_exec_with_terminal(docker: DockerCli, web: str) -> None:
    """A command starts with the size of the client's terminal."""
    ours, theirs = pty.openpty()
    try:
        termios.tcsetwinsize(theirs, (31, 101))
        command = [str(docker.program), "exec", "-it", web, "stty", "size"]
        subprocess.run(command, stdin=theirs, stdout=theirs, env=docker.env, check=True, timeout=COMMAND_TIMEOUT_S)
        assert b"31 101" in os.read(ours, 100)
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.long
def test_detach_keys(docker: DockerCli, api: ApiClient, web: str) -> None:
    """The keys end the connection of a client that does not watch for them itself, and the command keeps running."""
    body = {"Cmd": ["sleep", "778"], "AttachStdin": True, "Tty": True}
    assert api.request("POST", f"/containers/{web}/exec", body | {"DetachKeys": "ctrl-ü"}).status == 400
    exec_id = api.request("POST", f"/containers/{web}/exec", body | {"DetachKeys": "ctrl-x,y"}).json()["Id"]
    with upgrade(api, f"/exec/{exec_id}/start") as client:
        read_until(client, b"\r\n\r\n")
        client.sendall(b"\x18y")
        assert client.recv(100) == b""
    assert "sleep 778" in docker("top", web).stdout


def test_command_outlives_its_client(playground: Playground, docker: DockerCli, api: ApiClient, web: str) -> None:
    """The gateway notices a client that has left a silent command, and the command keeps running."""
    path = create_exec(api, web, "echo started; exec sleep 777")
    with upgrade(api, f"{path}/start") as client:
        read_until(client, b"started")
    wait_for(lambda: not api.get(f"{path}/json")["Running"], "the stream to close")
    docker("stats", "--no-stream", web)
    assert "sleep 777" in docker("top", web).stdout
    assert "relay.failed" not in playground.log_tail()


def test_attach_and_signal(playground: Playground, api: ApiClient, web: str) -> None:
    """An attached client talks to the main process, which receives the signals of orch kill."""
    with upgrade(api, f"/containers/{web}/attach?stream=1&stdin=1&stdout=1", b"hello\n") as client:
        read_until(client, b"got hello")
        playground.orch("kill", "-s", "usr1", "ctr_web")
        read_until(client, b"signal")
    assert api.request("POST", f"/containers/{web}/kill", signal="NOPE").status == 400


def test_copy_and_diff(docker: DockerCli, web: str, tmp_path: Path) -> None:
    """Files survive a round trip, links resolve inside the container, and only real changes are listed."""
    (tmp_path / "in").mkdir()
    (tmp_path / "in/file").write_bytes(content := os.urandom(3 << 20))
    (tmp_path / "in/link").symlink_to("../../../copied/file")
    docker("cp", f"{tmp_path}/in", f"{web}:/copied")
    docker("cp", f"{web}:/copied/.", str(tmp_path), ok=False)  # The client rejects the link that leads outside.
    docker("cp", "-L", f"{web}:/copied/link", f"{tmp_path}/followed")
    assert (tmp_path / "file").read_bytes() == (tmp_path / "followed").read_bytes() == content
    docker("exec", web, "rm", "/bin/rm")
    changes = ["C /bin", "D /bin/rm", "A /copied", "A /copied/file", "A /copied/link"]
    assert docker("diff", web).stdout.splitlines() == changes


def test_top_and_stats(docker: DockerCli, api: ApiClient, web: str) -> None:
    """Statistics have the two samples and the limit from which clients compute percentages."""
    assert "echo out" in docker("top", web).stdout
    stats = api.get(f"/containers/{web}/stats", stream=False)
    assert stats["cpu_stats"]["system_cpu_usage"] > stats["precpu_stats"]["system_cpu_usage"]
    assert 0 < stats["memory_stats"]["usage"] < stats["memory_stats"]["limit"]


def test_pause_stop_and_remove(playground: Playground, docker: DockerCli, api: ApiClient, web: str) -> None:
    """Each change is visible to the next request. The service replaces the container and keeps its task."""
    docker("pause", web)
    assert "is paused" in docker("exec", web, "true", ok=False).stderr
    docker("unpause", web)
    assert api.request("DELETE", f"/containers/{web}").status == 409
    docker("stop", web)
    assert api.request("POST", f"/containers/{web}/stop").status == 304
    assert docker("wait", web).stdout == "143\n"
    docker("rm", web)
    assert api.request("GET", f"/containers/{web}/json").status == 404
    assert web in {container_id(task) for task in playground.tasks("ctr_web")}
    assert container_id(playground.wait_running("ctr_web", 1)[0]) != web


@pytest.mark.long
@pytest.mark.parametrize("command", ["kill", "restart", "rm -f", "stop -s USR1 -t 0"])
def test_ending_a_paused_container(playground: Playground, docker: DockerCli, web: str, command: str) -> None:
    """These commands end even a paused container, and its service starts another one."""
    docker("pause", web)
    docker(*command.split(), web)
    assert docker("ps", "-q", "-f", f"id={web}").stdout == ""
    assert container_id(playground.wait_running("ctr_web", 1)[0]) != web


@pytest.mark.long
def test_killing_a_task_in_its_grace_period(playground: Playground, docker: DockerCli) -> None:
    """A task that ignores its stop signal can be killed while its service is being removed."""
    playground.deploy(
        "slow", "services: {app: {image: 'test:1', command: sleep 999, stop_signal: CONT, stop_grace_period: 9m}}"
    )
    [task] = playground.wait_running("slow_app", 1)
    docker("service", "rm", "slow_app")
    wait_for(lambda: playground.tasks("slow_app")[0].desired_state > task.desired_state, "the shutdown to begin")
    docker("kill", container_id(task))
    playground.orch("stack", "rm", "slow")
