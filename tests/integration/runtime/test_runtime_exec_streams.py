"""Exec commands that stream through pipes or a terminal."""

import array
import fcntl
import os
import select
import socket
import struct
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_runtime.errors import ContainerNotFound, InvalidConfig
from orch_runtime.plan import Plan
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for


@pytest.fixture
def sleeper(node: RuntimeNode, client: RuntimeClient) -> Iterator[Plan]:
    """A container that sleeps."""
    plan = node.plan(["sleep", "100"])
    client.run(plan)
    yield plan
    client.delete(plan["id"], force=True)


def read_until(fd: int, expected: bytes, limit_s: float = 20.0) -> bytes:
    """Reads until `expected` appears, or fails with the output so far."""
    deadline = time.monotonic() + limit_s
    got = b""
    while expected not in got:
        ready, _, _ = select.select([fd], [], [], max(deadline - time.monotonic(), 0))
        assert ready, f"expected {expected!r}, got {got!r}"
        got += os.read(fd, 65536)
    return got


class Terminal:
    """A command on a terminal, and the terminal's master."""

    def __init__(self, client: RuntimeClient, container_id: str, args: list[str], **fields: object) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            self.seq = client.send(
                "exec", descriptors=[theirs.fileno()], id=container_id, args=args, terminal=True, **fields
            )
            theirs.close()
            ours.settimeout(20)
            _, rights, _, _ = ours.recvmsg(64, 64)
        self.fd = array.array("i", rights[0][2])[0]

    def close(self) -> None:
        os.close(self.fd)


def test_pipes(client: RuntimeClient, sleeper: Plan) -> None:
    """A command reads its input to end of file, has separate stdout and stderr, and returns its exit code."""
    stdin_reader, stdin = os.pipe()
    stdout, stdout_writer = os.pipe()
    stderr, stderr_writer = os.pipe()
    theirs = [stdin_reader, stdout_writer, stderr_writer]
    seq = client.send("exec", descriptors=theirs, id=sleeper["id"], args=["sh", "-c", "cat; echo bad >&2; exit 3"])
    for fd in theirs:
        os.close(fd)
    os.write(stdin, b"hello\n")
    assert read_until(stdout, b"hello\n") == b"hello\n"
    os.close(stdin)
    response = client.wait(seq)
    assert (response["exit_code"], response["output"]) == (3, "")
    assert os.read(stderr, 100) == b"bad\n"
    assert os.read(stdout, 100) == b""
    os.close(stdout)
    os.close(stderr)


def test_terminal(client: RuntimeClient, sleeper: Plan) -> None:
    """A command on a terminal sees the window size, resizes and Ctrl-C."""
    terminal = Terminal(client, sleeper["id"], ["sh"], rows=33, columns=99, env=["PS1=ready: "])
    read_until(terminal.fd, b"ready: ")
    os.write(terminal.fd, b'echo "[$TERM]"\n')
    read_until(terminal.fd, b"[xterm]")
    os.write(terminal.fd, b"readlink /proc/self/fd/0; echo $((1+1))\n")
    assert b"/dev/pts/" in read_until(terminal.fd, b"2\r\n")
    size = struct.unpack("4H", fcntl.ioctl(terminal.fd, termios.TIOCGWINSZ, b"\0" * 8))
    assert size[:2] == (33, 99)
    os.write(terminal.fd, b"sleep 50\n")
    read_until(terminal.fd, b"sleep 50\r\n")
    wait_for(lambda: "sleep 50" in client.exec(sleeper["id"], ["ps"]).output, "the sleep")
    os.write(terminal.fd, b"\x03")
    read_until(terminal.fd, b"ready: ")
    os.write(terminal.fd, b"exit 7\n")
    assert client.wait(terminal.seq)["exit_code"] == 7
    terminal.close()


def test_terminal_belongs_to_the_user(client: RuntimeClient, sleeper: Plan) -> None:
    """A non-root user owns the command's terminal."""
    terminal = Terminal(client, sleeper["id"], ["sh", "-c", "stat -c %U /proc/self/fd/0 -L; id -un"], user="web")
    assert read_until(terminal.fd, b"web\r\nweb\r\n")
    assert client.wait(terminal.seq)["exit_code"] == 0
    terminal.close()


def test_signal_reaches_the_command(client: RuntimeClient, sleeper: Plan) -> None:
    """A signal addressed by request number reaches the command and its children."""
    terminal = Terminal(client, sleeper["id"], ["sleep", "60"])
    client.call("exec-signal", exec=terminal.seq, signal=15)
    assert client.wait(terminal.seq)["exit_code"] == 128 + 15
    with pytest.raises(ContainerNotFound):
        client.call("exec-signal", exec=terminal.seq, signal=15)
    terminal.close()


def test_command_stops_when_its_client_disconnects(node: RuntimeNode, client: RuntimeClient, sleeper: Plan) -> None:
    """When its client disconnects, a command gets SIGHUP and then SIGKILL if it ignores that."""
    other = node.client()
    terminal = Terminal(other, sleeper["id"], ["sh", "-c", "trap '' HUP; echo there; sleep 77; true"])
    read_until(terminal.fd, b"there")
    other.close()
    wait_for(lambda: "sleep 77" not in client.exec(sleeper["id"], ["ps"]).output, "exit of the command")
    terminal.close()


def test_start_and_failure_are_reported(client: RuntimeClient, sleeper: Plan) -> None:
    """A program that cannot be executed returns the shell's exit code and a reason, also on a terminal."""
    terminal = Terminal(client, sleeper["id"], ["nope"])
    response = client.wait(terminal.seq)
    assert response["exit_code"] == 127
    assert "not found" in response["output"]
    terminal.close()


def test_wrong_descriptors(client: RuntimeClient, sleeper: Plan) -> None:
    """Exec requires exactly three descriptors, or one for a terminal."""
    with pytest.raises(InvalidConfig):
        client.wait(client.send("exec", descriptors=[0], id=sleeper["id"], args=["true"]))
    with pytest.raises(InvalidConfig):
        client.wait(client.send("exec", id=sleeper["id"], args=["true"], terminal=True))


def test_processes(client: RuntimeClient, sleeper: Plan) -> None:
    """A container's processes are listed by their host PIDs."""
    pids = client.call("processes", id=sleeper["id"])["pids"]
    assert pids == [client.state(sleeper["id"]).pid]


def commands(client: RuntimeClient, container_id: str) -> str:
    """Returns the commands that are running in a container."""
    return client.exec(container_id, ["ps"]).output


@pytest.mark.parametrize("terminal", [False, True])
def test_detached_command_survives(own_node: RuntimeNode, *, terminal: bool) -> None:
    """A detached command survives its client and a supervisor crash. An attached one does not."""
    plan = own_node.plan(["sleep", "100"])
    script = "while [ ! -e /tmp/go ]; do head -c 100000 /dev/zero; sleep 0.01; done; touch /tmp/gone"
    with own_node.client() as client, own_node.client() as caller:
        client.run(plan)
        if terminal:
            left = Terminal(caller, plan["id"], ["sh", "-c", script])
            seq, descriptors = left.seq, [left.fd]
        else:
            descriptors, theirs = zip(*(os.pipe() for _ in range(2)), strict=True)
            with Path("/dev/null").open("rb") as null:
                seq = caller.send(
                    "exec", descriptors=[null.fileno(), *theirs], id=plan["id"], args=["sh", "-c", script]
                )
            for fd in theirs:
                os.close(fd)
        other = Terminal(caller, plan["id"], ["sleep", "78"])
        wait_for(lambda: "sleep 78" in commands(client, plan["id"]), "both run")
        caller.wait(caller.send("exec-detach", descriptors=descriptors, exec=seq))
        for fd in descriptors:
            os.close(fd)
        kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        wait_for(lambda: "sleep 78" not in commands(client, plan["id"]), "the other is hung up")
        assert "/tmp/go" in commands(client, plan["id"])
        wait_for(lambda: client.version()["execs_running"] == 1, "one is counted")
        client.exec(plan["id"], ["touch", "/tmp/go"])
        wait_for(lambda: client.version()["execs_running"] == 0, "the exit to be reported")
        assert client.exec(plan["id"], ["cat", "/tmp/gone"]).exit_code == 0
        client.delete(plan["id"], force=True)
        other.close()


def test_timeout_survives_supervisor_crash(own_node: RuntimeNode) -> None:
    """A detached command's timeout is still enforced after a supervisor crash."""
    plan = own_node.plan(["sleep", "100"])
    with own_node.client() as client:
        client.run(plan)
        left = Terminal(client, plan["id"], ["sleep", "79"], timeout_ms=2000)
        client.wait(client.send("exec-detach", descriptors=[left.fd], exec=left.seq))
        left.close()
        kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        wait_for(lambda: "sleep 79" not in commands(client, plan["id"]), "the command to be killed")
        client.delete(plan["id"], force=True)
