"""The session registry passes the changes of a real store on to the agents' sessions."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.datastore import Member
from orch_consensus.errors import ProposalOutcomeUnknown
from orch_manager.clock import IdSource, SystemClock
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.state import task_states
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.defaults import HEARTBEAT_GRACE_PERIODS, HEARTBEAT_PERIOD_MAX_MS
from orch_proto.dispatcher_pb2 import SessionEnd
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    NODE_STOP_REASON_SHUTDOWN,
    Cluster,
    Network,
    Node,
    NodeDescription,
    Service,
    Task,
)
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.version import VERSION
from orch_raft.driver import EmbeddedDatastore
from orch_raft.storage import bootstrap_cluster
from orch_rpc.errors import FailedPrecondition
from orch_support.cancellation import TaskGroup
from support.polling import until


def create_cluster(transaction: Transaction) -> None:
    """Creates a service with tasks 1 and 2 on node a, and task 3 on node b."""
    transaction.create(Cluster(id="cluster", spec={"dispatcher": {"heartbeat_period_ms": HEARTBEAT_PERIOD_MAX_MS}}))
    transaction.create(Network(id="net"))
    transaction.create(Service(id="web", spec={"task": {"networks": [{"target": "net"}]}}))
    for node_id in "ab":
        transaction.create(Node(id=node_id))
    for slot, node_id in enumerate("aab", 1):
        task = Task(id=f"web-{slot}", service_id="web", slot=slot, node_id=node_id, desired_state=task_states.RUNNING)
        task.status.state = task_states.RUNNING
        task.networks.add(network_id="net", addresses=[f"10.0.0.{slot}/24"])
        transaction.create(task)


def run_as_leader(directory: Path, scenario: Callable[[SessionRegistry], Awaitable[None]]) -> None:
    """Runs a scenario once both nodes have attached and received their assignments."""

    async def lead() -> None:
        bootstrap_cluster(directory, Member(1, "a"))
        store = Store(lambda machine: EmbeddedDatastore(directory, machine))
        await store.start()
        await store.update(create_cluster, reason="test")
        registry = SessionRegistry(store, clock=SystemClock(), ids=IdSource())
        try:
            async with TaskGroup() as group:
                leading = group.create_task(registry.run())
                await until(lambda: registry.is_leader)
                for name in "ab":
                    await registry.register(name, NodeDescription(hostname=name), "", 0)
                for session in registry.sessions.values():
                    await receive(registry, session.node_id)
                await scenario(registry)
                leading.cancel()
        finally:
            await store.stop()

    asyncio.run(lead())


async def receive(registry: SessionRegistry, node_id: str) -> None:
    """Waits until a node's session is woken, and then takes its assignments and confirms them."""
    session = registry.sessions[node_id]
    await until(lambda: session.assignments_dirty)
    for message in await registry.distributor.take_assignments(session):
        registry.distributor.confirmed(session, message.assignments.results_in)


def is_down(registry: SessionRegistry, node_id: str) -> bool:
    node = registry.store.get(Node, node_id)
    return node is not None and node.status.state == NODE_STATE_DOWN


def lose_all_events(registry: SessionRegistry) -> None:
    """Makes the dispatcher's watches overflow at every event."""
    for watch in registry.store._feed.watches:
        assert watch._queue_events
        watch._queue_events = 0


def test_a_node_that_was_silent_for_its_whole_lease_is_down(tmp_path: Path) -> None:
    """Its failover would otherwise wait for three heartbeat periods. A node that still speaks stays up."""

    async def scenario(registry: SessionRegistry) -> None:
        registry.liveness.record_heartbeat("a", registry.clock.monotonic_s() - 30)
        for node_id in "ba":
            registry.leases.on_end(node_id)
        await until(lambda: is_down(registry, "a"))
        assert not is_down(registry, "b")

    run_as_leader(tmp_path, scenario)


def test_changes_survive_lost_events(tmp_path: Path) -> None:
    """A promotion, a removal, a join and a new heartbeat period all take effect even if the watch overflows."""

    def change(transaction: Transaction) -> None:
        node, cluster = transaction.edit(Node, "a"), transaction.edit(Cluster, "cluster")
        node.role = NODE_ROLE_MANAGER
        cluster.spec.dispatcher.heartbeat_period_ms = 60_000
        transaction.update(node)
        transaction.update(cluster)
        transaction.delete(Node, "b")
        transaction.delete(Node, "c")
        transaction.create(Node(id="d"))

    async def scenario(registry: SessionRegistry) -> None:
        await registry.store.update(lambda transaction: transaction.create(Node(id="c")), reason="test")
        await until(lambda: registry.liveness.expects("c"))
        lose_all_events(registry)
        promoted, removed = registry.sessions["a"], registry.sessions["b"]
        await registry.store.update(change, reason="test")
        await until(lambda: removed.end_reason)
        assert "removed from the cluster" in str(removed.end_reason)
        assert [message.node.role for message in promoted.take_outbox()] == [NODE_ROLE_MANAGER]
        assert promoted.heartbeat_ack_dirty
        assert registry.liveness.grace_ms == 60_000 * HEARTBEAT_GRACE_PERIODS
        assert [name for name in "abcd" if registry.liveness.expects(name)] == ["a", "d"]

    run_as_leader(tmp_path, scenario)


def test_lost_events_do_not_keep_a_departing_node_up(tmp_path: Path) -> None:
    """An overflow while a node waits to be marked down does not count as a sign of life."""

    async def scenario(registry: SessionRegistry) -> None:
        session = registry.sessions["a"]
        leaving = asyncio.create_task(registry.left(session, NODE_STOP_REASON_SHUTDOWN))
        await asyncio.sleep(0)
        registry._resync()
        await leaving
        assert is_down(registry, "a")
        assert session.end_reason is not None

    run_as_leader(tmp_path, scenario)


def test_a_node_that_is_marked_down_loses_its_session(tmp_path: Path) -> None:
    """Only a new session makes a node ready again, so a heartbeat that arrives during the write must not keep it."""

    async def scenario(registry: SessionRegistry) -> None:
        session = registry.sessions["a"]
        registry.liveness.forget("a")
        # Writes run in order, so this heartbeat comes after the node was edited and before that is committed.
        await asyncio.gather(
            registry._mark_down(["a"], why="no heartbeat", reconnect=True),
            registry.store.update(lambda _: registry.record_heartbeat("a"), reason="test"),
        )
        assert is_down(registry, "a")
        assert session.end_reason == SessionEnd(reason="no heartbeat", reconnect=True)

    run_as_leader(tmp_path, scenario)


def test_a_node_that_may_be_down_loses_its_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that times out can still be committed. The node must attach again, or else be marked down again."""

    async def scenario(registry: SessionRegistry) -> None:
        update = registry.store.update

        async def commit_but_time_out(function: Callable[[Transaction], object], *, reason: str) -> None:
            await update(function, reason=reason)
            raise ProposalOutcomeUnknown("it was not committed in time")

        monkeypatch.setattr(registry.store, "update", commit_but_time_out)
        registry.liveness.forget("a")
        await registry._mark_down(["a"], why="no heartbeat", reconnect=True)
        assert is_down(registry, "a")
        assert registry.sessions["a"].end_reason == SessionEnd(reason="no heartbeat", reconnect=True)
        assert registry.liveness.expects("a")

    run_as_leader(tmp_path, scenario)


def test_a_node_of_an_unsupported_release_is_refused(tmp_path: Path) -> None:
    """It gets no assignments, because it would ignore parts of them. After an upgrade, it joins."""

    async def scenario(registry: SessionRegistry) -> None:
        await registry.store.update(lambda transaction: transaction.create(Node(id="old")), reason="test")
        before = registry.store.get(Node, "old")
        with pytest.raises(FailedPrecondition, match=r"runs orch 0\.2\.0.*needs 0\.3\.0.*offline upgrade"):
            await registry.register("old", NodeDescription(engine={"version": "0.2.0", "protocol_version": 5}), "", 0)
        assert "old" not in registry.sessions
        assert registry.store.get(Node, "old") == before
        await registry.register("old", NodeDescription(engine={"version": "0.3.0", "protocol_version": 6}), "", 0)
        assert "old" in registry.sessions

    run_as_leader(tmp_path, scenario)


def test_a_new_leader_waits_for_a_manager_that_is_being_upgraded(tmp_path: Path) -> None:
    """The former leader's node has announced its restart only to itself. It still gets the time for one."""

    def change(transaction: Transaction) -> None:
        cluster = transaction.edit(Cluster, "cluster")
        cluster.spec.dispatcher.heartbeat_period_ms = 5000
        transaction.update(cluster)
        for name, version in (("old", "0.3.0"), ("new", VERSION)):
            transaction.create(Node(id=name, role=NODE_ROLE_MANAGER, description={"engine": {"version": version}}))

    async def scenario(former: SessionRegistry) -> None:
        await former.store.update(change, reason="test")
        registry = SessionRegistry(former.store, clock=SystemClock(), ids=IdSource())
        async with TaskGroup() as group:
            leading = group.create_task(registry.run())
            await until(lambda: registry.is_leader)
            leading.cancel()
        liveness = registry.liveness
        assert liveness.overdue(liveness.check_at_s) == ["a", "b", "new"]
        assert liveness.silence_s("old", liveness.check_at_s) == 120

    run_as_leader(tmp_path, scenario)
