"""A program that holds the kernel's lock of one of its streams delays only that stream."""

import asyncio
import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from orch_agent.containers.exec_command import Command
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_builder.containers.runner import StepCommand
from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_builder.errors import BuildError
from orch_kernel.descriptors import pidfd_open
from orch_proto import node_pb2 as calls
from support.paths import TESTS
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for

pytestmark = pytest.mark.slow

_NAME = f"lock{os.getpid()}"
_EXECUTABLE = f"/{_NAME}"


@pytest.fixture(scope="module")
def layer(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A layer with the program."""
    if shutil.which("cc") is None:
        pytest.skip("gcc is not installed")
    directory = tmp_path_factory.mktemp("layer")
    subprocess.run(["cc", "-static", "-o", directory / _NAME, TESTS / "support/runtime/lock_pipe.c"], check=True)
    return str(directory)


@pytest.fixture(autouse=True)
def _end_holders(own_node: RuntimeNode) -> Iterator[None]:
    yield
    for pid in _holders():
        with suppress(ProcessLookupError):
            kill_and_wait(pid)


def _holders() -> list[int]:
    """Returns the processes of the program that wait for their socket."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"({_NAME}) S" in (entry / "stat").read_text() and "pipe" not in (entry / "wchan").read_text():
                found.append(int(entry.name))
    return found


def _assert_node_works(node: RuntimeNode) -> None:
    """Checks that a container runs, logs and exits while the lock is held. That needs the keeper too."""
    holders = wait_for(_holders, "the lock")
    with node.client() as client:
        # Long output takes several requests to the pipe server, and none of it may follow the report of the exit.
        for lines in (1, 10000):
            output = node.run_to_completion(client, node.plan(["seq", str(lines)]))[1]
            assert len(output.splitlines()) == lines
    assert _holders() == holders


@pytest.mark.parametrize("victim", ["nobody", "supervisor", "keeper"])
def test_locked_output(own_node: RuntimeNode, layer: str, victim: str) -> None:
    """The node works, also after a crash, and what the program sends in the end is logged."""
    with own_node.client() as client:
        state = client.run(own_node.plan([_EXECUTABLE, "1"], lower=[layer]))
    _assert_node_works(own_node)
    if victim == "supervisor":
        kill_and_wait(own_node.pids()["supervisor"])
    elif victim == "keeper":
        own_node.kill_keeper()
        own_node.start()
    _assert_node_works(own_node)
    os.kill(state.pid, signal.SIGUSR1)
    with own_node.client() as client:
        own_node.wait_exit(client, state.id)
    assert set(own_node.output(state.id).splitlines()) == {"first", "then sent"}


@pytest.mark.parametrize("number", [0, 1])
def test_a_lock_that_outlives_its_container(own_node: RuntimeNode, layer: str, number: int) -> None:
    """A container can pass its streams to another one. Neither the supervisor nor the keeper waits to close them."""
    with own_node.client() as client:
        state = client.run(own_node.plan(["sleep", "60"], stdin=True))
        pidfd = pidfd_open(state.pid)
        shared = ctypes.CDLL(None).syscall(438, pidfd, number, 0)  # pidfd_getfd
        os.write(shared, b"x")
        holder = subprocess.Popen([layer + _EXECUTABLE, str(number)], stdin=shared, stdout=shared)
        os.close(shared)
        os.close(pidfd)
        wait_for(_holders, "the lock")
        client.delete(state.id, force=True)
    try:
        _assert_node_works(own_node)
    finally:
        holder.kill()
        holder.wait()


def test_a_copy_from_a_locked_pipe_stops_only_its_thread(layer: str) -> None:
    """A program can take the lock just before the pipe server calls tee(2)."""
    script = (
        "import os, threading; from orch_kernel.process import tee\n"
        "thread = threading.Thread(target=tee, args=(0, os.pipe()[1], 1)); thread.start(); thread.join(0.2)\n"
        "print(thread.is_alive(), flush=True)"
    )
    with subprocess.Popen([layer + _EXECUTABLE, "1"], stdout=subprocess.PIPE) as holder:
        wait_for(_holders, "the lock")
        with subprocess.Popen([sys.executable, "-c", script], stdin=holder.stdout, stdout=subprocess.PIPE) as server:
            assert server.stdout is not None
            is_waiting = server.stdout.readline()
            holder.kill()
    assert is_waiting == b"True\n"


def test_a_check_that_locks_its_output_times_out(own_node: RuntimeNode, layer: str) -> None:
    """Health checks and hooks end although the lock is held, even by a process that they leave behind."""
    with own_node.client() as client:
        state = client.run(own_node.plan(["sleep", "60"], lower=[layer]))
        assert client.call("exec", id=state.id, args=[_EXECUTABLE, "1"], timeout_ms=300, reap=True)["timed_out"]
        assert client.exec(state.id, ["sh", "-c", f"{_EXECUTABLE} 1 & sleep 0.3"]).exit_code == 0
    _assert_node_works(own_node)


@pytest.mark.parametrize("number", [0, 1])
def test_a_command_that_locks_a_stream(own_node: RuntimeNode, layer: str, number: int) -> None:
    """The agent lets go of the streams of `orch exec`, and the supervisor takes them over, while the lock is held."""
    with own_node.client() as client:
        state = client.run(own_node.plan(["sleep", "60"], lower=[layer]))
    frames = [calls.RelayInput(data=b"x")]

    async def next_input() -> calls.RelayInput:
        if frames:
            return frames.pop()
        await asyncio.to_thread(wait_for, _holders, "the lock")
        return calls.RelayInput(detach=True)

    async def run() -> None:
        call = calls.ExecCall(task_id=state.id, command=[_EXECUTABLE, str(number)], interactive=True)
        async with SupervisorConnection(own_node.root / "runtime.sock") as supervisor:
            client = AsyncMock(next_input=next_input, until_abandoned=asyncio.Event().wait)
            await Command(call, client, supervisor, lambda *_: None).run()

    asyncio.run(run())
    _assert_node_works(own_node)


def test_a_build_step_that_locks_its_output_times_out(own_node: RuntimeNode, layer: str) -> None:
    """The step is stopped before it can continue."""
    upper, work = own_node.directory / "upper", own_node.directory / "work"
    upper.mkdir()
    work.mkdir()
    arguments = ("/bin/sh", "-c", f"{_EXECUTABLE} 1; : > /went-on")
    command = StepCommand((layer, str(own_node.rootfs)), str(upper), str(work), arguments, (), "/", "")
    with pytest.raises(BuildError, match="was stopped after"):
        RuntimeStepRunner(str(own_node.root / "runtime.sock"), timeout_s=0.5).run(command, lambda *_, **__: None)
    assert not (upper / "went-on").exists()
