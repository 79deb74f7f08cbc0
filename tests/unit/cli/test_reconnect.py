"""A command never mistakes a silent manager for a quiet cluster."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from orch._connection import failover, reconnect
from orch_model.log_cursor import LogCursor
from orch_proto.control_pb2 import ListRequest, LogsRequest, RemoveStackRequest, RemoveStackResponse
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.node_pb2 import LogLine, LogsOptions
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OutcomeUnknown
from support.cli.fake_control import FakeControl, serving
from support.cli.running import all_run, run


class FreezingControl(FakeControl):
    """A manager that stops answering after its first report, or in its first removal."""

    frozen = False

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
        super().__init__(**fields)
        self._monkeypatch = monkeypatch

    def freeze(self) -> None:
        """Stops answering. Only now may probes time out quickly."""
        self.frozen = True
        self._monkeypatch.setattr(failover, "PROBE_TIMEOUT_S", 0.01)

    async def List(self, request: Any, context: Any) -> Any:  # noqa: N802
        if self.frozen:
            await asyncio.Event().wait()
        return await super().List(request, context)

    async def RemoveStack(self, request: Any, context: Any) -> Any:  # noqa: N802
        self.freeze()
        await self.List(request, context)

    async def WatchServiceStatus(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        await asyncio.gather(*self.running)
        report = await anext(super().WatchServiceStatus(request, context))
        report.ClearField("outcome")
        yield report
        self.freeze()
        await self.List(request, context)


class SlowControl(FakeControl):
    """A manager that answers every probe late, and a removal only after it has answered three probes."""

    def __init__(self) -> None:
        super().__init__()
        self._answers = asyncio.Semaphore(0)

    async def List(self, request: Any, context: Any) -> Any:  # noqa: N802
        await asyncio.sleep(4 * failover.PROBE_TIMEOUT_S)
        self._answers.release()
        return await super().List(request, context)

    async def RemoveStack(self, _request: Any, _context: Any) -> Any:  # noqa: N802
        for _ in range(3):
            await self._answers.acquire()
        return RemoveStackResponse()


def test_a_frozen_manager_does_not_confirm_a_deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All tasks ran when the manager last spoke, but the deploy reports the lost contact and not success."""
    monkeypatch.setattr(reconnect, "RECONNECT_S", 0)
    result = run(tmp_path, FreezingControl(monkeypatch, on_apply=all_run), "deploy", "FILE")
    assert result.status == 1
    assert "lost contact with the manager" in result.err
    assert "the current state is unknown" in result.err
    assert "converged" not in result.out


def test_reads_move_to_another_manager_and_writes_are_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead manager is skipped. A write that a manager received and never answered has an unknown outcome."""

    async def scenario() -> None:
        async with (
            serving(tmp_path, FreezingControl(monkeypatch)),
            unix_channel(tmp_path / "dead") as dead,
            unix_channel(tmp_path / "manager.sock") as alive,
        ):
            channel: Any = failover.FailoverChannel({"dead": dead, "alive": alive}, stale=False)
            stub: Any = ControlStub(channel)
            assert len((await stub.List(ListRequest(kind=OBJECT_KIND_NODE))).objects) == 1
            with pytest.raises(OutcomeUnknown, match="lost contact with the manager at alive"):
                await stub.RemoveStack(RemoveStackRequest(name="shop"))

    asyncio.run(scenario())


def test_a_call_waits_for_a_slow_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A late answer to a probe shows that the manager is alive, so the call goes on."""
    monkeypatch.setattr(failover, "PROBE_INTERVAL_S", 0.01)
    monkeypatch.setattr(failover, "PROBE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(failover, "_MISSES_LOST", 400)

    async def scenario() -> None:
        async with serving(tmp_path, SlowControl()), unix_channel(tmp_path / "manager.sock") as slow:
            channel: Any = failover.FailoverChannel({"slow": slow}, stale=False)
            stub: Any = ControlStub(channel)
            assert await stub.RemoveStack(RemoveStackRequest(name="shop")) == RemoveStackResponse()

    asyncio.run(scenario())


def test_resumed_logs_neither_repeat_nor_skip_lines() -> None:
    """Resuming handles lines with equal timestamps, and does not bring back lines that --tail excluded."""
    cursor = LogCursor(LogsRequest(options=LogsOptions(follow=True, tail_lines=0)), started_ms=1)
    lines = [LogLine(task_id="t", timestamp_unix_ns=ms * 10**6) for ms in (1, 2, 2, 2, 3)]
    assert cursor.next_request().options.tail_lines == 0
    assert all(cursor.advance(line) for line in lines[:3])
    assert cursor.next_request().options == LogsOptions(follow=True, tail_lines=-1, since_unix_ms=1)
    assert [cursor.advance(line) for line in lines] == [False, False, False, True, True]


def test_an_outage_within_a_line_neither_repeats_nor_loses_a_part() -> None:
    """A resumed stream has the whole line, although its start has been shown."""
    cursor = LogCursor(LogsRequest(options=LogsOptions(follow=True)), started_ms=1)

    def shown(*parts: tuple[int, bytes]) -> list[bytes]:
        cursor.next_request()
        lines = (LogLine(task_id="t", timestamp_unix_ns=at_ns, line=text) for at_ns, text in parts)
        return [line.line for line in lines if cursor.advance(line)]

    assert shown((1, b"a\n"), (2, b"."), (3, b".")) == [b"a\n", b".", b"."]
    assert shown((1, b"a\n"), (3, b".."), (4, b"...")) == [b"..."]
    assert shown((1, b"a\n"), (5, b"..... done\n"), (6, b".....\n")) == [b" done\n", b".....\n"]
