"""Heartbeats, attaching and calls to nodes cost each node the same in a cluster of any size."""

import asyncio
import heapq
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from orch_agent.session.timing import SessionTiming
from orch_manager.clock import IdSource
from orch_manager.dispatcher.arrivals import Arrivals
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.heartbeat_deadlines import Liveness
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall
from orch_proto.objects_pb2 import Node, NodeDescription
from orch_rpc.connection_limits import Connection, excess
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock, run


def names(count: int) -> list[str]:
    return [f"node{number}" for number in range(count)]


def beat(
    liveness: Liveness, agents: dict[str, SessionTiming], until_s: float, is_alive: Callable[[str], bool]
) -> list[float]:
    """Runs the agents' heartbeats and returns their times. Fails if a live node misses its deadline."""
    due, times = sorted((timing.heartbeat_due_s, name) for name, timing in agents.items() if is_alive(name)), []
    while (now_s := due[0][0]) < until_s:
        assert not any(map(is_alive, liveness.overdue(now_s)))
        timing = agents[name := due[0][1]]
        liveness.record_heartbeat(name, now_s)
        timing.update(liveness.next_period_ms(now_s), len(liveness.awaited), now_s)
        heapq.heapreplace(due, (timing.heartbeat_due_s, name))
        times.append(now_s)
    return times


def attached(count: int) -> tuple[Liveness, dict[str, SessionTiming]]:
    liveness, agents = Liveness(IdSource()), {name: SessionTiming(random.Random(name)) for name in names(count)}
    liveness.expect_first_heartbeats(agents, 0.0)
    beat(liveness, agents, 0.1, lambda _: True)
    return liveness, agents


@pytest.mark.parametrize(("count", "period_ms"), [(3, 5_000), (300, 5_000), (1_200, 20_000)])
def test_heartbeats_are_capped_and_arrive_together(count: int, period_ms: int) -> None:
    """Up to 300 nodes keep the configured period. The manager wakes five times a second at most."""
    liveness, agents = attached(count)
    times = beat(liveness, agents, 62.0, lambda _: True)
    assert liveness.period_ms == period_ms
    assert len(times) <= 62 * defaults.HEARTBEATS_PER_SECOND
    assert len({round(each, 2) for each in times}) <= 62 * 5


@pytest.mark.parametrize(("has_beaten", "silence_s"), [(True, 6), (False, 13)])
def test_a_shorter_period_counts_from_the_next_heartbeat(*, has_beaten: bool, silence_s: int) -> None:
    """Until then, a node keeps its deadline."""
    liveness = Liveness(IdSource())
    liveness.record_heartbeat("node", 0.0)
    liveness.set_period(2000)
    record = liveness.record_heartbeat if has_beaten else liveness.record_message
    record("node", 2.0)
    due_s = liveness.check_at_s
    assert (liveness.overdue(due_s), liveness.silence_s("node", due_s)) == (["node"], silence_s)


def test_a_shorter_period_makes_no_node_miss_its_deadline() -> None:
    """A node that reports a status just after most others have gone still waits for the period that it was told."""
    liveness, agents = attached(1_500)
    for name in names(1_500)[10:]:
        liveness.forget(name)
    liveness.record_message("node0", 1.0)
    assert [liveness.take_shortened(), liveness.take_shortened()] == [True, False]
    beat(liveness, agents, 100.0, names(10).__contains__)


@pytest.mark.parametrize("count", [3, 300, 500, 2_000])
def test_a_new_leader_waits_for_agents_that_follow_a_frozen_one(count: int) -> None:
    """Even if the cluster has just halved, and a second dead manager is tried first."""
    timing = attached(2 * count)[1]["node0"]
    left_s = timing.heartbeat_sent(timing.heartbeat_due_s)
    backoff_s = max(timing.jitter_s() for _ in range(100)) + 0.2
    successor = Liveness(IdSource())
    successor.expect_first_heartbeats(names(count), 0.0)
    assert left_s + backoff_s + timing.attach_wait_s(is_connected=False) + backoff_s < successor.check_at_s


def test_attempts_are_spread_only_in_large_clusters() -> None:
    """An agent that has never heard the size learns from timeouts, until a manager tells it."""
    timing = SessionTiming(random.Random(1))

    def longest_s() -> float:
        return max(timing.next_backoff_s(60.0) for _ in range(200))

    assert longest_s() <= 0.1
    for _ in range(3):
        timing.attach_timed_out()
    assert 3 < longest_s() <= 4
    timing.update(5_000, 25, 0.0)
    timing.guess_size(3_000)
    timing.attach_timed_out()
    assert longest_s() <= 0.1
    timing.update(5_000, 500, 0.0)
    assert 1.5 < longest_s() <= 2
    timing.attach_timed_out()
    assert 3 < longest_s() <= 4
    assert timing.attach_wait_s(is_connected=True) > 30


def test_a_slow_leader_waits_while_nodes_are_still_arriving() -> None:
    """Each node extends the wait only once, so a dead one is found in the end."""
    liveness = Liveness(IdSource())
    liveness.expect_first_heartbeats(names(100), 0.0)
    for second in range(99):
        for name in names(second + 1):
            liveness.record_heartbeat(name, second)
        assert liveness.overdue(second) == []
    assert "node99" in liveness.overdue(113.0)


def test_a_closed_connection_shortens_only_a_lengthened_grace() -> None:
    """The agent still has time to notice at its next heartbeat, and to take its turn."""
    for count, down_s in ((3, 15), (1_200, 35)):
        liveness, _ = attached(count)
        liveness.record_disconnect("node0", 0.0)
        assert liveness.overdue(down_s - 1) == []
        assert "node0" in liveness.overdue(down_s)


def test_one_dead_node_does_not_hold_up_calls_after_an_election() -> None:
    """Calls wait for as long as the others could still be in their backoff. Calls to that node wait longer."""
    for detached_s, until_s in ((0.5, 2.0), (12.5, 14.0), (0.0, 15.0)):
        arrivals = Arrivals("abc", 0.0)
        arrivals.record("a", 0.5, detached_s, 0.0)
        assert arrivals.is_waiting(14.9)
        arrivals.record("b", 0.5, detached_s, 0.0)
        assert [arrivals.is_waiting(until_s - 0.1), arrivals.is_waiting(until_s)] == [True, False]
        assert [arrivals.is_waiting(14.9, name) for name in "acx"] == [False, True, False]


def test_all_nodes_may_connect_at_once_from_one_address() -> None:
    """The allowance lasts only while nodes are missing."""
    connections = [Connection(port, port, ("192.0.2.1", port), 30.0) for port in range(1_000)]
    assert excess(connections, (), 0.0, awaited=1_000) == []
    assert len(excess(connections, (), 0.0)) == 1_000 - defaults.ANONYMOUS_CONNECTIONS_PER_ADDRESS


@asynccontextmanager
async def leading(count: int) -> AsyncIterator[SessionRegistry]:
    """Yields the registry of a leader whose nodes have all attached."""
    store = Store(lambda machine: MemoryDatastore(SharedLog(), machine, random.Random(1)))
    await store.start()
    await store.update(lambda tx: [tx.create(Node(id=name)) for name in names(count)], reason="test")
    registry = SessionRegistry(store, clock=LoopClock(asyncio.get_running_loop()), ids=IdSource())
    running = asyncio.create_task(registry.run())
    try:
        await asyncio.sleep(0.1)
        await asyncio.gather(*(attach(registry, number) for number in range(count)))
        await asyncio.sleep(0.1)
        yield registry
    finally:
        running.cancel()
        await asyncio.wait([running])
        await store.stop()


async def attach(registry: SessionRegistry, number: int) -> None:
    description = NodeDescription(hostname=f"host{number}", data_path_address=f"192.0.2.{number + 1}")
    await registry.register(f"node{number}", description, "192.0.2.1", 0)


def test_attaching_again_writes_nothing_and_visits_no_other_node() -> None:
    """Nor does a heartbeat."""

    async def scenario(count: int) -> Counter[str]:
        async with leading(count) as registry:
            await asyncio.sleep(2)  # until the paced broadcasts of the setup have ended
            index = registry.store.index
            with lines_run() as lines:
                registry.unregister(registry.sessions["node1"])
                await attach(registry, 1)
                registry.record_heartbeat("node1")
                await asyncio.sleep(1)
            assert registry.store.index == index
            return lines

    assert_no_growth(run(scenario(10)), run(scenario(100)), factor=1.1)


def test_calls_to_all_nodes_start_a_few_at_a_time() -> None:
    """Several callers share the limit. Silent nodes cost one timeout, however many they are."""

    async def scenario() -> None:
        async with leading(100) as registry:
            calls = NodeCallClient(registry)
            nodes = calls.ready_nodes()
            asking = asyncio.gather(*(calls.call_all(nodes, NodeCall(image_list={})) for _ in range(2)))
            await asyncio.sleep(0.01)
            queued = (message for session in registry.sessions.values() for message in session.take_outbox())
            assert sum(message.HasField("call") for message in queued) == 16
            await asyncio.sleep(defaults.NODE_CALL_TIMEOUT_MS / 1000 + 1)
            for responses in asking.result():
                assert [response.node_id for response in responses] == [node.id for node in nodes]

    run(scenario())


def test_a_node_that_is_down_says_how_long_it_was_silent() -> None:
    """The wait for its first heartbeat is longer than the configured grace."""

    async def scenario() -> None:
        async with leading(0) as registry:
            await registry.store.update(lambda tx: tx.create(Node(id="late")), reason="test")
            await asyncio.sleep(60)
            assert (registry.store.get(Node, "late") or Node()).status.message == "no heartbeat for 30 s"

    run(scenario())
