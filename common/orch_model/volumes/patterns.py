"""Finds out which mounts stand for a volume, although their sources may have placeholders."""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final, Generic, TypeVar

from orch_model.volumes.policies import is_record_name, record_name, slot_patterns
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
