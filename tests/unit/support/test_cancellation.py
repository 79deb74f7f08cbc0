"""A cancelled task ends, at whichever iteration of the event loop something fails beside it."""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from orch_agent.faults import FaultBoundary
from orch_agent.host import processes
from orch_agent.session.calls import NodeCallHandler
from orch_agent.session.client import SessionClient
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.relay import RelayServer
from orch_proto.dispatcher_pb2 import ManagerMessage
from orch_proto.node_pb2 import NodeCall, RelayCall
from orch_proto.objects_pb2 import NodeDescription
from orch_proto.types_pb2 import TASK_STATE_STARTING
from orch_rpc.errors import Unavailable, rpc_errors
from orch_support.cancellation import CancellationGuard, TaskGroup
from support.agent.worker_harness import ScriptedNode, assigned, cancel_controllers, make_node, make_task
from support.loop_iterations import iterations_that_lose_a_cancellation, pass_iterations
from support.simulation.virtual_time import run


def broken_stream() -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "closed")


async def fail_soon() -> None:
    await pass_iterations(3)
    raise broken_stream()


async def fail_even_if_cancelled() -> None:
    try:
        await pass_iterations(3)
    finally:
        raise broken_stream()


async def stop_slowly() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await pass_iterations(3)


async def fail_to_clean_up(*_arguments: object) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        raise OSError("cannot clean up")


async def child_fails_during_the_body() -> None:
    async with TaskGroup() as group:
        group.create_task(fail_soon())
        await stop_slowly()


async def child_fails_after_the_body() -> None:
    async with TaskGroup() as group:
        group.create_task(fail_even_if_cancelled())
        group.create_task(stop_slowly())


async def body_fails() -> None:
    async with TaskGroup() as group:
        group.create_task(stop_slowly())
        await fail_soon()


async def nested_groups_fail() -> None:
    async with TaskGroup() as group:
        group.create_task(body_fails())
        await child_fails_after_the_body()


each_failure = pytest.mark.parametrize(
    "attempt", [child_fails_during_the_body, child_fails_after_the_body, body_fails, nested_groups_fail]
)


@each_failure
def test_a_loop_around_a_task_group_ends(attempt: Callable[[], Awaitable[None]]) -> None:
    """The cancellation is delivered exactly once, so the clean-up runs to its end."""
    open_loops = 0

    async def retry() -> None:
        nonlocal open_loops
        open_loops += 1
        try:
            while True:
                with suppress(ExceptionGroup):
                    await attempt()
                await asyncio.sleep(1)
        finally:
            await pass_iterations(2)
            open_loops -= 1

    assert run(iterations_that_lose_a_cancellation(retry)) == []
    assert open_loops == 0


@each_failure
def test_a_failure_alone_is_not_a_cancellation(attempt: Callable[[], Awaitable[None]]) -> None:
    """The errors reach the caller, and no request to cancel it remains."""

    async def scenario() -> None:
        with pytest.raises(ExceptionGroup) as raised:
            await attempt()
        assert raised.group_contains(grpc.aio.AioRpcError)
        assert not any(task.cancelling() for task in asyncio.all_tasks())

    run(scenario())


def test_a_timeout_around_a_failing_group_is_a_timeout(caplog: pytest.LogCaptureFixture) -> None:
    """A timeout cancels the task too, and must recognise its own cancellation. The child's error is logged."""
    caplog.set_level(logging.INFO, "orch")

    async def scenario() -> None:
        async with asyncio.timeout(0):
            await child_fails_after_the_body()

    with pytest.raises(TimeoutError):
        run(scenario())
    assert "AioRpcError" in caplog.text


@pytest.mark.parametrize("boundary", [CancellationGuard, rpc_errors, lambda: FaultBoundary("test")])
def test_a_loop_ends_if_an_error_replaces_its_cancellation(boundary: Callable[[], Any]) -> None:
    """The blocks with which retry loops surround their attempts all restore it."""

    async def retry() -> None:
        while True:
            with suppress(grpc.aio.AioRpcError, Unavailable), boundary():
                await fail_even_if_cancelled()
            await asyncio.sleep(1)

    assert run(iterations_that_lose_a_cancellation(retry)) == []


def test_the_clean_up_of_a_cancelled_task_sees_its_errors() -> None:
    """It can then retry, or continue to its next step."""

    async def clean_up() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await body_fails()

    async def scenario() -> None:
        task = asyncio.create_task(clean_up())
        await pass_iterations(1)
        task.cancel()
        await task

    with pytest.raises(ExceptionGroup):
        run(scenario())


class BreakingStream:
    """A session's stream that breaks after some messages. A real one cannot be made to break at a chosen iteration."""

    def __init__(self, *messages: ManagerMessage) -> None:
        self._messages = list(messages)
        self.write, self.cancel = AsyncMock(), Mock()

    async def read(self) -> ManagerMessage:
        if not self._messages:
            await fail_even_if_cancelled()
        return self._messages.pop(0)


@pytest.mark.parametrize("messages", [[], [ManagerMessage(opened={"heartbeat_period_ms": 100})]], ids=["early", "open"])
def test_a_cancelled_session_does_not_reconnect(messages: list[ManagerMessage]) -> None:
    """Otherwise orchd would not stop."""
    channel = Mock()
    channel.stream_stream.return_value = lambda _: BreakingStream(*messages)

    async def keep_sessions() -> None:
        client = SessionClient(
            node_id="n",
            managers=ManagerQueue(["leader"]),
            dial=lambda _: channel,
            describe=NodeDescription,
            reporter=Mock(next_batch=asyncio.Event().wait),
            worker=Mock(running_task_ids=list, topic_digests=list),
            calls=Mock(),
            relay=Mock(),
            handler=Mock(),
            applied=asyncio.Queue[str]().get,
        )
        await client.run()

    assert run(iterations_that_lose_a_cancellation(keep_sessions)) == []


def test_a_cancelled_call_sends_no_answer() -> None:
    """Its session has ended, and would wait for an answer that nobody reads."""
    node = Mock(_answer=fail_to_clean_up, _serve_call=fail_to_clean_up, _image_permit=nullcontext)
    lost_by_calls = run(
        iterations_that_lose_a_cancellation(lambda: NodeCallHandler.handle(node, NodeCall(task_stats={})))
    )
    lost_by_relays = run(
        iterations_that_lose_a_cancellation(lambda: RelayServer._respond(node, RelayCall(), AsyncMock()))
    )
    assert (lost_by_calls, lost_by_relays) == ([], [])


def test_a_cancelled_controller_keeps_its_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An error while orchd stops is not a failure of the task. The next orchd adopts the container."""
    runtime = ScriptedNode()
    monkeypatch.setattr(runtime, "run", fail_to_clean_up)

    async def scenario() -> int:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(make_task()))
            await node.until("t1", TASK_STATE_STARTING)
            cancel_controllers(node.worker)
        return node.state_of("t1")

    assert (asyncio.run(scenario()), runtime.deleted) == (TASK_STATE_STARTING, [])


def test_a_cancelled_task_kills_a_child_that_ignores_sigterm(monkeypatch: pytest.MonkeyPatch) -> None:
    """The wait for the child must still time out in a task that was cancelled before."""
    monkeypatch.setattr(processes, "STOP_WAIT_S", 0.01)

    async def scenario() -> int | None:
        script = "trap '' TERM; echo; exec sleep 30"
        child = await asyncio.create_subprocess_shell(script, stdout=asyncio.subprocess.PIPE)
        assert child.stdout is not None
        await child.stdout.readline()

        async def own_child() -> None:
            try:
                await child.wait()
            finally:
                await processes.stop_process(child)

        owner = asyncio.create_task(own_child())
        await pass_iterations(1)
        owner.cancel()
        await asyncio.wait([owner])
        await child.communicate()
        return child.returncode

    assert asyncio.run(scenario()) == -signal.SIGKILL
