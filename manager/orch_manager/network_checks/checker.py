"""Runs the leader's network checks in the background, and stores the problems that they find on the nodes."""

import asyncio
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from orch_consensus.errors import TRANSIENT_ERRORS
from orch_manager import background
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.network_checks.findings import problems_of, updated_problems
from orch_manager.network_checks.schedule import CheckSchedule
from orch_manager.store.changes import Event
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.status.blocked_traffic import is_checked, problems_of_joining
from orch_proto import defaults
from orch_proto.control_pb2 import NodeResponse
from orch_proto.dispatcher_pb2 import ManagerMessage, NetworkChecked
from orch_proto.node_pb2 import NodeCall
from orch_proto.objects_pb2 import NODE_STATE_READY, Network, NetworkProblem, Node, Service
from orch_rpc.examination import examine
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup

_log = loggers.get("network_checks")
_CHECKS_AT_ONCE: Final = 8
#: The least time between two looks at the schedule, and so between the starts of two checks.
_PACE_S: Final = 0.1
#: The longest time between two looks, after which a node that has become healthy again is noticed.
_LONGEST_WAIT_S: Final = 30.0
#: The time that a node gets to apply its first assignments, and that the other nodes get to learn of the node.
_AFTER_ATTACH_S: Final = 0.3
#: A firewall is often changed by several commands in a row.
_AFTER_FIREWALL_CHANGE_S: Final = 1.0
#: The time that the nodes get to set up a new port, route or network.
_AFTER_DEPLOY_S: Final = 5.0


class _IncompleteError(Exception):
    """Some nodes have not completed a check, so their peers' failed probes mean nothing."""

    def __init__(self, node_ids: Collection[str]) -> None:
        super().__init__()
        self.node_ids = node_ids


class NetworkChecker:
    """Checks the network of all nodes for as long as this manager leads.

    `CheckSchedule` decides which nodes are checked when. A problem is stored once two checks in a row have found it,
    and is removed by the first check that does not.
    """

    def __init__(self, registry: SessionRegistry) -> None:
        self._registry = registry
        self._store = registry.store
        self._clock = registry.clock
        self._calls = NodeCallClient(registry)
        ready = [node.id for node in self._store.all(Node) if node.status.state == NODE_STATE_READY]
        self._schedule = CheckSchedule(ready, self._clock.monotonic_s(), registry.ids.uniform)
        #: The nodes that have yet to reconnect after the election, which is no reason for an earlier check.
        self._reconnecting = set(ready)
        self._running = 0
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Starts each check when it is due, until cancelled."""
        self._registry.network_listener = self
        try:
            async with TaskGroup() as tasks:
                tasks.create_task(self._follow_store(), name="network-check-triggers")
                await background.repeat("network-checks", partial(self._start_due, tasks), self._wake, pause_s=_PACE_S)
        finally:
            self._registry.network_listener = None

    async def _start_due(self, tasks: TaskGroup) -> float:
        """Starts one check if any is due, and returns the seconds until the next one may be."""
        now_s = self._clock.monotonic_s()
        candidates = self._candidates()
        group = self._schedule.start(candidates, now_s) if self._running < _CHECKS_AT_ONCE else []
        if not group:
            return min(self._schedule.next_s(candidates, now_s) - now_s, _LONGEST_WAIT_S)
        self._running += 1
        tasks.create_task(self._run_check(group), name="network-check")
        return 0

    def _candidates(self) -> dict[str, list[str]]:
        """Returns the IDs of the nodes that can be checked now, each with the nodes that its stored problems name."""
        return {
            node.id: [node_id for problem in node.network_problems for node_id in problem.node_ids]
            for node in self._calls.ready_nodes()
            if is_checked(node)
        }

    # ---- reasons for an early check ------------------------------------------------------------------

    def node_attached(self, node_id: str) -> None:
        """Asks for a check of a node that has joined, restarted or reconnected."""
        if node_id in self._reconnecting:
            self._reconnecting.remove(node_id)
            self._wake.set()
        else:
            self._request([node_id], _AFTER_ATTACH_S)

    def firewall_changed(self, node_id: str) -> None:
        """Asks for a check of a node whose firewall rules have changed."""
        self._request([node_id], _AFTER_FIREWALL_CHANGE_S)

    def _request(self, node_ids: Collection[str], delay_s: float) -> None:
        self._schedule.request(node_ids, self._clock.monotonic_s() + delay_s)
        self._wake.set()

    async def _follow_store(self) -> None:
        with self._store.watch(Service, Network, Node, predicate=_is_relevant) as watch:
            async for first in watch:
                events = [first, *watch.drain()]
                removed = [each.object_id for each in events if isinstance(each, Event) and each.kind is Node]
                for node_id in removed:
                    self._schedule.forget(node_id)
                if len(removed) < len(events):
                    self._request(self._registry.sessions, _AFTER_DEPLOY_S)

    # ---- one check -----------------------------------------------------------------------------------

    async def _run_check(self, group: Sequence[str]) -> None:
        try:
            with CancellationGuard():
                has_problems = await self._check(group)
        except _IncompleteError as error:
            _log.debug("network.check_incomplete", nodes=sorted(error.node_ids))
            self._schedule.abandon(group, error.node_ids, self._clock.monotonic_s())
        except (StoreError, *TRANSIENT_ERRORS) as error:
            _log.warning("network.problems_not_stored", error=error)
            self._schedule.finish(group, self._clock.monotonic_s(), has_problems=True)
        except Exception as error:
            background.report_error("network-checks", error)
            self._schedule.finish(group, self._clock.monotonic_s(), has_problems=False)
        else:
            self._schedule.finish(group, self._clock.monotonic_s(), has_problems=has_problems)
        finally:
            self._running -= 1
            self._wake.set()

    async def _check(self, group: Sequence[str]) -> bool:
        """Checks a group, stores its confirmed problems, and returns whether the last check has found any problem."""
        found = await self._examine(group)
        confirmed = {problem.key for node in self._members(group) for problem in node.network_problems}
        if any(problem.key not in confirmed for problem in found):
            confirmed.update(problem.key for problem in found)
            await asyncio.sleep(defaults.NETWORK_CHECK_CONFIRMATION_MS / 1000)
            found = await self._examine(group)
        problems = [problem for problem in found if problem.key in confirmed]
        await self._save(group, problems)
        for node_id in group:
            session = self._registry.sessions.get(node_id)
            if session is not None and session.awaits_network_check:
                session.awaits_network_check = False
                checked = NetworkChecked(problems=problems_of_joining([node_id], problems))
                session.send(ManagerMessage(network_checked=checked))
        return bool(found)

    def _members(self, group: Sequence[str]) -> list[Node]:
        return [node for node_id in group if (node := self._store.get(Node, node_id))]

    async def _examine(self, group: Sequence[str]) -> list[NetworkProblem]:
        """Runs the steps of one check, and returns the problems that it has found."""
        cluster, networks = cluster_of(self._store), self._store.all(Network)
        examination = await examine(self._call, self._members(group), cluster, networks, is_background=True)
        # A node that has gone away after its own probes may have failed the probes of its peers.
        completed = examination.probed.keys() & examination.clocks.keys()
        if silent := set(group) - completed:
            raise _IncompleteError(silent)
        return problems_of(examination, self._clock.unix_ms())

    async def _call(self, node_ids: Collection[str], call: NodeCall) -> list[NodeResponse]:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            return []  # A manager that stops leading must not wait for nodes. They close an abandoned check themselves.
        return await self._calls.call_all(self._members(list(node_ids)), call)

    async def _save(self, group: Sequence[str], found: Sequence[NetworkProblem]) -> None:
        """Stores the result of a check on the nodes of its group. It writes nothing if their problems are unchanged."""

        def updated(node: Node) -> list[NetworkProblem]:
            return updated_problems(node, found, group, lambda node_id: self._store.get(Node, node_id) is not None)

        changes = {node.id: updated(node) for node in self._members(group) if updated(node) != node.network_problems}
        if not changes:
            return

        def write(transaction: Transaction) -> None:
            for node_id, problems in changes.items():
                if transaction.get(Node, node_id) is not None:
                    node = transaction.edit(Node, node_id)
                    del node.network_problems[:]
                    node.network_problems.extend(problems)
                    transaction.update(node)

        await self._store.update(write, reason="network checked")
        for node_id, problems in changes.items():
            _log.info("network.problems_changed", node=node_id, problems=[each.summary for each in problems])


def _is_relevant(event: Event) -> bool:
    """Returns whether an event removes a node, or changes the traffic that the checks test."""
    if event.kind is Node:
        return event.new is None
    return _tested_traffic(event.old) != _tested_traffic(event.new)


def _tested_traffic(item: StoreObject | None) -> set[object]:
    if isinstance(item, Network) and item.spec.encrypted:
        return {"encryption"}
    if not isinstance(item, Service):
        return set()
    traffic: set[object] = {(port.protocol, port.published_port) for port in item.endpoint.ports}
    if any(each.HasField("route") for each in item.routes_and_ports):
        traffic.add("routes")
    return traffic
