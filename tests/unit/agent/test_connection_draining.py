"""Draining a task before its stop signal."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from dataclasses import dataclass
from pathlib import Path

import pytest

from orch_agent.task.connection_draining import ConnectionDrain, has_clients
from orch_agent.task.preparation import PreparedTask
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from unit.agent.scripted import ScriptedPreparer, make_harness, play


@dataclass
class LongStopDelay(ScriptedPreparer):
    """A preparation whose stop delay is longer than any test."""

    delay_s: float = 3600.0

    async def adopt(self, task: objects.Task) -> PreparedTask:
        """Returns the scripted settings with the long delay."""
        created = await super().adopt(task)
        return PreparedTask(
            created.image_id, created.request, created.health, created.stop_signal, created.stop_grace_s, self.delay_s
        )


@pytest.mark.parametrize("at_once", [False, True])
def test_task_is_signalled_once_drained(tmp_path: Path, at_once: bool) -> None:  # noqa: FBT001
    """The signal waits for the leader's confirmation, but not for the rest of the stop delay."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=LongStopDelay())
        harness.controller.task.networks.add(network_id="n")
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        for _ in range(50):
            await asyncio.sleep(0)
        assert harness.runtime.signals == []
        harness.controller.drain.mark_drained(at_once=at_once)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]

    play(scenario)


def test_task_is_signalled_after_its_delay_without_a_leader(tmp_path: Path) -> None:
    """A missing leader does not keep a task running."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=LongStopDelay(delay_s=0.01))
        harness.controller.task.networks.add(network_id="n")
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]

    play(scenario)


def test_only_incoming_connections_count_as_clients() -> None:
    """An accepted connection delays the stop until it closes. An outgoing connection does not."""

    async def scenario() -> None:
        server = socket.create_server(("127.0.0.1", 0))
        with server, socket.create_connection(server.getsockname()) as client:
            assert has_clients(os.getpid())
            drain = ConnectionDrain()
            drain.mark_drained(at_once=False)
            waiting = asyncio.create_task(drain.wait(os.getpid()))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.shield(waiting), 0.2)
            drain.mark_drained(at_once=True)
            await waiting
            accepted, _ = server.accept()
            client.shutdown(socket.SHUT_RDWR)
            accepted.close()

    play(scenario)
    assert not has_clients(1 << 30), "an exited process has no clients"
