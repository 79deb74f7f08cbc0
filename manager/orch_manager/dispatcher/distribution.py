"""Routes store changes to the agent sessions that they affect, and tells nodes when their tasks have drained."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from orch_manager.clock import Clock
from orch_manager.dispatcher.assignments import concerns_agent
from orch_manager.dispatcher.broadcast import WAVE_SESSIONS, Broadcaster
from orch_manager.dispatcher.connection_draining import DrainTracker
from orch_manager.dispatcher.endpoints import changes_endpoints, gets_traffic
from orch_manager.dispatcher.feed import EVERYONE, Feed
from orch_manager.dispatcher.iteration_limit import IterationLimit
from orch_manager.dispatcher.node_addresses import addresses_of
from orch_manager.dispatcher.routes import takes_requests
from orch_manager.dispatcher.session import AgentSession
from orch_manager.dispatcher.topics import Topic
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import DIVERGED
from orch_manager.store.changes import Event
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_manager.store.watch import EVENTS_PER_ITERATION, Resync, Watch
from orch_model.ingress.routes_and_ports import pending_ports
from orch_model.templates.placeholders import NodeFacts
from orch_proto.dispatcher_pb2 import ManagerMessage
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    Cluster,
    Config,
    HostCertificate,
    Login,
    Network,
    Node,
    Secret,
    Service,
    Stack,
    Task,
    VolumeCopy,
)
from orch_proto.types_pb2 import EndpointMode
from orch_rpc.rate_limit import RateLimit
from orch_support.cancellation import TaskGroup

#: How many assignment sets with tasks are built in one iteration of the event loop.
_SETS_PER_ITERATION: Final = 8
_WATCHED: Final = (Task, Service, Network, Node, Secret, Config, Cluster, HostCertificate, Login, VolumeCopy, Stack)


class Distributor:
    """Watches the store, and keeps the assignments of the attached nodes up to date.

    It also coordinates connection draining: it tells a node when no other node sends traffic to a stopping task any
    more.

    Args:
        store: the cluster state.
        clock: the time source.
        sessions: the attached sessions, by node ID.
        tolerate: called as `tolerate(item, function, *args)`. It returns the function's result, or None if the function
            fails, so that one bad object does not stop the dispatcher.
    """

    def __init__(
        self, store: Store, clock: Clock, sessions: dict[str, AgentSession], tolerate: Callable[..., Any]
    ) -> None:
        self.store = store
        self._clock = clock
        self.sessions = sessions
        self.feed = Feed(store, tolerate)
        self.drains = DrainTracker(clock.monotonic_s)
        self.broadcaster = Broadcaster(sessions)
        self._building = IterationLimit(_SETS_PER_ITERATION)
        self._watch: Watch | None = None
        #: The IDs of the nodes whose assignments are changed by the current batch of store events.
        self._concerned: set[str] = set()
        #: The tasks whose drain starts with the next broadcast.
        self._to_drain: list[Task] = []
        #: Limits how often one node's unhealthy tasks may shorten the pause between broadcasts.
        self._urgency = RateLimit(per_second=0.1, burst=5)

    async def run(self) -> None:
        """Watches the store and sends the changes to the agents, until cancelled at the end of the leader's term."""
        self.drains.mark_unsynced([node.id for node in self.store.all(Node) if node.status.state != NODE_STATE_DOWN])
        self.resync()
        try:
            with self.store.watch(*_WATCHED) as watch:
                self._watch = watch
                async with TaskGroup() as group:
                    group.create_task(self._follow(watch), name="dispatcher-changes")
                    group.create_task(self.broadcaster.run(self._prepare_broadcast), name="dispatcher-broadcasts")
        finally:
            self.feed = Feed(self.store, self.feed.tolerate)
            self.drains = DrainTracker(self._clock.monotonic_s)
            self._watch = None
            self._to_drain = []

    def session_started(self, session: AgentSession) -> None:
        """Queues a new agent session to receive its first, complete assignment set."""
        session.assignments.mark_everything()
        self.drains.session_started(session.node_id)
        self.broadcaster.enqueue([session])

    def session_closed(self, session: AgentSession) -> None:
        """Frees a closed session's place in the broadcast, and stops waiting for its node if the node is also down.

        The session must already have been removed from `sessions`.
        """
        self.broadcaster.finished(session)
        self._forget_if_gone(session.node_id)

    # ---- changes -------------------------------------------------------------------------------------

    async def _follow(self, watch: Watch) -> None:
        async for event in watch:
            self._observe_all([event, *watch.drain(EVENTS_PER_ITERATION)])
            if watch.queued:
                await asyncio.sleep(0)

    def _observe_all(self, events: Iterable[Event | Resync]) -> None:
        for event in events:
            if isinstance(event, Resync):
                self.resync()
            else:
                self.feed.tolerate(event.new or event.old, self._observe, event)
        concerned, self._concerned = self._concerned, set()
        # If many nodes are affected, more changes are likely to follow. Batch them into the broadcast, which these
        # nodes would get anyway.
        if len(concerned) > WAVE_SESSIONS:
            self.broadcaster.request(concerned, orders=len(concerned))
            return
        self.broadcaster.request()
        for node_id in concerned:
            self._wake(node_id)

    def resync(self) -> None:
        """Schedules a recomputation of every node's assignments, after lost store events or a reconcile error.

        Tasks that began to stop in the meantime are not reported as drained, so they wait for their full stop delay.
        """
        self.feed.everything_changed()
        self.broadcaster.request(self.sessions)
        for session in self.sessions.values():
            session.assignments.mark_everything()
        for node_id in {*self.drains.unconfirmed_nodes, *self.feed.audiences.of([EVERYONE])}:
            self._forget_if_gone(node_id)

    def _observe(self, event: Event) -> None:
        old, new = event.old, event.new
        if event.kind is Task:
            self._task_changed(old if isinstance(old, Task) else None, new if isinstance(new, Task) else None)
        elif event.kind is Service:
            self.feed.service_changed(event.object_id)
            was_in_use = isinstance(old, Service) and not old.pending_delete
            if was_in_use and isinstance(new, Service) and new.pending_delete:
                # The service's other tasks are handled when they, too, are marked for removal.
                for task in self.store.find(Task, service_id=new.id, desired_state=task_states.REMOVE):
                    self._end_drain_if_removed(task)
        elif event.kind is Cluster:
            self.feed.cluster_changed()
        elif event.kind is Stack:
            self._stack_changed(old, new)
        elif event.kind is VolumeCopy:
            self._copy_changed(new)
        elif event.kind is Node:
            if _as_peer(old) != _as_peer(new):
                self.feed.node_changed(event.object_id)
            self._forget_if_gone(event.object_id)
            if (own := self.sessions.get(event.object_id)) is not None:
                own.assignments.node_changed()
                self._concerned.add(event.object_id)
        else:
            self._assigned_object_changed(event)

    def _assigned_object_changed(self, event: Event) -> None:
        """Sends a changed network, secret, config, certificate or login to the nodes that need it."""
        item = event.new or event.old
        if isinstance(item, Network):
            self.feed.network_changed(item)
        key = (event.kind, event.object_id)
        node_ids = self.feed.audiences.of([key])  # type: ignore[list-item]  # a message class is hashable
        for session in filter(None, map(self.sessions.get, node_ids)):
            session.assignments.object_changed(key)
        self._concerned |= node_ids

    def _stack_changed(self, old: StoreObject | None, new: StoreObject | None) -> None:
        """Sends a stack's tasks again when it gets its first stored variable, so that their nodes hide the values."""
        if isinstance(old, Stack) and isinstance(new, Stack) and old.has_stored_variables != new.has_stored_variables:
            for task in self.store.find(Task, stack_id=new.id):
                if (session := self.sessions.get(task.node_id)) is not None:
                    session.assignments.task_changed(task.id)
                    self._concerned.add(task.node_id)

    def _copy_changed(self, copy: StoreObject | None) -> None:
        """Republishes the endpoints of a node's tasks when one of its volumes has failed over to another node."""
        if isinstance(copy, VolumeCopy) and copy.state == DIVERGED:
            self.feed.node_changed(copy.node_id)

    def _task_changed(self, old: Task | None, new: Task | None) -> None:
        if (task := new or old) is None:
            return
        if (session := self.sessions.get(task.node_id)) is not None and concerns_agent(old, new):
            session.assignments.task_changed(task.id)
            self._concerned.add(task.node_id)
            if task.restart_count and task.status.state == task_states.ASSIGNED:
                self._wake(task.node_id)  # the task replaces a failed task, so it does not wait for a broadcast
        if changes_endpoints(old, new):
            self.feed.task_changed(task)
        had_traffic = old is not None and gets_traffic(old)
        if had_traffic and (new is None or not gets_traffic(new)):
            self.broadcaster.end_delay()
        if _is_draining(new) and not _is_draining(old):
            self._start_drain(task, had_traffic=had_traffic)
        elif new is not None and old is not None and old.desired_state < new.desired_state == task_states.REMOVE:
            self._end_drain_if_removed(new)

    # ---- sending -------------------------------------------------------------------------------------

    def _wake(self, node_id: str) -> None:
        """Wakes a node's session to send its assignments now, without waiting for a broadcast.

        A session that is still queued for its first assignment set keeps its place in the queue.
        """
        if (session := self.sessions.get(node_id)) is not None:
            if session.assignments.number:
                session.mark_assignments()
            session.wake.set()

    async def _catch_up(self) -> None:
        """Processes all queued store events, and publishes them in the feed until it reflects every commit."""
        while True:
            if self._watch is not None and self._watch.queued:
                self._observe_all(self._watch.drain(EVENTS_PER_ITERATION))
            await self.feed.catch_up()
            if self._watch is None or not self._watch.queued:
                self.feed.published_index = self.store.index
                return
            await asyncio.sleep(0)

    async def _prepare_broadcast(self) -> set[str]:
        """Publishes the pending changes and starts draining the tasks that wait for it.

        Returns the IDs of the nodes that the broadcast must reach: those with changes to receive, or a removal to
        confirm.
        """
        await self._catch_up()
        feed = self.feed
        node_ids = feed.audiences.of(feed.news) | feed.moved_from
        feed.news.clear()
        self.drains.mark_unsynced(
            [each for each in feed.moved_from if task_states.node_is_up(self.store.get(Node, each))]
        )
        feed.moved_from = set()
        rounds: dict[Topic | None, list[str]] = {}
        while self._to_drain:
            task = self._to_drain.pop()
            rounds.setdefault(feed.topic_of(task.service_id), []).append(task.id)
        for topic, task_ids in rounds.items():
            balancers = self.drains.start(task_ids, feed.audiences.of(topic.audience if topic else ()))
            node_ids |= balancers
            if not balancers:
                self._release(task_ids)
        return node_ids

    async def take_assignments(self, session: AgentSession) -> list[ManagerMessage]:
        """Builds a session's next assignment set and returns its messages, or an empty list if there is no news."""
        assignments = session.assignments
        if assignments.has_tasks:
            async with self._building:
                if assignments.needs_publication:
                    await self._catch_up()
        session.assignments_dirty = False
        if session.end_reason is not None:
            return []
        return assignments.take(confirm=self.drains.mark_sent(session.node_id, assignments.number + 1))

    # ---- connection draining -------------------------------------------------------------------------

    def _start_drain(self, task: Task, *, had_traffic: bool) -> None:
        """Starts connection draining for a stopping or unhealthy task.

        The task's node is told once no other node sends traffic to the task. It is told immediately if the task had no
        traffic, or if its service is being removed.
        """
        self.drains.cancel(task.id)
        service = self.store.get(Service, task.service_id)
        if service is None or _is_removed(service):
            self._note_drained(task, at_once=True)
        elif not had_traffic:
            self._note_drained(task)
        # Clients of a DNS round-robin service cache task addresses, so the full stop delay applies if it may have any
        # clients.
        elif service.spec.endpoint.mode != EndpointMode.ENDPOINT_MODE_DNSRR or not self.feed.topic_of(service.id):
            self._to_drain.append(task)
            self.broadcaster.request(is_urgent=not task_states.should_run(task) or self._may_hurry(task.node_id))

    def _end_drain_if_removed(self, task: Task) -> None:
        if _is_draining(task) and (service := self.store.get(Service, task.service_id)) and _is_removed(service):
            self._note_drained(task, at_once=True)

    def _may_hurry(self, node_id: str) -> bool:
        now_s = self._clock.monotonic_s()
        if self._urgency.delay_s(node_id, now_s):
            return False
        self._urgency.charge(node_id, now_s)
        return True

    def confirmed(self, session: AgentSession, set_id: str) -> None:
        """Records that a node has applied an assignment set to its network, and lets drained tasks stop."""
        if self.sessions.get(session.node_id) is session:
            self._release(self.drains.confirmed(session.node_id, session.assignments.number_of(set_id)))

    def _release(self, task_ids: Iterable[str]) -> None:
        for task in filter(None, (self.store.get(Task, task_id) for task_id in task_ids)):
            if _is_draining(task) and (session := self.sessions.get(task.node_id)) is not None:
                session.note_drained(task.id, at_once=False)
                session.wake.set()

    def _note_drained(self, task: Task, *, at_once: bool = False) -> None:
        if (session := self.sessions.get(task.node_id)) is not None:
            session.note_drained(task.id, at_once=at_once)
            self._concerned.add(task.node_id)

    def _forget_if_gone(self, node_id: str) -> None:
        """Drops a node's subscriptions and stops awaiting its drain confirmations, if it is detached and down."""
        if node_id not in self.sessions and not task_states.node_is_up(self.store.get(Node, node_id)):
            self.feed.audiences.forget(node_id)
            self._release(self.drains.node_gone(node_id))


def _is_removed(service: Service) -> bool:
    """Returns whether a service is being removed and its tasks may stop without draining connections.

    Draining is still needed if the service has just had routes, or has published ports that pass to another service.
    """
    return service.pending_delete and not takes_requests(service) and not pending_ports(service)


def _is_draining(task: Task | None) -> bool:
    """Returns whether a task is running but should no longer receive traffic, because it is stopping or unhealthy."""
    return task is not None and task.status.state == task_states.RUNNING and not gets_traffic(task)


def _as_peer(node: StoreObject | None) -> object:
    """Returns the properties of a node that other nodes receive, directly or in the endpoints of its tasks.

    Callers compare two results to see whether a change to the node must be published.
    """
    if not isinstance(node, Node):
        return None
    description = node.description
    data_path = description.data_path_address, description.data_path_key
    return task_states.node_is_up(node), data_path, addresses_of(node), NodeFacts.of(node)
