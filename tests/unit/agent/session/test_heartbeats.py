"""The agent's heartbeats, against a scripted leader."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from orch_agent.session.client import SessionClient
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.timing import SessionTiming
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import LeaseRequest, ManagerMessage, TrafficReport
from orch_proto.dispatcher_pb2_grpc import DispatcherServicer, add_DispatcherServicer_to_server
from orch_proto.objects_pb2 import NodeDescription
from orch_rpc.channels import unix_channel

LONGEST_MS = defaults.HEARTBEAT_PERIOD_MAX_MS


async def run_until_heard(tmp_path: Path, leader: Any, traffic: Any = None, leases: Any = None) -> SessionClient:
    server, applied = grpc.aio.server(), asyncio.Queue[str]()
    add_DispatcherServicer_to_server(leader, server)
    server.add_insecure_port(f"unix:{tmp_path}/s")
    await server.start()
    applied.put_nowait("first")
    async with unix_channel(tmp_path / "s") as channel:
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
            applied=applied.get,
            traffic=traffic,
            leases=leases,
        )
        running = asyncio.create_task(client.run())
        try:
            await asyncio.wait_for(leader.heard.wait(), 30)
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            await server.stop(None)
    return client


class ChangingLeader(DispatcherServicer):
    """Opens a session with one period, and then changes to another."""

    def __init__(self, old_ms: int, new_ms: int) -> None:
        self._old_ms, self._new_ms = old_ms, new_ms
        self.heard = asyncio.Event()

    async def Attach(self, _requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802 - named by gRPC
        await context.read()
        await context.write(ManagerMessage(opened={"heartbeat_period_ms": self._old_ms}))
        await context.read()  # The agent's first report shows that its heartbeat timer has started.
        await context.write(ManagerMessage(heartbeat={"period_ms": self._new_ms}))
        while not (await context.read()).HasField("heartbeat"):
            pass
        self.heard.set()
        await asyncio.Event().wait()  # until the agent hangs up


@pytest.mark.parametrize(
    ("old_ms", "new_ms"),
    [(LONGEST_MS, defaults.HEARTBEAT_PERIOD_MIN_MS), (1_000, LONGEST_MS)],
    ids=["shorter", "longer"],
)
def test_the_heartbeat_after_a_change_meets_both_periods(tmp_path: Path, old_ms: int, new_ms: int) -> None:
    """The leader's deadline may come from either period, so waiting for the longer one would miss it."""
    asyncio.run(run_until_heard(tmp_path, ChangingLeader(old_ms, new_ms)))


class FrozenLeader(DispatcherServicer):
    """Opens sessions, and then says nothing."""

    def __init__(self, period_ms: int = 100) -> None:
        self._period_ms = period_ms
        self.detached_for_ms: list[int] = []
        self.heard = asyncio.Event()

    async def Attach(self, _requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802 - named by gRPC
        self.detached_for_ms.append((await context.read()).open.detached_for_ms)
        if len(self.detached_for_ms) == 2:
            self.heard.set()
        await context.write(ManagerMessage(opened={"heartbeat_period_ms": self._period_ms}))
        await asyncio.Event().wait()


def test_the_agent_leaves_a_leader_that_does_not_answer(tmp_path: Path) -> None:
    """It tells the next one for how long it has been without a leader, which includes the silence."""
    leader = FrozenLeader()
    asyncio.run(run_until_heard(tmp_path, leader))
    assert leader.detached_for_ms[0] == 0
    assert leader.detached_for_ms[1] >= 250


def test_an_unanswered_lease_request_ends_the_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a long heartbeat period, the lease would otherwise expire before the agent looks for another leader."""
    monkeypatch.setattr(defaults, "HEARTBEAT_PERIOD_MS", 100)
    monkeypatch.setattr(SessionClient, "_send_heartbeats", lambda *_: asyncio.Event().wait())
    leases = Mock(renew=lambda send: send(LeaseRequest(marked=["data"])))
    asyncio.run(run_until_heard(tmp_path, FrozenLeader(LONGEST_MS), leases=leases))


class CountingLeader(DispatcherServicer):
    """Puts the second heartbeat off for long. It is also a proxy whose counters come after the first."""

    def __init__(self) -> None:
        self.heard, self._has_answered = asyncio.Event(), asyncio.Event()

    async def report(self) -> TrafficReport:
        await self._has_answered.wait()
        return TrafficReport(period_ms=1)

    async def Attach(self, _requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802 - named by gRPC
        await context.read()
        await context.write(ManagerMessage(opened={"heartbeat_period_ms": 100}))
        while not (message := await context.read()).heartbeat.HasField("traffic"):
            if message.HasField("heartbeat"):
                await context.write(ManagerMessage(heartbeat={"sequence": 1, "period_ms": LONGEST_MS}))
                self._has_answered.set()
        self.heard.set()


def test_late_counts_of_requests_do_not_wait_for_the_next_period(tmp_path: Path) -> None:
    """The leader takes a report to cover the time until it arrives, and might scale a busy service to zero."""
    leader = CountingLeader()
    asyncio.run(run_until_heard(tmp_path, leader, Mock(report=leader.report, next_queued=asyncio.Event().wait)))


class DeposedLeader(DispatcherServicer):
    """Opens the first session in term 5, and the second in term 4."""

    def __init__(self) -> None:
        self.highest_terms: list[int] = []
        self.heard = asyncio.Event()

    async def Attach(self, _requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802 - named by gRPC
        self.highest_terms.append((await context.read()).open.highest_term)
        if len(self.highest_terms) == 3:
            self.heard.set()
        is_first = len(self.highest_terms) == 1
        await context.write(ManagerMessage(term=5 if is_first else 4, opened={"heartbeat_period_ms": LONGEST_MS}))
        await context.read()  # An agent that accepts a session reports at once, and one that refuses it hangs up.


@pytest.mark.guarantee("only one leader acts")
def test_the_agent_refuses_a_leader_of_an_older_term(tmp_path: Path) -> None:
    """It opens no session with it, and keeps the newer term."""
    leader = DeposedLeader()
    client = asyncio.run(run_until_heard(tmp_path, leader))
    assert leader.highest_terms[:3] == [0, 5, 5]
    assert client.status.sessions == 1


@pytest.mark.parametrize("term", [1, 2], ids=["the same leader", "a new leader"])
def test_an_outage_that_is_over_does_not_slow_down_the_next_reconnect(term: int) -> None:
    """Leaders often change twice within seconds. A node that then waits 8 s for each manager is declared down."""
    timing = SessionTiming()
    timing.session_opened(1)
    assert max(timing.next_backoff_s(0.0) for _ in range(10)) >= 4
    timing.session_opened(term)
    assert timing.next_backoff_s(1.0) <= 0.2


def test_sessions_that_keep_breaking_back_off_until_the_leader_changes() -> None:
    """Two hosts with one identity end each other's sessions, and each session costs a complete assignment set."""
    timing = SessionTiming()
    for _ in range(10):
        timing.session_opened(1)
    assert timing.next_backoff_s(0.1) >= 4
    timing.session_opened(2)
    assert timing.next_backoff_s(0.1) <= 0.1
