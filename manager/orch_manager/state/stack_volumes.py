"""Which volumes a stack has declared. Its releases say so while it exists, and the records of the copies afterwards."""

from __future__ import annotations

from collections.abc import Iterator

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.patterns import VolumePatterns, named_mounts
from orch_model.volumes.policies import SLOT
from orch_proto.objects_pb2 import Stack, VolumeCopy, VolumeDeclaration


def declarations(stack: Stack) -> VolumePatterns[bool]:
    """Returns True for a stack's own volumes, and False for external ones. The last release that mounts one decides."""
    found: dict[str, bool] = {}
    for release in (stack.current, *stack.history):
        in_release: dict[str, bool] = {}
        for spec in release.spec.services:
            for pattern, mount in named_mounts(spec):
                is_own = mount.volume.labels.get(NAMESPACE_LABEL) == stack.annotations.name
                in_release[pattern] = is_own and in_release.get(pattern, True)
        found = in_release | found
    return VolumePatterns(found)


def copies_left_by(reader: StoreReader, stack: Stack) -> Iterator[VolumeCopy]:
    """Yields the records that have to change before a stack is deleted, so that they keep what it has declared."""
    declared = declarations(stack)
    if any(SLOT in pattern or "*" in pattern for pattern in declared.values):
        copies = list(reader.all(VolumeCopy))
    else:
        copies = [copy for name in declared.values for copy in reader.find(VolumeCopy, volume=name)]
    for stored in copies:
        is_external = not all(declared.possible(stored.volume))
        if is_external or declared.certain(stored.volume):
            copy = copy_of(stored)
            copy.left_by.CopyFrom(_after_removal(stored.left_by, stack.annotations.name, is_external=is_external))
            if copy != stored:
                yield copy


def _after_removal(earlier: VolumeDeclaration, stack: str, *, is_external: bool) -> VolumeDeclaration:
    is_shared = earlier.is_shared or (bool(earlier.stack) and earlier.stack != stack)
    if is_external:
        return VolumeDeclaration(stack=earlier.stack, is_shared=earlier.is_shared, as_external=True)
    return VolumeDeclaration(stack=stack, is_shared=is_shared)
