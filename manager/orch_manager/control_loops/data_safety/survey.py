"""Finds the data that each replica needs, and whether it can run there. The scheduler's own rules decide.

A replica counts even if it has no task now: an idle service wakes, a schedule comes due, and an autoscaler adds more.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cached_property

from orch_manager.control_loops.scheduler.filters import Requirements
from orch_manager.control_loops.scheduler.nodes import NodeSet, host_ports
from orch_manager.control_loops.scheduler.volume_affinity import Affinities, Affinity, broken_rule
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volume_copies import copies_of, local_volumes, node_name, stays_with_volumes, volume_sources
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_global, is_job, is_scheduled, is_standalone, most_tasks
from orch_model.services.releases import serving_specs
from orch_model.services.revisions import without_candidate
from orch_proto.objects_pb2 import Node, Service, Task


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a replica cannot run where one of its volumes is."""

    volume: str
    #: Such as "volume shop_data is on node-1 (constraint node.hostname==node-2 not met)".
    why: str
    #: The command that brings the data to a node that suits the replica. Empty if there is no such node.
    move: str = ""


@dataclass(frozen=True, slots=True)
class Replica:
    """A slot of a service, and its data."""

    #: An example of its next task, without an ID.
    task: Task
    affinity: Affinity
    obstacle: Obstacle | None
    #: The volumes of which it may get a new, empty copy, while other replicas of its service have theirs.
    separate: tuple[str, ...]


def follows_data(service: Service) -> bool:
    """Returns whether a service's tasks go where their volumes are."""
    return not service.pending_delete and not is_global(service) and stays_with_volumes(service.spec.task)


def serving_revisions(service: Service) -> list[Service]:
    """Returns a service and, while its stable revision can still get tasks, the service as that revision has it."""
    return [service, without_candidate(service)] if len(serving_specs(service)) > 1 else [service]


def needs_its_data(service: Service) -> bool:
    """Returns whether any revision that can get tasks `follows_data`. A candidate that does not may still fail."""
    return any(map(follows_data, serving_revisions(service)))


def may_run(reader: StoreReader, service: Service, slot: int) -> bool:
    """Returns whether a slot has a task, or can get one without a change to its service's spec."""
    runs_once = (is_job(service) and not is_scheduled(service)) or service.has_completed or is_standalone(service)
    if not runs_once and slot <= _most_slots(reader, service):
        return True
    live = filter(task_states.should_run, reader.find(Task, slot=(service.id, slot)))
    return not all(map(task_states.is_completed_job, live))


def _most_slots(reader: StoreReader, service: Service) -> int:
    owner = pod_services(reader, service)[0]
    return owner.spec.mode.replicated_job.total_completions or most_tasks(owner.spec)


def _most_per_node(service: Service) -> int:
    """Returns how many replicas fit on one node, or 0 if there is no limit."""
    return 1 if any(host_ports(service.spec.endpoint.ports)) else service.spec.task.placement.max_replicas_per_node


def _example(service: Service, slot: int) -> Task:
    return task_states.new_task(service, slot, task_id="", now_ms=0)


class Survey:
    """The replicas and their data in one state, such as the one that a write would leave. It must not change."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._loaded: set[str] = set()
        self._suitable: dict[tuple[Requirements, ...], list[Node]] = {}

    def replicas(self, service: Service, volumes: Collection[str] = ()) -> Iterator[Replica]:
        """Yields the replicas of a service that follows its data. One that is scaled to 0 still has its first.

        Args:
            service: it need not be the stored one.
            volumes: if given, replicas that mount none of these may be left out.
        """
        slots = self._slots(service, volumes) if follows_data(service) else []
        if not slots:
            return
        pod = pod_services(self._reader, service)
        rules = tuple(Requirements.from_task(_example(member, 1)) for member in pod if not member.pending_delete)
        of_first = set(local_volumes(_example(service, 1)))
        by_volumes: dict[tuple[str, ...], Affinities] = {}
        for slot in slots:
            task = _example(service, slot)
            names = tuple(local_volumes(task))
            if names not in by_volumes:
                self._load(names)
                by_volumes[names] = Affinities(task, self._nodes)
            affinity = by_volumes[names].for_task(task)
            common = sorted(of_first.intersection(names)) if slot > 1 and self._spreads(pod[0], rules) else []
            separate = tuple(name for name in common if self._starts_copy(service, task, name, affinity))
            yield Replica(task, affinity, self._obstacle(affinity, rules), separate)

    @cached_property
    def _nodes(self) -> NodeSet:
        nodes = NodeSet()
        nodes.volumes.read_policies_from(self._reader)
        for node in self._reader.all(Node):
            nodes.put_node(node)
        return nodes

    def _load(self, volumes: Collection[str]) -> None:
        for volume in set(volumes) - self._loaded:
            self._loaded.add(volume)
            for copy in copies_of(self._reader, volume):
                self._nodes.volumes.put_copy(copy)

    def _slots(self, service: Service, volumes: Collection[str]) -> list[int]:
        sources = volume_sources(service.spec.task)
        is_named = not volumes or any(source in volumes for source in sources)
        if not is_named and not any("{{" in source for source in sources):
            return []
        slots = range(1, max(1, _most_slots(self._reader, service)) + 1)
        if is_named:
            return list(slots)
        # A name that differs by slot contains the slot's number, so thousands of others need not be tried.
        numbers = {int(number) for volume in volumes for number in re.findall(r"\d+", volume)}
        return sorted(number for number in {1, *numbers} if number in slots)

    def _suitable_nodes(self, rules: tuple[Requirements, ...]) -> list[Node]:
        """Returns the nodes that a pod may use. Those that accept tasks now come first."""
        if rules not in self._suitable:
            nodes = [info.node for key, info in self._nodes.infos.items() if not self._broken_rule(rules, key)]
            nodes.sort(key=lambda node: (task_states.unschedulable_reason(node), node.description.hostname))
            self._suitable[rules] = nodes
        return self._suitable[rules]

    def _broken_rule(self, rules: tuple[Requirements, ...], node_id: str) -> str:
        return next(filter(None, (broken_rule(each, self._nodes.infos[node_id]) for each in rules)), "")

    def _spreads(self, owner: Service, rules: tuple[Requirements, ...]) -> bool:
        """Returns whether replicas may end up on several nodes. Those that come or fit later may use new ones."""
        if is_job(owner):
            return False
        may_start_later = owner.spec.HasField("autoscale") or _most_per_node(owner) > 0
        may_use_new_nodes = may_start_later and not any(each.constraints for each in rules)
        return may_use_new_nodes or len(self._suitable_nodes(rules)) > 1

    def _starts_copy(self, service: Service, task: Task, volume: str, affinity: Affinity) -> bool:
        index = self._nodes.volumes
        if index.has_backup(volume) or index.own_node(volume, task):
            return False
        if affinity.lost:
            return True  # once the data is back, or given up
        holders = dict(affinity.needs).get(volume)
        if holders is None:
            return not affinity.needs  # another volume keeps the replicas together
        return 0 < _most_per_node(service) * len(index.sites(volume)) < task.slot

    def _obstacle(self, affinity: Affinity, rules: tuple[Requirements, ...]) -> Obstacle | None:
        if affinity.lost:
            return Obstacle(affinity.needs[0][0], affinity.lost)
        for volume, holders in affinity.needs:
            if all(self._broken_rule(rules, node_id) for node_id in holders):
                source = min(holders)
                return self._away(volume, source, self._broken_rule(rules, source), self._suitable_nodes(rules))
        if not affinity.needs or affinity.node_ids:
            return None
        first, holders = affinity.needs[0]
        target = self._nodes.infos[min(holders)].node
        volume, holders = next(need for need in affinity.needs if target.id not in need[1])
        return self._away(volume, min(holders), f"apart from volume {first}", [target])

    def _away(self, volume: str, source_id: str, reason: str, targets: list[Node]) -> Obstacle:
        source = node_name(self._reader, source_id)
        why = f"volume {volume} is on {source} ({reason})"
        if not targets:
            return Obstacle(volume, why)
        taken = {site.node_id for site in self._nodes.volumes.sites(volume)}
        target = next((node for node in targets if node.id not in taken), targets[0])
        option = f"--from {source} " if len(taken) > 1 else ""
        return Obstacle(volume, why, f"orch volume move {option}{volume} {node_name(self._reader, target.id)}")
