"""Container standard input, terminals and attached clients."""

import array
import fcntl
import os
import select
import signal
import socket
import struct
import termios
import time
from collections.abc import Iterator

import pytest

from orch_runtime.config import ContainerConfig
from orch_runtime.errors import WrongState
from orch_runtime.plan import Plan
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for


def with_terminal(config: ContainerConfig) -> None:
    """Gives a container a terminal of 30 rows and 90 columns."""
    config.terminal = [30, 90]


class Attached:
    """A client that is attached to a container."""

    def __init__(self, client: RuntimeClient, container_id: str) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.stdout, stdout = os.pipe()
        self.stderr, stderr = os.pipe()
        with ours, theirs:
            seq = client.send("attach", descriptors=[theirs.fileno(), stdout, stderr], id=container_id)
            os.close(stdout)
            os.close(stderr)
            self.response = client.wait(seq)
            theirs.close()
            _, rights, _, _ = ours.recvmsg(64, 64)
            self.input = array.array("i", rights[0][2])[0] if rights else -1

    def write(self, data: bytes) -> None:
        """Writes to the container's input."""
        assert os.write(self.input, data) == len(data)

    def read_until(self, expected: bytes, limit_s: float = 20.0) -> bytes:
        """Reads until `expected` appears, or until end of file if it is empty."""
        deadline = time.monotonic() + limit_s
        got = b""
        while not expected or expected not in got:
            ready, _, _ = select.select([self.stdout], [], [], max(deadline - time.monotonic(), 0))
            assert ready, f"expected {expected!r}, got {got!r}"
            data = os.read(self.stdout, 65536)
            if not data:
                assert not expected, f"end of file before {expected!r}: {got!r}"
                break
            got += data
        return got

    def detach(self) -> None:
        """Detaches from the container."""
        for fd in {self.stdout, self.stderr, self.input} - {-1}:
            os.close(fd)


@pytest.fixture
def reader(node: RuntimeNode, client: RuntimeClient) -> Iterator[Plan]:
    """A container that responds to each line of input."""
    plan = node.plan(["sh", "-c", 'while read -r line; do echo "got $line"; done; echo over'], stdin=True)
    client.run(plan)
    yield plan
    client.delete(plan["id"], force=True)


def test_input_stays_open(node: RuntimeNode, client: RuntimeClient, reader: Plan) -> None:
    """Attached clients can write input and all see the output. The input stays open after they detach."""
    first, second = Attached(client, reader["id"]), Attached(client, reader["id"])
    assert first.response == {"stdin": True, "terminal": False}
    first.write(b"one\n")
    assert second.read_until(b"one\n") == b"got one\n"
    first.read_until(b"got one\n")
    first.detach()
    second.write(b"two\n")
    second.read_until(b"got two\n")
    second.detach()
    assert client.state(reader["id"]).status == "running"
    wait_for(lambda: node.output(reader["id"]) == "got one\ngot two\n", "the log")


@pytest.mark.parametrize("init", [False, True])
def test_terminal(node: RuntimeNode, client: RuntimeClient, *, init: bool) -> None:
    """A program on a terminal gets the window size, job control and /dev/console, and its output is logged."""
    plan = node.plan(["sh"], change=with_terminal, stdin=True, init=init)
    client.run(plan)
    attached = Attached(client, plan["id"])
    assert attached.response == {"stdin": True, "terminal": True}
    size = struct.unpack("4H", fcntl.ioctl(attached.input, termios.TIOCGWINSZ, b"\0" * 8))
    assert size[:2] == (30, 90)
    attached.write(b"tty; [ -c /dev/console ] && echo console > /dev/console; echo $((40+2))\n")
    shown = attached.read_until(b"42\r\n")
    assert b"/dev/pts/0\r\n" in shown
    assert b"console\r\n" in shown
    attached.write(b"sleep 60; echo $((50+3))\n")
    wait_for(lambda: "sleep 60" in client.exec(plan["id"], ["ps"]).output.replace("sleep 60;", ""), "the sleep")
    attached.write(b"\x03")
    attached.read_until(b"# ")
    attached.write(b"exit 7\n")
    attached.read_until(b"")
    assert node.wait_exit(client, plan["id"]).exit_code == 7
    client.delete(plan["id"])
    attached.detach()
    assert "42\r\n" in node.output(plan["id"])


@pytest.mark.parametrize("own", ["", "vt100"])
def test_only_a_process_on_a_terminal_gets_a_default_term(node: RuntimeNode, client: RuntimeClient, own: str) -> None:
    """As in Docker, a command without a terminal inherits TERM only if the container's settings have it."""

    def change(config: ContainerConfig) -> None:
        with_terminal(config)
        if own:
            config.env.append(f"TERM={own}")

    plan = node.plan(["sh", "-c", 'echo "[$TERM]"; read -r line'], change=change, stdin=True)
    client.run(plan)
    wait_for(lambda: "]" in node.output(plan["id"]), "the output")
    assert f"[{own or 'xterm'}]" in node.output(plan["id"])
    assert client.exec(plan["id"], ["sh", "-c", 'echo "[$TERM]"']).output == f"[{own}]\n"
    client.delete(plan["id"], force=True)


def test_prompt_is_not_buffered(node: RuntimeNode, client: RuntimeClient) -> None:
    """Attached clients see an incomplete line, and do not get it again when it is logged."""
    plan = node.plan(["sh", "-c", "read x; printf 'name? '; read name; echo hello $name"], stdin=True)
    client.run(plan)
    attached = Attached(client, plan["id"])
    attached.write(b"\n")
    attached.read_until(b"name? ")
    wait_for(lambda: node.output(plan["id"]) == "name? ", "the prompt to be logged")
    attached.write(b"you\n")
    assert attached.read_until(b"") == b"hello you\n"
    attached.detach()
    client.delete(plan["id"], force=True)


@pytest.mark.parametrize("terminal", [False, True])
def test_attachments_survive_supervisor_crash(own_node: RuntimeNode, *, terminal: bool) -> None:
    """Input, terminals, attachments and pending output survive a supervisor crash."""
    node = own_node
    script = 'trap "echo meanwhile" USR1; echo ready; while :; do if read -r line; then echo "got $line"; fi; done'
    plan = node.plan(["sh", "-c", script], change=with_terminal if terminal else None, stdin=True)
    with node.client() as client:
        pid = client.run(plan).pid
        attached = Attached(client, plan["id"])
    wait_for(lambda: "ready" in node.output(plan["id"]), "start")
    supervisor = node.pids()["supervisor"]
    os.kill(supervisor, signal.SIGSTOP)
    os.kill(pid, signal.SIGUSR1)
    kill_and_wait(supervisor)
    attached.read_until(b"meanwhile")
    attached.write(b"again\n")
    attached.read_until(b"got again")
    with node.client() as client:
        later = Attached(client, plan["id"])
        later.write(b"later\n")
        later.read_until(b"got later")
        attached.read_until(b"got later")
        client.delete(plan["id"], force=True)
    attached.read_until(b"")
    attached.detach()
    later.detach()


@pytest.mark.parametrize("init", [False, True])
def test_streams_survive_keeper_and_supervisor_crash(own_node: RuntimeNode, *, init: bool) -> None:
    """A container's input and log are reopened after the keeper and supervisor are killed together."""
    node = own_node
    plan = node.plan(["sh", "-c", 'while read -r line; do echo "got $line"; done'], stdin=True, init=init)
    with node.client() as client:
        client.run(plan)
    node.kill_keeper(with_supervisor=True)
    node.start()
    with node.client() as client:
        attached = Attached(client, plan["id"])
        attached.write(b"after\n")
        attached.read_until(b"got after\n")
        attached.detach()
        client.delete(plan["id"], force=True)
    assert node.output(plan["id"]) == "got after\n"


def test_terminal_survives_keeper_crash(own_node: RuntimeNode) -> None:
    """A program on a terminal is unaffected when the keeper and then the supervisor are killed."""
    node = own_node
    plan = node.plan(["sh", "-c", 'while read -r line; do echo "got $line"; done'], change=with_terminal, stdin=True)
    with node.client() as client:
        pid = client.run(plan).pid
    for word in ("first", "second"):
        node.kill_keeper()
        node.start()
        with node.client() as client:
            attached = Attached(client, plan["id"])
            assert attached.response == {"stdin": True, "terminal": True}
            attached.write(f"{word}\n".encode())
            attached.read_until(f"got {word}".encode())
            attached.detach()
        kill_and_wait(node.pids()["supervisor"])
    with node.client() as client:
        assert client.state(plan["id"]).pid == pid
        client.delete(plan["id"], force=True)
    assert "got first" in node.output(plan["id"])


def test_slow_client_does_not_block_the_container(node: RuntimeNode, client: RuntimeClient) -> None:
    """A slow client is notified of how much output was dropped, and the program keeps running."""
    script = "read x; i=0; while [ $i -lt 40 ]; do head -c 8191 /dev/zero | tr '\\0' a; echo; i=$((i+1)); done; read y"
    plan = node.plan(["sh", "-c", f"{script}; echo end"], stdin=True)
    client.run(plan)
    attached = Attached(client, plan["id"])
    attached.write(b"\n")
    wait_for(lambda: len(node.output(plan["id"])) == 40 * 8192, "the complete log")
    assert os.read(attached.stdout, 1 << 20)
    attached.write(b"\n")
    shown = attached.read_until(b"")
    assert b"bytes dropped" in shown
    assert shown.endswith(b"end\n")
    attached.detach()
    client.delete(plan["id"], force=True)


def test_without_input(node: RuntimeNode, client: RuntimeClient) -> None:
    """A client can attach to a container without standard input, but not to one that has exited."""
    plan = node.plan(["sh", "-c", "while [ ! -e /tmp/go ]; do sleep 0.01; done; echo here; cat; echo there >&2"])
    client.run(plan)
    attached = Attached(client, plan["id"])
    assert (attached.response, attached.input) == ({"stdin": False, "terminal": False}, -1)
    client.exec(plan["id"], ["touch", "/tmp/go"])
    assert attached.read_until(b"") == b"here\n"
    assert os.read(attached.stderr, 100) == b"there\n"
    attached.detach()
    with pytest.raises(WrongState):
        Attached(client, plan["id"])
    client.delete(plan["id"])
