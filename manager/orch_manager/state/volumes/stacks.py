"""Tracks which volumes a stack has declared as its own or as external.

The stack's releases record this while the stack exists. After its removal, the volume copies do, in
`VolumeCopy.left_by`.
"""

from collections.abc import Iterator

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.patterns import VolumePatterns, named_mounts
from orch_model.volumes.policies import SLOT
from orch_proto.objects_pb2 import Stack, VolumeCopy, VolumeDeclaration


def declarations(stack: Stack) -> VolumePatterns[bool]:
    """Maps the name patterns of a stack's volumes to True for its own volumes, and to False for external ones.

    The most recent release that mounts a volume decides.
    """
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
    """Yields updated records of a stack's volume copies, which remember how the stack declared each volume.

    They must be stored before the stack is deleted, because its releases then no longer provide that information.
    """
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
