"""Finds the volumes that each replica needs, and whether the replica can run on the nodes that have them.

The survey applies the scheduler's own rules. A replica counts even if it has no task now, because an idle service may
wake up, a scheduled job may come due, and an autoscaler may add replicas.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import islice

from orch_manager.scheduling.filters import Requirements
from orch_manager.scheduling.nodes import NodeSet, host_ports
from orch_manager.scheduling.volume_affinity import Affinities, Affinity, broken_rule
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.anonymous import with_replica_volumes
from orch_manager.state.volumes.copies import (
    CURRENT,
    copies_of,
    has_data_on_nodes,
    local_volumes,
    node_name,
    volume_sources,
)
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_global, is_job, is_scheduled, is_standalone, most_tasks
from orch_model.services.releases import serving_specs
from orch_model.services.revisions import without_new_revision
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy


@dataclass(frozen=True, slots=True)
class Obstacle:
    """The reason why a replica cannot run on the node that has one of its volumes."""

    volume: str
    #: The explanation for the user, such as "volume shop_data is on node-1 (constraint node.hostname==node-2 not met)".
    why: str
    #: The command that brings the data to a node that is eligible for the replica. Empty if there is no such node.
    move: str = ""


@dataclass(frozen=True, slots=True)
class Replica:
    """The survey's result for one replica of a service: where its volumes are, and what keeps it from running there."""

    #: An example of the replica's next task, without an ID.
    task: Task
    affinity: Affinity
    obstacle: Obstacle | None
    #: The volumes of which this replica may get a new, empty copy instead of sharing the data of the service's other
    #: replicas.
    separate: tuple[str, ...]


def follows_data(service: Service) -> bool:
    """Returns whether a service's tasks are scheduled onto the nodes that have their local volumes."""
    if service.pending_delete or is_global(service) or service.spec.task.placement.ignore_volume_location:
        return False
    return has_data_on_nodes(service)


def serving_revisions(service: Service) -> list[Service]:
    """Returns one `Service` for each revision of a service that can get tasks.

    The first is the service itself. During a rollout, the second is the service as its stable revision defines it.
    """
    return [service, without_new_revision(service)] if len(serving_specs(service)) > 1 else [service]


def needs_its_data(service: Service) -> bool:
    """Returns whether a service's tasks are tied to the nodes with their volumes, in any revision that can get tasks.

    The stable revision counts too, because a new revision that needs no volumes may still fail.
    """
    if not service.has_anonymous_volumes and not any(spec.task.container.mounts for spec in serving_specs(service)):
        return False
    return any(map(follows_data, serving_revisions(service)))


def may_run(reader: StoreReader, service: Service, slot: int) -> bool:
    """Returns whether a service's slot has a task, or can get a task without a change to the service's spec."""
    runs_once = (is_job(service) and not is_scheduled(service)) or service.has_completed or is_standalone(service)
    if not runs_once and slot <= most_slots(reader, service):
        return True
    live = filter(task_states.should_run, reader.find(Task, slot=(service.id, slot)))
    return not all(map(task_states.is_completed_job, live))


def most_slots(reader: StoreReader, service: Service) -> int:
    """Returns the highest slot number that a service can use without a change to its spec.

    For a sidecar, the spec of its pod's main service decides.
    """
    main = pod_services(reader, service)[0]
    return main.spec.mode.replicated_job.total_completions or most_tasks(main.spec)


def _most_per_node(service: Service) -> int:
    """Returns the maximum number of a service's replicas that can run on one node, or 0 if there is no limit."""
    return 1 if any(host_ports(service.spec.endpoint.ports)) else service.spec.task.placement.max_replicas_per_node


def _example(service: Service, slot: int) -> Task:
    return task_states.new_task(service, slot, task_id="", now_ms=0)


def _numbers_in(volumes: frozenset[str]) -> set[int]:
    return {int(number) for volume in volumes for number in re.findall(r"\d+", volume)}


class Survey:
    """Works out where the volumes of each replica are, and whether the replica can run there.

    The survey reads one cluster state, which may be the state that a pending write would produce. It caches its
    results, so that state must not change while the survey is in use.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        #: The IDs of the nodes with a current copy of each volume that has been looked up, by volume name.
        self._nodes_with_data: dict[str, set[str]] = {}
        self._suitable: dict[tuple[Requirements, ...], list[Node]] = {}
        self._numbers_in = cache(_numbers_in)

    def replicas(self, service: Service, volumes: Collection[str] = ()) -> Iterator[Replica]:
        """Yields each replica of a service, with the nodes that have its volumes and anything that keeps it from them.

        Yields nothing for a service whose tasks are not tied to volumes. A service that is scaled to 0 still yields its
        first replica.

        Args:
            service: the service, which may differ from the stored version.
            volumes: if given, replicas that mount none of these volumes may be left out.
        """
        if follows_data(service):
            yield from self._replicas(service, self._slots(service, volumes))

    def unsettled(self, service: Service, first_slot: int = 1) -> Iterator[Replica]:
        """Yields the replicas from `first_slot` on that may be cut off from their volumes, or may get a separate copy.

        This is a faster form of `replicas`, which skips most replicas that have neither problem.
        """
        slots = self._slots(service, ())[first_slot - 1 :] if follows_data(service) else []
        if len(slots) > 1:
            others = set(slots).difference(self._settled(service, set(slots)))
            slots = sorted(others.difference(self._starting_alone(service, others)))
        return self._replicas(service, slots)

    def _settled(self, service: Service, slots: set[int]) -> Iterator[int]:
        """Yields the slots that already have all their volumes on one node where they may run (the usual case)."""
        name = service.spec.annotations.name
        owned: defaultdict[str, defaultdict[int, set[str]]] = defaultdict(lambda: defaultdict(set))
        for copy in self._reader.find(VolumeCopy, service_name=name):
            for entry in copy.replicas:
                if entry.service_name == name and copy.state == CURRENT:
                    for slot in slots.intersection(entry.slots):
                        owned[copy.node_id][slot].add(copy.volume)
        rules = self._rules(service)
        task = _example(service, 1)
        sources = volume_sources(task.spec)
        for node_id, by_slot in owned.items():
            if node_id in self._nodes.infos and not self._broken_rule(rules, node_id):
                for slot, volumes in by_slot.items():
                    task.slot = slot
                    if volumes.issuperset(sources) or volumes.issuperset(local_volumes(task)):
                        yield slot

    def _starting_alone(self, service: Service, slots: set[int]) -> Iterator[int]:
        """Yields the slots whose volumes all have per-slot names and do not exist yet, so they need no data."""
        task = _example(service, 2)
        if service.has_anonymous_volumes or set(local_volumes(task)).intersection(local_volumes(_example(service, 1))):
            return
        for slot in slots:
            task.slot = slot
            if not any(copies_of(self._reader, volume) for volume in local_volumes(task)):
                yield slot

    def _replicas(self, service: Service, slots: Sequence[int]) -> Iterator[Replica]:
        if not slots:
            return
        rules = self._rules(service)
        first = _example(service, 1)
        of_first = set(local_volumes(first))
        spreads = slots[-1] > 1 and self._spreads(pod_services(self._reader, service)[0], rules)
        may_split = {name for name in of_first if spreads and not self._nodes.volumes.has_one_copy(name, first)}
        by_volumes: dict[tuple[str, ...], Affinities] = {}
        obstacles: dict[Affinity, Obstacle | None] = {}
        for slot in slots:
            task = with_replica_volumes(self._reader, _example(service, slot))
            names = tuple(local_volumes(task))
            if names not in by_volumes:
                self._load(names)
                by_volumes[names] = Affinities(task, self._nodes)
            affinity = by_volumes[names].for_task(task)
            if affinity not in obstacles:
                obstacles[affinity] = self._obstacle(affinity, rules)
            common = sorted(may_split.intersection(names)) if slot > 1 else []
            separate = tuple(name for name in common if self._starts_copy(service, task, name, affinity))
            yield Replica(task, affinity, obstacles[affinity], separate)

    def _rules(self, service: Service) -> tuple[Requirements, ...]:
        pod = pod_services(self._reader, service)
        return tuple(Requirements.from_task(_example(member, 1)) for member in pod if not member.pending_delete)

    @cached_property
    def _nodes(self) -> NodeSet:
        nodes = NodeSet()
        nodes.volumes.read_policies_from(self._reader)
        for node in self._reader.all(Node):
            nodes.put_node(node)
        return nodes

    def _load(self, volumes: Collection[str]) -> None:
        for volume in volumes:
            if volume not in self._nodes_with_data:
                copies = copies_of(self._reader, volume)
                self._nodes_with_data[volume] = {copy.node_id for copy in copies if copy.state == CURRENT}
                for copy in copies:
                    self._nodes.volumes.put_copy(copy)

    def _slots(self, service: Service, volumes: Collection[str]) -> list[int]:
        sources = volume_sources(service.spec.task)
        is_named = not volumes or any(source in volumes for source in sources)
        if not is_named and not any("{{" in source for source in sources):
            return []
        slots = range(1, max(1, most_slots(self._reader, service)) + 1)
        if is_named:
            return list(slots)
        # A per-slot volume name contains the slot's number, so only the numbers in the names are tried, instead of
        # thousands of slots.
        numbers = self._numbers_in(frozenset(volumes))
        return sorted(number for number in {1, *numbers} if number in slots)

    def _suitable_nodes(self, rules: tuple[Requirements, ...]) -> list[Node]:
        """Returns the nodes that meet the placement rules of all members of a pod.

        Nodes that accept tasks now come first.
        """
        if rules not in self._suitable:
            nodes = [info.node for key, info in self._nodes.infos.items() if not self._broken_rule(rules, key)]
            nodes.sort(key=lambda node: (task_states.unschedulable_reason(node), node.description.hostname))
            self._suitable[rules] = nodes
        return self._suitable[rules]

    def _broken_rule(self, rules: tuple[Requirements, ...], node_id: str) -> str:
        return next(filter(None, (broken_rule(each, self._nodes.infos[node_id]) for each in rules)), "")

    def _spreads(self, main: Service, rules: tuple[Requirements, ...]) -> bool:
        """Returns whether the replicas of a service may end up on more than one node.

        Replicas that an autoscaler adds later, or that wait because of a per-node limit, may also use nodes that have
        not joined yet.
        """
        if is_job(main):
            return False
        may_start_later = main.spec.HasField("autoscale") or _most_per_node(main) > 0
        may_use_new_nodes = may_start_later and not any(each.constraints for each in rules)
        suitable = (key for key in self._nodes.infos if not self._broken_rule(rules, key))
        return may_use_new_nodes or len(list(islice(suitable, 2))) > 1

    def _starts_copy(self, service: Service, task: Task, volume: str, affinity: Affinity) -> bool:
        if self._nodes.volumes.own_node(volume, task):
            return False
        if affinity.lost:
            return True  # The replica gets its separate copy once the lost data has been restored or given up.
        data_nodes = dict(affinity.needs).get(volume)
        if data_nodes is None:
            # If another volume already ties the replicas to a node, they share this volume too.
            return not affinity.needs
        return 0 < _most_per_node(service) * len(self._nodes_with_data[volume]) < task.slot

    def _obstacle(self, affinity: Affinity, rules: tuple[Requirements, ...]) -> Obstacle | None:
        if affinity.lost:
            return Obstacle(affinity.needs[0][0], affinity.lost)
        for volume, data_nodes in affinity.needs:
            if all(self._broken_rule(rules, node_id) for node_id in data_nodes):
                source = min(data_nodes)
                return self._away(volume, source, self._broken_rule(rules, source), self._suitable_nodes(rules))
        if not affinity.needs or affinity.node_ids:
            return None
        first, data_nodes = affinity.needs[0]
        target = self._nodes.infos[min(data_nodes)].node
        volume, data_nodes = next(need for need in affinity.needs if target.id not in need[1])
        return self._away(volume, min(data_nodes), f"apart from volume {first}", [target])

    def _away(self, volume: str, source_id: str, reason: str, targets: list[Node]) -> Obstacle:
        source = node_name(self._reader, source_id)
        why = f"volume {volume} is on {source} ({reason})"
        if not targets:
            return Obstacle(volume, why)
        taken = self._nodes_with_data[volume]
        target = next((node for node in targets if node.id not in taken), targets[0])
        option = f"--from {source} " if len(taken) > 1 else ""
        return Obstacle(volume, why, f"orch volume move {option}{volume} {node_name(self._reader, target.id)}")
