"""Decides which copies of volumes may be deleted with a stack. docs/reference/volumes.md has the rules."""

from collections.abc import Iterator, Sequence

from orch_manager.state.owners import owner_by_name, stack_label
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.anonymous import stack_name_of
from orch_manager.state.volumes.copies import LOST, copies_of, node_name
from orch_manager.state.volumes.stacks import declarations
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import describe_owner
from orch_model.labels import DIRECTORY_VOLUME_PREFIX, NAMESPACE_LABEL
from orch_model.services.releases import restorable_specs
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.copies import copy_state, is_from_before_restore, must_keep, restored_name
from orch_model.volumes.drivers import VOLUME_NAME
from orch_model.volumes.patterns import VolumePatterns, named_mounts
from orch_proto.control_pb2 import NodeResponse, StackVolume
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Operation, Service, Stack, Volume


def stack_volumes(reader: StoreReader, stack: str, listing: Sequence[NodeResponse]) -> list[StackVolume]:
    """Returns the volume copies that belong to a stack, each with the decision whether it may be deleted.

    A copy is one node's data for a volume. `listing` has the nodes' lists of volumes, completed by
    `VolumeCalls.complete`. The stack may already have been removed.
    """
    by_name: dict[str, dict[str, LocalVolume]] = {}
    for response in listing:
        for copy in response.result.volume_list.volumes:
            if VOLUME_NAME.match(copy.name):
                by_name.setdefault(copy.name, {})[response.node_id] = copy
    rules = _Rules(reader, stack)
    found = [each for name, copies in by_name.items() for each in rules.decide(name, copies)]
    return sorted(found, key=lambda each: (each.name, each.node))


class _Rules:
    """Decides which volumes may be deleted together with one stack.

    A volume's name does not prove which stack it belongs to: ``shop_x_data`` may belong to ``shop`` or to ``shop_x``.
    """

    def __init__(self, reader: StoreReader, name: str) -> None:
        self._reader = reader
        self._name = name
        stack = next(iter(reader.find(Stack, name=name)), Stack())
        self._declared = declarations(stack)
        self._reasons = _reasons_to_keep(reader, stack.id)

    def decide(self, volume: str, copies: dict[str, LocalVolume]) -> Iterator[StackVolume]:
        """Yields a `StackVolume` for each of a volume's copies that belongs to the stack.

        `copies` is keyed by node ID. An entry without a `keep_reason` or an `obstacle` may be deleted.
        """
        original = restored_name(volume)
        if creator_key(volume) and self._name not in self._recorded_stacks(volume):
            return
        is_on_record = bool(self._declared.certain(original)) or self._name in self._recorded_stacks(original)
        # A node may lie about labels, so a stack label counts only for the copy that has it.
        concerned = [node_id for node_id, copy in copies.items() if is_on_record or _creator(copy) == self._name]
        if not concerned:
            return
        reason = (
            self._use_reason(volume)
            or self._origin_reason(volume, copies)
            or self._data_reason(volume, copies)
            or self._directory_reason(volume)
        )
        for node_id in concerned:
            entry = StackVolume(name=volume, node_id=node_id, node=node_name(self._reader, node_id), keep_reason=reason)
            if not reason and copies[node_id].is_unseen:
                entry.obstacle = "the node is unreachable"
            elif not reason and self._is_locked(volume):
                entry.obstacle = "it is being moved or restored"
            yield entry

    def _is_locked(self, volume: str) -> bool:
        has_locked_copy = any(copy.HasField("lock") for copy in copies_of(self._reader, volume))
        return has_locked_copy or bool(self._reader.find(Operation, locks=volume))

    def _recorded_stacks(self, volume: str) -> set[str]:
        """Returns the names of the stacks that a volume belongs or belonged to, according to the store."""
        stacks = {stack_label(record.spec) for record in self._reader.find(Volume, name=volume)}
        for copy in copies_of(self._reader, volume):
            stacks.add(stack_name_of(self._reader, copy))
        return stacks - {""}

    def _is_external(self, volume: str) -> bool:
        if not all(self._declared.possible(volume)):
            return True
        was_external = any(copy.left_by.as_external for copy in copies_of(self._reader, volume))
        return was_external and not self._declared.certain(volume)

    def _use_reason(self, volume: str) -> str:
        """Returns why a volume must survive the stack's removal because it is not the stack's alone, or "".

        For example, the volume may be external, be used by other services, or have another owner.
        """
        if is_from_before_restore(volume):
            return "it has the data from before a restore"
        if self._is_external(volume):
            return "it is external"
        if reasons := self._reasons.possible(volume):
            return reasons[0]
        owner = owner_by_name(self._reader, Volume, volume)
        if not creator_key(volume) and owner != owner_by_name(self._reader, Stack, self._name):
            return f"it belongs to {describe_owner(owner)}"
        return ""

    def _origin_reason(self, volume: str, copies: dict[str, LocalVolume]) -> str:
        """Returns why a volume must survive the stack's removal because its data may come from elsewhere, or "".

        That can happen if the stack file sets the volume's ``name:``.
        """
        creators = {_creator(copy) for copy in copies.values() if not copy.is_unseen and not copy.is_missing}
        if others := (creators | self._recorded_stacks(volume)) - {"", self._name}:
            return f"it has data of stack {min(others)}"
        if any(copy.left_by.is_shared for copy in copies_of(self._reader, volume)):
            return "it has data of another stack"
        # An import or a restore sets no stack label, so a volume that is named after the stack does not need one.
        if "" in creators and not creator_key(volume) and not volume.startswith(f"{self._name}_"):
            return "the stack did not create it"
        return ""

    def _data_reason(self, volume: str, copies: dict[str, LocalVolume]) -> str:
        """Returns why a volume's data is too risky to delete along with its stack, or an empty string.

        Such a volume mounts another file system, is lost, or has a copy with data that no other copy has. Only a
        command that names the volume may remove it.
        """
        for node_id, copy in copies.items():
            node = node_name(self._reader, node_id)
            if copy.options:
                return "its data is on the file system that its driver_opts mount"
            if copy.state == LOST:
                return f"it was lost with {node}, and only `orch volume rm {volume}` gives it up"
            if must_keep(copy.state) or copy.is_kept:
                state = f" ({copy_state(copy)})" if must_keep(copy.state) else ""
                return f"its copy on {node}{state} may have data that no other has; see `orch status`"
        return ""

    def _directory_reason(self, volume: str) -> str:
        """Returns why a volume that replaces a writable directory is kept, or "" for any other volume.

        ``docker compose down --volumes`` keeps ``./data``, so nobody expects that command to delete it. The name
        decides, because a volume that was imported or restored has no label that says what it replaces.
        """
        if volume.startswith(f"{self._name}_{DIRECTORY_VOLUME_PREFIX}"):
            return f"it replaces a mounted directory; to delete it, run `orch volume rm {volume}`"
        return ""


def _creator(copy: LocalVolume) -> str:
    return copy.labels.get(NAMESPACE_LABEL, "")


def _reasons_to_keep(reader: StoreReader, stack_id: str) -> VolumePatterns[str]:
    """Returns the volumes that services outside a stack need, as name patterns with a reason for each.

    A service counts whether or not it has a task now, and so does a revision that a rollback could restore.
    """
    services = [each for each in reader.all(Service) if not stack_id or each.stack_id != stack_id]
    stacks = [each for each in reader.all(Stack) if each.id != stack_id]
    reasons: dict[str, str] = {}
    for spec in restorable_specs(services, stacks):
        reasons |= {pattern: f"a rollback of {spec.annotations.name} needs it" for pattern, _ in named_mounts(spec)}
    for service in services:
        reasons |= {pattern: f"{name_of(service)} uses it" for pattern, _ in named_mounts(service.spec)}
    return VolumePatterns(reasons)
