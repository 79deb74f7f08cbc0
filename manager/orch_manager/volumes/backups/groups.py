"""Finds the volumes that are saved at one moment, and the node that has them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache

from orch_manager.control_loops.data_safety.copies import dependent_tasks
from orch_manager.state.owners import owner_by_name
from orch_manager.state.pods import member_examples
from orch_manager.state.volumes.backups import policy_of
from orch_manager.state.volumes.copies import (
    CURRENT,
    copies_of,
    is_usable,
    known_state,
    local_volumes,
    node_name,
    usable_copies,
)
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.backups.steps import StepFailed
from orch_model.backups.repositories import repository_of
from orch_model.volumes.copies import confirm_command, unconfirmed_reason
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupPolicy
from orch_proto.objects_pb2 import Volume, VolumeCopy
from orch_rpc.errors import FailedPrecondition


@dataclass(frozen=True, slots=True)
class Group:
    """One team's volumes with a backup that tasks or pods mount together."""

    node_id: str
    team: str
    #: The generation of each volume's copy, in the order of the names.
    generations: dict[str, int]
    policies: list[BackupPolicy]

    @property
    def repositories(self) -> list[str]:
        """The repository of each volume."""
        return [repository_of(volume) for volume in self.generations]

    def is_current(self, reader: StoreReader) -> bool:
        """Returns whether the copies still have the volumes' data, and no move or restore is replacing them."""
        return are_current(reader, self.node_id, self.generations)


def are_current(reader: StoreReader, node_id: str, generations: Mapping[str, int]) -> bool:
    """Returns whether a node's copies are the only usable ones, have these generations, and are not locked."""
    for volume, generation in generations.items():
        copies = [copy for copy in usable_copies(reader, volume) if not copy.HasField("lock")]
        if [(copy.node_id, copy.generation) for copy in copies] != [(node_id, generation)]:
            return False
    return True


def group_of(reader: StoreReader, what: str, volume: str) -> Group:
    """Returns a volume's group.

    Raises:
        FailedPrecondition: the volume has no policy or no data.
        StepFailed: it has several current copies, or only its node's word for one, or the group is too large.
    """
    policy = policy_of(reader, volume)
    copies = [copy for copy in copies_of(reader, volume) if known_state(copy) == CURRENT]
    if not copies:
        raise FailedPrecondition(what, "no node has data in a volume with this name", "see orch volume ls")
    if policy is None:
        advice = 'add `x-orch: {backup: "@daily"}` to the volume in its stack file, and deploy that'
        raise FailedPrecondition(what, "it has no backup schedule", advice)
    if len(copies) > 1:
        nodes = ", ".join(sorted(node_name(reader, copy.node_id) for copy in copies))
        advice = f"keep one, and remove the others: orch volume rm --node NODE {volume}"
        raise StepFailed(what, f"it has separate copies on {nodes}", advice)
    if not is_usable(copies[0]):
        node = node_name(reader, copies[0].node_id)
        advice = f"if that is its data, confirm it: {confirm_command(volume, node)}"
        raise StepFailed(what, unconfirmed_reason(volume, node), advice)

    def candidates(name: str) -> list[VolumeCopy]:
        return [] if policy_of(reader, name) is None else usable_copies(reader, name)

    members = mounted_together(reader, copies[0], candidates)
    if len(members) > defaults.BACKUP_GROUP_VOLUMES:
        why = f"more than {defaults.BACKUP_GROUP_VOLUMES} volumes with a backup are mounted together"
        raise StepFailed(what, why, "keep the data in fewer volumes, and mount their directories with `subpath`")
    policies = [each for copy in members if (each := policy_of(reader, copy.volume)) is not None]
    generations = dict(sorted((copy.volume, copy.generation) for copy in members))
    return Group(copies[0].node_id, owner_by_name(reader, Volume, volume), generations, policies)


def mounted_together(
    reader: StoreReader, first: VolumeCopy, candidates: Callable[[str], list[VolumeCopy]]
) -> list[VolumeCopy]:
    """Returns a copy, and those of its node and team that tasks or pods mount with it.

    `candidates` returns the copies of a volume that may join. It joins only if it has just one.
    """
    team = owner_by_name(reader, Volume, first.volume)

    @cache
    def joining(name: str) -> list[VolumeCopy]:
        copies = candidates(name)
        is_here = [copy.node_id for copy in copies] == [first.node_id]
        return copies if is_here and owner_by_name(reader, Volume, name) == team else []

    # Each search is a pass over all services. Two settle the usual group.
    members = [first]
    for _ in range(2):
        searched = [member.volume for member in members]
        members = _linked(reader, members, searched, joining)
        if len(members) == len(searched):
            return members
    # A chain of services would need one for each link, so the last one covers all that could join.
    searched = [copy.volume for copy in reader.find(VolumeCopy, node_id=first.node_id) if joining(copy.volume)]
    return _linked(reader, members, searched, joining)


def _linked(
    reader: StoreReader, known: list[VolumeCopy], searched: Collection[str], joining: Callable[[str], list[VolumeCopy]]
) -> list[VolumeCopy]:
    """Returns the known members of a group, and those that the tasks of the searched volumes link to them."""
    pods: defaultdict[str, list[set[str]]] = defaultdict(list)
    for task in dependent_tasks(reader, searched, known[0].node_id):
        mounted = {name for each in (task, *member_examples(reader, task)) for name in local_volumes(each)}
        for name in local_volumes(task):
            pods[name].append(mounted)
    members = list(known)
    seen = {member.volume for member in members}
    for member in members:  # the list grows, because other tasks may mount a member
        for mounted in pods[member.volume]:
            members.extend(copy for name in sorted(mounted - seen) for copy in joining(name))
            seen |= mounted
            mounted.clear()  # its other volumes need not go through it again
    return members
