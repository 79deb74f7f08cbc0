"""A stopping agent leaves no pipe server behind, and never hangs on one."""

import asyncio
import os
from collections.abc import Iterator

import pytest

from orch_agent.containers import descriptors
from orch_runtime.pipe_server import PipeServer


@pytest.fixture
def pipes(monkeypatch: pytest.MonkeyPatch) -> Iterator[PipeServer]:
    """A handle that replaces the agent's, and whose server is running and holds no pipe."""
    handle = PipeServer()
    monkeypatch.setattr(descriptors, "PIPES", handle)
    handle.close(*os.pipe())
    yield handle
    handle.disconnect()


def test_the_server_has_exited_when_the_stop_returns(pipes: PipeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(descriptors, "_EXIT_TIMEOUT_S", 60)
    for _ in range(2):  # a second stop finds no server
        asyncio.run(descriptors.stop_pipe_server())
    with pytest.raises(ChildProcessError):
        os.waitpid(pipes._pid, os.WNOHANG)


def test_the_stop_gives_up_on_a_server_that_still_holds_a_pipe(
    pipes: PipeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptors, "_EXIT_TIMEOUT_S", 0.05)
    ends = os.pipe()
    pipes.register(*ends)
    asyncio.run(descriptors.stop_pipe_server())
    assert os.waitpid(pipes._pid, os.WNOHANG) == (0, 0)
    pipes.close(*ends)
    assert os.waitpid(pipes._pid, 0) == (pipes._pid, 0)
