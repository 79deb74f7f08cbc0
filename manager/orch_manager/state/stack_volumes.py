"""Which volumes a stack has declared. Its versions say so while it exists, and the records of the copies afterwards."""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final, Generic, TypeVar

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.policies import SLOT, is_record_name, record_name, slot_patterns
from orch_proto.objects_pb2 import Stack, VolumeCopy, VolumeDeclaration
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount

_Value = TypeVar("_Value")
_SERVICE_NAME: Final = re.compile(r"\{\{\s*\.Service\.Name\s*\}\}")
_TASK_NAME: Final = re.compile(r"\{\{\s*\.Task\.Name\s*\}\}")


def named_mounts(spec: ServiceSpec) -> Iterator[tuple[str, Mount]]:
    """Yields the mounts of named volumes, each with a pattern: a name, which may contain `SLOT` or one ``*``."""
    is_global = spec.mode.WhichOneof("mode") in ("global", "global_job")  # its slots are not numbers
    for mount in spec.task.container.mounts:
        if mount.type != MOUNT_TYPE_VOLUME or not mount.source:
            continue
        source = _TASK_NAME.sub("{{.Service.Name}}.{{.Task.ID}}", mount.source)
        pattern = record_name(spec.annotations.name.join(_SERVICE_NAME.split(source)))
        if "{{" in pattern and (is_global or not is_record_name(pattern)):
            pattern = pattern.partition("{{")[0].strip() + "*" + pattern.rpartition("}}")[2].strip()
        yield pattern, mount


class VolumePatterns(Generic[_Value]):
    """Finds values by the name of a volume. Their keys are patterns from `named_mounts`."""

    def __init__(self, values: dict[str, _Value]) -> None:
        self.values: Final = values
        self._globs = [pattern for pattern in values if "*" in pattern]

    def certain(self, volume: str) -> list[_Value]:
        """Returns the values of the patterns that name a volume, or its slot."""
        return [self.values[name] for name in (volume, *slot_patterns(volume)) if name in self.values]

    def possible(self, volume: str) -> list[_Value]:
        """Returns those, and the values of the patterns that may expand to the name."""
        return self.certain(volume) + [self.values[glob] for glob in self._globs if fnmatchcase(volume, glob)]


def declarations(stack: Stack) -> VolumePatterns[bool]:
    """Returns True for a stack's own volumes, and False for external ones. The last version that mounts one decides."""
    found: dict[str, bool] = {}
    for version in (stack.current, *stack.history):
        in_version: dict[str, bool] = {}
        for spec in version.spec.services:
            for pattern, mount in named_mounts(spec):
                is_own = mount.volume.labels.get(NAMESPACE_LABEL) == stack.annotations.name
                in_version[pattern] = is_own and in_version.get(pattern, True)
        found = in_version | found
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
