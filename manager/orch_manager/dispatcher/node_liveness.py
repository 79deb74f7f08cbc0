"""Tracks the leader's agent sessions, and marks silent nodes as down."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from orch_consensus.errors import TRANSIENT_ERRORS, ExternalDatastoreError, ProposalOutcomeUnknown
from orch_manager.clock import Clock, IdSource
from orch_manager.dispatcher.arrivals import Arrivals
from orch_manager.dispatcher.assignments import NodeAssignments
from orch_manager.dispatcher.clones import Origin
from orch_manager.dispatcher.distribution import Distributor
from orch_manager.dispatcher.heartbeat_deadlines import Liveness
from orch_manager.dispatcher.leases import Leases
from orch_manager.dispatcher.node_status import write_down, write_ready
from orch_manager.dispatcher.returning_tasks import keep_tasks
from orch_manager.dispatcher.session import AgentSession
from orch_manager.dispatcher.write_budget import WriteBudget
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import ReconcileErrors
from orch_manager.state.traffic import TrafficTable
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.changes import Event
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import EVENTS_PER_ITERATION, Resync, Watch
from orch_model.compatibility import OLDEST_AGENT_PROTOCOL_VERSION, PREVIOUS_RELEASE, is_newer
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ManagerMessage
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    NODE_STATE_READY,
    NODE_STOP_REASON_NONE,
    Cluster,
    Node,
    NodeDescription,
    NodeState,
    NodeStopReason,
    Service,
)
from orch_proto.version import VERSION
from orch_rpc.batching import by_size
from orch_rpc.errors import FailedPrecondition, NotFound, Unavailable
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.waiting import wait_for_event

_log = loggers.get("dispatcher")
_ATTACH_POLL_S = 0.05


class NetworkListener(Protocol):
    """Is told of the events on a node after which its network should be checked."""

    def node_attached(self, node_id: str) -> None:
        """Handles a new session of a node."""

    def firewall_changed(self, node_id: str) -> None:
        """Handles a change of a node's firewall rules."""


class SessionRegistry:
    """Opens and closes the leader's sessions with agents, and marks nodes as ready or down.

    Args:
        store: the cluster state.
        clock: the time source.
        ids: generates session IDs.
    """

    def __init__(self, store: Store, *, clock: Clock, ids: IdSource) -> None:
        self.store = store
        self.clock = clock
        self.ids = ids
        self.liveness = Liveness(ids)
        self.reconcile_errors = ReconcileErrors(store, clock)
        self.reconcile_errors.on_retry = self._retry
        self.budget = WriteBudget(store, clock)
        self.traffic = TrafficTable(store, clock)
        self.sessions: dict[str, AgentSession] = {}
        self.leases = Leases(store, clock, self.sessions)
        self.leases.on_end = self._expire_if_silent
        self.distributor = Distributor(
            store, clock, self.sessions, partial(self.reconcile_errors.tolerate, "dispatcher")
        )
        self.dropped_statuses: Counter[str] = Counter()
        self.is_leader = False
        self._leadership_id = ""
        #: Called with the ID of each node whose agent has attached.
        self.on_attach: Callable[[str], None] = lambda _node_id: None
        self.network_listener: NetworkListener | None = None
        self.arrivals = Arrivals((), 0.0)
        self._liveness_changed = asyncio.Event()
        self._liveness_check_s = math.inf

    # ---- leadership ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Runs the dispatcher on the leader until cancelled: distributes assignments and marks silent nodes as down.

        When it stops, it ends all sessions and tells their agents to reconnect.
        """
        self.liveness.clear()
        self.traffic.clear()
        self._cluster_changed()
        states = {node.id: node.status.state for node in self.store.all(Node)}
        now_s = self.clock.monotonic_s()
        self.liveness.expect_first_heartbeats((key for key in states if states[key] != NODE_STATE_DOWN), now_s)
        # A manager with an older version may be the previous leader, restarting for its upgrade. It announced that
        # restart only to itself.
        for manager in self.store.find(Node, manages=True):
            version = manager.description.engine.version
            if version and is_newer(VERSION, version):
                self.liveness.expect_restart(manager.id, now_s)
        self.arrivals = Arrivals((key for key in states if states[key] == NODE_STATE_READY), now_s)
        self._leadership_id = self.ids.new()
        self.leases.start_term()
        self.is_leader = True
        try:
            with self.store.watch(Service, Node, Cluster) as watch:
                async with TaskGroup() as group:
                    group.create_task(self._follow(watch), name="dispatcher-nodes")
                    group.create_task(self.distributor.run(), name="dispatcher-distributor")
                    group.create_task(self._mark_overdue(), name="dispatcher-liveness")
        finally:
            self.is_leader = False
            self.leases.end_term()
            for session in list(self.sessions.values()):
                self._end_unless_leader(session)

    def _end_unless_leader(self, session: AgentSession) -> None:
        if not self.is_leader:
            session.end("this manager is no longer the leader", reconnect=True)

    async def wait_for_agents(self, node_id: str = "") -> None:
        """Waits, just after an election, for the node `node_id` or by default all ready nodes to attach to this leader.

        This keeps an API call from missing nodes that are still reconnecting. The wait is limited, and does not raise
        if it expires.
        """
        while self.is_leader and self.arrivals.is_waiting(self.clock.monotonic_s(), node_id):  # noqa: ASYNC110
            await asyncio.sleep(_ATTACH_POLL_S)

    # ---- changes -------------------------------------------------------------------------------------

    async def _follow(self, watch: Watch) -> None:
        async for first in watch:
            for event in [first, *watch.drain(EVENTS_PER_ITERATION)]:
                if isinstance(event, Resync):
                    self._resync()
                elif changed := event.new or event.old:
                    self.reconcile_errors.tolerate("dispatcher", changed, self._observe, event)
            await asyncio.sleep(0)

    def _observe(self, event: Event) -> None:
        if event.kind is Service:
            self.traffic.service_changed(event.object_id, event.old, event.new)
        elif event.kind is Cluster:
            self._cluster_changed()
        else:
            self._node_changed(event)

    def _retry(self) -> None:
        self._resync()
        self.distributor.resync()

    def _resync(self) -> None:
        """Rereads the heartbeat period and all nodes from the store, after lost store events or a reconcile error.

        The sessions of removed nodes are ended, and every other agent is sent its `Node` object again.
        """
        self._cluster_changed()
        for node_id in {*self.sessions, *self.liveness.awaited}:
            if self.store.get(Node, node_id) is None:
                self._node_removed(node_id)
        for node in self.store.all(Node):
            if node.status.state == NodeState.NODE_STATE_UNKNOWN:
                self._expect_first_heartbeat(node.id)
            if (session := self.sessions.get(node.id)) is not None:
                session.send(ManagerMessage(node=node))
                session.mark_heartbeat_ack()

    def _cluster_changed(self) -> None:
        """Reads the heartbeat period from the cluster's spec, and sends it to all agents if it has changed.

        A node's deadline changes only with its next message.
        """
        cluster = cluster_of(self.store)
        period_changed = self.liveness.set_period(
            cluster.spec.dispatcher.heartbeat_period_ms or defaults.HEARTBEAT_PERIOD_MS
        )
        if period_changed:
            self._mark_heartbeat_acks()

    def _mark_heartbeat_acks(self) -> None:
        for session in self.sessions.values():
            session.mark_heartbeat_ack()

    def _node_changed(self, event: Event) -> None:
        if _manager_address(event.old) != _manager_address(event.new):
            self._mark_heartbeat_acks()
        old, new = event.old, event.new
        if not isinstance(new, Node):
            self._node_removed(event.object_id)
        elif not isinstance(old, Node):
            if new.status.state != NODE_STATE_DOWN:
                self._expect_first_heartbeat(new.id)
        elif (session := self.sessions.get(new.id)) is not None and _concerns_node(old, new):
            session.send(ManagerMessage(node=new))

    def _node_removed(self, node_id: str) -> None:
        self.liveness.forget(node_id)
        self.arrivals.forget(node_id)
        self._liveness_changed.set()
        self._end_session(node_id, "the node was removed from the cluster", reconnect=False)

    def _end_session(self, node_id: str, why: str, *, reconnect: bool) -> None:
        if (session := self.sessions.get(node_id)) is not None:
            session.end(why, reconnect=reconnect)

    # ---- registration --------------------------------------------------------------------------------

    async def register(
        self,
        node_id: str,
        description: NodeDescription,
        address: str,
        highest_term: int,
        running: Sequence[str] = (),
        *,
        detached_for_ms: int = 0,
        topic_digests: Sequence[str] = (),
    ) -> AgentSession:
        """Opens a session for an agent, replacing any earlier session of its node, and marks the node READY.

        `running` has the IDs of the tasks that the agent still runs. If the node was down, they are kept, unless their
        replacements have moved to other nodes. `highest_term` is the highest leader's term that the agent has seen.

        Raises:
            Unavailable: this manager is not the leader.
            NotFound: the node is not in the cluster.
            FailedPrecondition: the agent is too old, has seen a newer term, is a clone, or has another node's data-path
                address.
        """
        if not self.is_leader:
            raise Unavailable("cannot attach here", "this manager is not the leader", "attach to the leader")
        if highest_term > self.store.term:
            reason = f"the agent has seen term {highest_term}, but this leader is in term {self.store.term}"
            raise FailedPrecondition(f"cannot attach node {node_id}", reason, "attach to the current leader")
        if (node := self.store.get(Node, node_id)) is None:
            advice = "join the cluster again: orch cluster join"
            raise NotFound(f"cannot attach node {node_id}", "it is not in the cluster", advice)
        _check_agent_version(node_id, description)
        origin = self._origin(node_id, address)
        current = self.sessions.pop(node_id, None)
        if current is not None:
            current.end("the node has attached again", reconnect=False)
            self.traffic.drop_node(node_id)
        self.record_heartbeat(node_id)
        if task_states.node_is_up(node):
            running = ()  # The node was not down, so a task that is due to stop has another reason to, and is not kept.

        def write(transaction: Transaction) -> tuple[str, Sequence[str]]:
            """Marks the node ready and keeps its running tasks.

            Returns the reason for a data-path address conflict or "", and the IDs of the tasks that need another
            transaction.
            """
            if conflict := write_ready(transaction, node_id, description, address):
                return conflict, ()
            return "", keep_tasks(transaction, node_id, running)

        unwritten = None
        try:
            while True:
                reason, running = await self.store.update(write, reason="node attached")
                self._raise_on_conflict(node_id, reason)
                if not running:
                    break
        except ExternalDatastoreError:
            # A node that is stored as ready can be served without this write.
            if node.status.state != NodeState.NODE_STATE_READY:
                raise
            unwritten = description, address
        session_id = self.ids.new()
        assignments = NodeAssignments(
            node_id,
            self.store,
            self.distributor.feed,
            session_id[-8:],
            self._leadership_id,
            topic_digests=topic_digests,
        )
        session = AgentSession(session_id, node_id, node_name(self.store, node_id), assignments)
        session.unwritten = unwritten
        session.origin = origin
        # Another stream of the node may have attached during the write.
        self._end_session(node_id, "the node has attached again", reconnect=False)
        self.sessions[node_id] = session
        self.record_heartbeat(node_id)  # renew the deadline, because the write may have taken a long time
        self.arrivals.record(node_id, self.clock.monotonic_s(), detached_for_ms / 1000, self.liveness.spread_s)
        self.distributor.session_started(session)
        self._end_unless_leader(session)
        self.on_attach(node_id)
        self.leases.attached(node_id)
        if self.network_listener is not None:
            self.network_listener.node_attached(node_id)
        _log.info("node.attached", node=node_id, hostname=description.hostname, session=session.session_id)
        return session

    def _origin(self, node_id: str, address: str) -> Origin:
        if (current := self.sessions.get(node_id)) is None:
            return Origin(address, self.clock.monotonic_s())
        if address == current.origin.clone:
            why = f"the host at {current.origin.address} is that node too, so this one is probably its clone"
            advice = "run `sudo ORCH_FORCE=yes apt remove orch` here, delete /var/lib/orch, and add this host again"
            raise FailedPrecondition(f"cannot attach node {node_id}", why, advice)
        origin = current.origin.succeeded_by(address, self.clock.monotonic_s())
        if origin.clone not in (None, current.origin.clone):
            _log.warning("node.cloned", node=node_id, address=address, clone=origin.clone)
        return origin

    def _raise_on_conflict(self, node_id: str, why: str) -> None:
        if why:
            self.liveness.forget(node_id)
            advice = (
                "if this host replaces that node, wait until orch node ls shows that node as down, "
                "then remove it with orch node rm; "
                "otherwise leave the cluster, and join again with another --data-path-addr"
            )
            raise FailedPrecondition(f"cannot attach node {node_id}", why, advice)

    async def describe(self, session: AgentSession, description: NodeDescription | None = None) -> None:
        """Stores the node description that an agent has sent.

        If the external datastore cannot be written, the description is kept in the session. A later call without a
        `description` retries it.
        """
        unwritten, address = session.unwritten or (None, "")
        description = description or unwritten
        if description is None:
            return
        write = partial(write_ready, node_id=session.node_id, description=description, address=address)
        try:
            reason = await self.store.update(write, reason="node described")
        except ExternalDatastoreError:
            session.unwritten = description, address
        else:
            session.unwritten = None
            self._raise_on_conflict(session.node_id, reason)

    def unregister(self, session: AgentSession) -> None:
        """Closes a session. The node stays READY during the grace period, so that its agent can restart."""
        session.closed()
        session.end("the stream has closed", reconnect=True)
        if self.sessions.get(session.node_id) is session:
            del self.sessions[session.node_id]
            self.traffic.drop_node(session.node_id)
            self.liveness.record_disconnect(session.node_id, self.clock.monotonic_s())
            if session.expects_restart:
                self.liveness.expect_restart(session.node_id, self.clock.monotonic_s())
            self._deadline_changed()
            _log.info("node.detached", node=session.node_id, session=session.session_id)
        self.distributor.session_closed(session)

    async def left(self, session: AgentSession, reason: NodeStopReason.ValueType) -> None:
        """Handles an agent's announcement that it is about to exit.

        With `NODE_STOP_REASON_NONE`, its tasks keep running and the leader expects a restart. With any other reason,
        the agent has stopped all its tasks, and the node is marked down at once.
        """
        if reason == NODE_STOP_REASON_NONE:
            session.expects_restart = True
            await self.leases.daemon_exits(session.node_id)
            return
        self.liveness.forget(session.node_id)
        problem = f"it {task_states.stop_phrase(reason, is_down=True)}"
        await self._mark_down([session.node_id], why=problem, reconnect=False, stop_reason=reason)

    # ---- liveness ------------------------------------------------------------------------------------

    def _expect_first_heartbeat(self, node_id: str) -> None:
        self.liveness.expect_first_heartbeats([node_id], self.clock.monotonic_s(), is_new_term=False)
        self._deadline_changed()

    def record_heartbeat(self, node_id: str, *, is_answered: bool = True) -> None:
        """Renews a node's heartbeat deadline after any message from its agent.

        `is_answered` means that the agent gets an answer with the current heartbeat period. Only then may the deadline
        also become shorter.
        """
        record = self.liveness.record_heartbeat if is_answered else self.liveness.record_message
        record(node_id, self.clock.monotonic_s())
        self._deadline_changed()

    def record_firewall_changes(self, session: AgentSession, count: int) -> None:
        """Records a heartbeat's count of firewall changes, and has the node's network checked if the count is new."""
        if count != session.firewall_changes and self.network_listener is not None:
            session.firewall_changes = count
            self.network_listener.firewall_changed(session.node_id)

    def _expire_if_silent(self, node_id: str) -> None:
        """Has a node marked down now if it was silent for a whole lease, so that its failover need not wait for that.

        The node's own deadline is later after an election, or with a long heartbeat period.
        """
        now_s = self.clock.monotonic_s()
        if self.liveness.silence_s(node_id, now_s) >= defaults.LEASE_MS / 1000:
            self.liveness.expire(node_id, now_s)
            self._deadline_changed()

    def _deadline_changed(self) -> None:
        if self.liveness.check_at_s < self._liveness_check_s:
            self._liveness_changed.set()

    async def _mark_overdue(self) -> None:
        while True:
            now_s = self.clock.monotonic_s()
            late = self.liveness.overdue(now_s)
            if self.liveness.take_shortened():
                self._mark_heartbeat_acks()
            for batch in by_size(late, lambda node_id: self.store.size_of(Node, node_id)):
                silence_s = min(self.liveness.silence_s(node_id, now_s) for node_id in batch)
                await self._mark_down(batch, why=f"no heartbeat for {max(1, silence_s)} s", reconnect=True)
            due_s = self._liveness_check_s = self.liveness.check_at_s
            self._liveness_changed.clear()
            wait_s = None if due_s == math.inf else max(0.01, due_s - self.clock.monotonic_s())
            await wait_for_event(self._liveness_changed, wait_s)

    async def _mark_down(
        self,
        node_ids: Sequence[str],
        *,
        why: str,
        reconnect: bool,
        stop_reason: NodeStopReason.ValueType = NODE_STOP_REASON_NONE,
    ) -> None:
        def write(transaction: Transaction) -> list[str]:
            # In the meantime, a node may have been removed or sent a heartbeat.
            silent = [each for each in node_ids if transaction.get(Node, each) and not self.liveness.expects(each)]
            for node_id in silent:
                write_down(transaction, node_id, why, stop_reason)
            return silent

        try:
            down = await self.store.update(write, reason="nodes down")
        except (StoreError, *TRANSIENT_ERRORS) as error:
            _log.warning("node.mark_down_failed", nodes=list(node_ids), error=error)
            for node_id in node_ids:
                self.liveness.try_again(node_id, self.clock.monotonic_s())
                # The node may now be stored as down, and only a new session makes it ready again.
                if isinstance(error, ProposalOutcomeUnknown):
                    self._end_session(node_id, why, reconnect=reconnect)
            return
        # End the session even if a heartbeat arrived during the write: only a new session makes the node ready again.
        for node_id in down:
            self.arrivals.forget(node_id)
            _log.warning("node.down", node=node_id, reason=why)
            self._end_session(node_id, why, reconnect=reconnect)


def _check_agent_version(node_id: str, description: NodeDescription) -> None:
    """Raises `FailedPrecondition` if an agent's protocol version is too old for this cluster.

    Such an agent would ignore parts of its assignments, such as access rules.
    """
    engine = description.engine
    if engine.version and engine.protocol_version < OLDEST_AGENT_PROTOCOL_VERSION:
        raise FailedPrecondition(
            f"cannot attach node {node_id}",
            f"it runs orch {engine.version}, and this cluster needs {PREVIOUS_RELEASE} or later",
            "stop orch on this node, install the managers' version and start orch again; "
            "see the offline upgrade in docs/guides/upgrade.md",
        )


def _manager_address(node: StoreObject | None) -> str:
    return node.manager.address if isinstance(node, Node) else ""


def _concerns_node(old: Node, new: Node) -> bool:
    """Returns whether an agent must be sent its changed `Node`: the spec, role or certificate state differs."""
    return old.spec != new.spec or old.role != new.role or old.certificate.state != new.certificate.state
