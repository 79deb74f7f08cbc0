"""End-to-end tests of the commands that act on one running task."""

import asyncio
import contextlib
import os
import pty
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import orch
from support.cluster.playground_driver import ORCH, Playground, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("Docker images run")]

STACK = """
services:
  web:
    image: test:1
    command: sh -c 'trap "exit 5" TERM; while true; do echo tick; sleep 0.1; done'
    stop_grace_period: 1s
    deploy: {replicas: 2}
"""


@pytest.fixture
def web(clean: Playground) -> Iterator[Playground]:
    """Two tasks that print continuously."""
    clean.deploy("box", STACK)
    yield clean
    clean.orch("stack", "rm", "box")


class Terminal:
    """An `orch` process on a pseudo-terminal."""

    def __init__(self, playground: Playground, *args: str) -> None:
        self._seen = b""
        self.fd, theirs = pty.openpty()
        env = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
        command = ["setsid", "--ctty", ORCH, *args]
        self.process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=env)
        os.close(theirs)

    def expect(self, expected: bytes, limit_s: float = 20.0) -> None:
        deadline = time.monotonic() + limit_s
        while expected not in self._seen:
            ready, _, _ = select.select([self.fd], [], [], max(deadline - time.monotonic(), 0))
            assert ready, f"expected {expected!r}, got {self._seen!r}"
            self._seen += os.read(self.fd, 65536)

    def send(self, text: bytes) -> None:
        os.write(self.fd, text)

    def status(self) -> int:
        with contextlib.suppress(OSError):  # the terminal was closed
            while os.read(self.fd, 65536):
                pass
        os.close(self.fd)
        return self.process.wait()


def test_exec(web: Playground) -> None:
    """Exec passes on a command's streams, exit code and start errors."""
    result = web.orch("exec", "-u", "5:6", "-e", "A=1", "box_web.2", "sh", "-c", "id -u; echo $A >&2; exit 3", ok=False)
    assert (result.status, result.stdout, result.stderr) == (3, "5\n", "1\n")
    piped = subprocess.run(
        [ORCH, "exec", "-i", "box_web.1", "wc", "-c"],
        input=bytes(2_000_000),
        env={**os.environ, "ORCH_HOST": f"unix://{web.node.manager_socket}"},
        capture_output=True,
        timeout=30,
        check=True,
    )
    assert piped.stdout.split() == [b"2000000"]
    missing = web.orch("exec", "box_web.1", "nope", ok=False)
    assert missing.status == 127
    assert "not found" in missing.stderr
    assert "no service or task" in web.orch("exec", "box_nope", "true", ok=False).stderr


def test_exec_on_a_terminal(web: Playground) -> None:
    """Keys, Ctrl-C and the exit code pass through a terminal. Background processes survive daemon restarts."""
    script = "trap 'echo caught; exit 6' INT; echo started; read line; echo got $line; while true; do sleep 0.1; done"
    terminal = Terminal(web, "exec", "-it", "box_web.1", "sh", "-c", script)
    terminal.expect(b"started")
    terminal.send(b"hello\n")
    terminal.expect(b"got hello")
    terminal.send(b"\x03")
    terminal.expect(b"caught")
    assert terminal.status() == 6
    terminal = Terminal(web, "exec", "-it", "box_web.1", "sh", "-c", "echo started; sleep 610")
    terminal.expect(b"started")
    terminal.send(b"\x10\x11")
    assert terminal.status() == 0
    web.orch("exec", "-d", "box_web.1", "sleep", "630")
    for part in ("supervisor", "orchd"):
        web.kill(part)
        if part == "orchd":
            web.restart_daemon()
        top = wait_for(lambda: web.orch("top", "box_web.1", ok=False).stdout, f"the node answers without its {part}")
        assert "sleep 610" in top
        assert "sleep 630" in top


def test_a_command_ends_with_its_caller(web: Playground) -> None:
    """Killing the client terminates its command in the container."""
    terminal = Terminal(web, "exec", "-t", "box_web.1", "sh", "-c", "echo started; sleep 62")
    terminal.expect(b"started")
    terminal.process.kill()
    assert terminal.status() == -signal.SIGKILL
    wait_for(lambda: "sleep 62" not in web.orch("top", "box_web.1").stdout, "the command is ended")


def test_copies(web: Playground, tmp_path: Path) -> None:
    """Files can be copied into and out of a task, and symlinks cannot escape the container."""
    (tmp_path / "file").write_bytes(os.urandom(3_000_000))
    web.orch("cp", str(tmp_path / "file"), "box_web.1:/tmp-file")
    web.orch("cp", "box_web.1:/tmp-file", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == (tmp_path / "file").read_bytes()
    web.orch("exec", "box_web.1", "sh", "-c", f"ln -s {tmp_path} /out; ln -s /proc/1/root /magic")
    assert "no such" in web.orch("cp", str(tmp_path / "file"), "box_web.1:/out/evil", ok=False).stderr
    assert web.orch("cp", "box_web.1:/magic/etc/hosts", str(tmp_path / "x"), ok=False).status == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["back", "file"]
    assert "2 tasks" in web.orch("cp", str(tmp_path / "file"), "box_web:/x", ok=False).stderr


def test_pause_and_usage(web: Playground) -> None:
    """A paused task is listed as paused, runs nothing and can be stopped. Usage is shown for each task."""
    web.orch("pause", "box_web.1")
    assert "Running (paused)" in wait_for(
        lambda: next((text for text in [web.orch("ps").stdout] if "(paused)" in text), ""), "the pause is shown"
    )
    assert "paused" in web.orch("exec", "box_web.1", "true", ok=False).stderr
    web.orch("unpause", "box_web.1")
    web.orch("exec", "box_web.1", "true")
    web.orch("pause", "box_web.2")
    rows = web.orch("stats", "--no-stream", "--format", "{{.Name}} {{.PIDs}}").stdout.split("\n")
    assert [row.split()[0] for row in rows if row] == ["box_web.1", "box_web.2"]


def test_past_usage_outlasts_the_task_and_orchd(clean: Playground) -> None:
    """`orch stats --since` shows the CPU of a busy task, and the memory of one that was killed between two samples."""
    busy = "busy:\n    image: test:1\n    command: sh -c 'while true; do :; done'\n    stop_signal: KILL"
    limits = "deploy: {resources: {limits: {memory: 16m}}, restart_policy: {condition: none}}"
    eater = f"eater:\n    image: test:1\n    command: tail -c 64m /dev/zero\n    {limits}"
    clean.orch("deploy", "--detach", "-c", clean.file(f"services:\n  {busy}\n  {eater}\n"), "past")

    def rows() -> dict[str, list[str]]:
        text = clean.orch("stats", "--since", "1h", "--format", "{{.Name}} {{.CPUPeak}} {{.MemPeak}}").stdout
        return {name: rest for name, *rest in map(str.split, text.splitlines()) if name.startswith("past_")}

    wait_for(lambda: len(found := rows()) == 2 and found["past_busy.1"][0] != "0.00%", "both are recorded", 60)
    clean.orch("stack", "rm", "past")
    clean.restart_daemon()
    assert wait_for(rows, "the node answers again", 60)["past_eater.1"][1] == "16MiB"
    week, month = (clean.orch("stats", "--since", since) for since in ("7d", "30d"))
    assert "past_eater.1" in week.stdout
    assert "past_eater.1" in month.stdout
    assert ("7 days" in week.stderr, "7 days" in month.stderr) == (False, True)


def test_an_oom_kill_is_reported(clean: Playground) -> None:
    """The task list reports an out-of-memory kill even if the task keeps running."""
    command = "sh -c 'while true; do tail -c 64m /dev/zero > /dev/null; sleep 0.2; done'"
    rest = "stop_signal: KILL\n    deploy: {resources: {limits: {memory: 16m}}}"
    clean.deploy("oom", f"services:\n  eater:\n    image: test:1\n    command: {command}\n    {rest}\n")
    wait_for(lambda: "out of memory: a process" in clean.orch("ps", "--no-trunc").stdout, "the list says so")
    clean.orch("stack", "rm", "oom")


def test_attach(web: Playground) -> None:
    """Attach shows new output, forwards signals with --sig-proxy, and returns the task's exit code."""
    process = subprocess.Popen(
        [ORCH, "attach", "--sig-proxy", "box_web.2"],
        env={**os.environ, "ORCH_HOST": f"unix://{web.node.manager_socket}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"tick\n"
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=20)
    assert process.returncode == 5


CONSOLE = """
services:
  shell: {image: "test:1", command: sh, tty: true, stdin_open: true, stop_signal: KILL}
  reader:
    image: "test:1"
    command: sh -c 'while read -r line; do echo "got $$line"; done'
    stdin_open: true
    stop_signal: KILL
"""


def test_attach_to_a_terminal(clean: Playground) -> None:
    """Attached clients share the terminal, which survives a runtime crash. The detach keys disconnect a client."""
    clean.deploy("con", CONSOLE)
    first = Terminal(clean, "attach", "con_shell")
    first.send(b"echo $((20+3))\n")
    first.expect(b"23\r\n")
    second = Terminal(clean, "attach", "con_shell")
    second.send(b"echo $((20+4))\n")
    first.expect(b"24\r\n")
    clean.kill("supervisor")
    second.send(b"echo $((20+5))\n")
    first.expect(b"25\r\n")
    second.send(b"\x10\x11")
    assert second.status() == 0
    first.send(b"exit 9\n")
    assert first.status() == 9
    clean.orch("stack", "rm", "con")


def test_attach_to_an_open_input(clean: Playground) -> None:
    """The task's standard input stays open after one client closes its own."""
    clean.deploy("con", CONSOLE)
    environment = {**os.environ, "ORCH_HOST": f"unix://{clean.node.manager_socket}"}
    for word in (b"one\n", b"two\n"):
        subprocess.run([ORCH, "attach", "con_reader"], input=word, env=environment, check=True, timeout=30)
    wait_for(lambda: "got one\ngot two\n" in clean.output("con_reader"), "both are read")
    clean.orch("stack", "rm", "con")


def test_following_logs_ends_at_until(web: Playground) -> None:
    """As with `docker logs`, --until also ends a command that follows."""
    assert "tick" in web.orch("logs", "-f", "--until", str(time.time() + 3), "box_web").stdout


def test_python_client_runs_containers(clean: Playground) -> None:
    """A script runs a container to its end, or keeps one and runs commands in it."""

    async def scenario() -> None:
        async with orch.connect(f"unix://{clean.node.manager_socket}") as cluster:
            command = ["sh", "-c", "cat; echo $A >&2; exit 3"]
            expected = orch.ExecResult(3, b"in", b"1\n")
            assert await cluster.containers.run("test:1", command, env={"A": "1"}, input=b"in") == expected
            with pytest.raises(orch.ContainerNotStartedError) as caught:
                await cluster.containers.run("test:1", ["nope"])
            assert caught.value.exit_code == 127
            async with cluster.containers.create(orch.container_spec("test:1", ["sleep", "300"], name="kept")) as kept:
                await kept.start()
            assert await cluster.tasks.exec("kept", command, env={"A": "1"}, input=b"in") == expected
            assert await cluster.tasks.kill("kept") == 137
            async with cluster.containers.open("kept") as kept:
                assert await kept.wait() == 137
                await kept.remove()
            assert await cluster.containers.find_id("kept") is None

    asyncio.run(scenario())
