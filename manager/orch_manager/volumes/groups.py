"""Finds the volumes that belong together, and are therefore backed up, replicated, moved and restored as one.

A *group* is the named local volumes that one service or pod writes. Two services that write the same volume have one
group. Groups are read from the services' specs, so they do not depend on which tasks happen to run. Standalone
containers, jobs and read-only mounts never join groups: otherwise, a container that compares the volumes of two stacks
would make the restore of one stack rewind the other.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from orch_manager.state import queries, task_states
from orch_manager.state.owners import owner_by_name
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.copies import usable_copies, volume_sources
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_global, is_job, is_standalone
from orch_model.services.releases import serving_specs
from orch_model.templates.placeholders import NodeFacts, expand
from orch_proto.objects_pb2 import Service, Volume, VolumeCopy, VolumeStandby
from orch_proto.specs_pb2 import ServiceSpec, VolumeSpec


@dataclass(frozen=True, slots=True)
class VolumeGroup:
    """One node's copies of the volumes of a group, as they were when the group was read."""

    team: str
    #: Sorted by volume name.
    copies: tuple[VolumeCopy, ...]
    #: The policies of each volume, in the same order.
    policies: tuple[VolumeSpec, ...]

    @classmethod
    def from_copies(cls, reader: StoreReader, copies: Iterable[VolumeCopy]) -> VolumeGroup:
        """Returns the given copies, which are all on one node, as a group."""
        ordered = tuple(sorted(copies, key=lambda copy: copy.volume))
        team = owner_by_name(reader, Volume, ordered[0].volume)
        return cls(team, ordered, tuple(policies_of(reader, copy.volume) for copy in ordered))

    @property
    def node_id(self) -> str:
        """The node that has the copies. If they are lost, that node has been removed."""
        return self.copies[0].node_id

    @property
    def volumes(self) -> tuple[str, ...]:
        """The names of the volumes, sorted."""
        return tuple(copy.volume for copy in self.copies)

    @property
    def standby(self) -> VolumeStandby:
        """The standby snapshot that contains all of the volumes.

        It is empty if there is none, as just after a deploy has added a volume to the group.
        """
        snapshots = {(copy.standby.node_id, copy.standby.snapshot_id) for copy in self.copies}
        return self.copies[0].standby if len(snapshots) == 1 else VolumeStandby()

    @property
    def standby_period_ms(self) -> int:
        """The shortest `standby` period among the volumes, or 0 if none has a standby."""
        return min((each.standby_ms for each in self.policies if each.standby_ms), default=0)

    def is_current(self, reader: StoreReader) -> bool:
        """Returns whether the copies still have the volumes' data, and no move or restore is replacing them."""
        for copy in self.copies:
            unlocked = [each for each in usable_copies(reader, copy.volume) if not each.HasField("lock")]
            if [(each.node_id, each.generation) for each in unlocked] != [(copy.node_id, copy.generation)]:
                return False
        return True


def volume_group(reader: StoreReader, first: VolumeCopy, may_join: Callable[[VolumeCopy], bool]) -> VolumeGroup:
    """Returns the group of a volume copy: the copies on the same node, of the same team, that are written with it.

    `may_join` selects the copies that matter to the caller, such as those with a backup policy.
    """
    team = owner_by_name(reader, Volume, first.volume)
    on_node = {copy.volume: copy for copy in reader.find(VolumeCopy, node_id=first.node_id)}

    def is_member(name: str) -> bool:
        return name in on_node and owner_by_name(reader, Volume, name) == team and may_join(on_node[name])

    others = written_with(reader, first.volume, is_member)[1:]
    return VolumeGroup.from_copies(reader, [first, *(on_node[name] for name in others)])


def written_with(reader: StoreReader, volume: str, may_join: Callable[[str], bool]) -> list[str]:
    """Returns the names in a volume's group, wherever their data is, beginning with the volume itself.

    The list is empty if no service writes the volume. A name that `may_join` rejects is left out, and does not link
    the services that write it.
    """
    sets_by_volume: defaultdict[str, list[set[str]]] = defaultdict(list)
    for written in _written_sets(reader):
        for name in written:
            sets_by_volume[name].append(written)
    members = [volume] if volume in sets_by_volume else []
    seen = {volume}
    for member in members:  # The list grows during the loop, because other services may write a member too.
        for written in sets_by_volume[member]:
            members.extend(filter(may_join, sorted(written - seen)))
            seen |= written
    return members


def _written_sets(reader: StoreReader) -> Iterator[set[str]]:
    """Yields the volumes that each replica of each service or pod writes.

    During a rollout, both the new and the stable revision count, because either may end up with the data.
    """
    seen: set[str] = set()
    for service in queries.services(reader):
        if service.id in seen or not any(spec.task.container.mounts for spec in serving_specs(service)):
            continue
        pod = pod_services(reader, service)
        seen.update(member.id for member in pod)
        if is_job(pod[0]) or is_standalone(pod[0]) or is_global(pod[0]):  # A global service's volumes stay on its node.
            continue
        members = [member for member in pod if not member.pending_delete and not is_job(member)]
        latest = [(member, _written_sources(member.spec)) for member in members]
        stable = [(member, _written_sources(serving_specs(member)[-1])) for member in members]
        yield from _per_replica(reader, latest)
        if stable != latest:
            yield from _per_replica(reader, stable)


def _written_sources(spec: ServiceSpec) -> set[str]:
    writable = {mount.source for mount in spec.task.container.mounts if not mount.read_only}
    return writable.intersection(volume_sources(spec.task))


def _per_replica(reader: StoreReader, members: Sequence[tuple[Service, set[str]]]) -> Iterable[set[str]]:
    """Expands the placeholders in the volume names of a pod's members, for each slot that has ever had a copy."""
    if not any("{{" in source for _, sources in members for source in sources):
        return [{source for _, sources in members for source in sources}]
    slots = {1}
    for member, _ in members:
        name = member.spec.annotations.name
        for copy in reader.find(VolumeCopy, service_name=name):
            slots.update(slot for entry in copy.replicas if entry.service_name == name for slot in entry.slots)
    by_slot: defaultdict[int, set[str]] = defaultdict(set)
    for member, sources in members:
        task = task_states.new_task(member, 1, task_id="", now_ms=0)
        for slot in slots:
            task.slot = slot
            by_slot[slot].update(expand(source, task, NodeFacts("", "")) for source in sources)
    return by_slot.values()
