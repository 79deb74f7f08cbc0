"""Matches the names of volumes to the mounts that use them, even if a mount's source has placeholders."""

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final

from orch_model.volumes.policies import is_record_name, record_name, slot_patterns
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount

_SERVICE_NAME: Final = re.compile(r"\{\{\s*\.Service\.Name\s*\}\}")
_TASK_NAME: Final = re.compile(r"\{\{\s*\.Task\.Name\s*\}\}")


def named_mounts(spec: ServiceSpec) -> Iterator[tuple[str, Mount]]:
    """Yields (name pattern, mount) for each mount of a named volume in a service's spec.

    The pattern is the volume's name. It may contain the `SLOT` placeholder, or else one ``*`` in place of the
    placeholders whose values differ between tasks.
    """
    is_global = spec.mode.WhichOneof("mode") in ("global", "global_job")  # a global service's slots are not numbers
    for mount in spec.task.container.mounts:
        if mount.type != MOUNT_TYPE_VOLUME or not mount.source:
            continue
        source = _TASK_NAME.sub("{{.Service.Name}}.{{.Task.ID}}", mount.source)
        pattern = record_name(spec.annotations.name.join(_SERVICE_NAME.split(source)))
        if "{{" in pattern and (is_global or not is_record_name(pattern)):
            pattern = pattern.partition("{{")[0].strip() + "*" + pattern.rpartition("}}")[2].strip()
        yield pattern, mount


class VolumePatterns[Value]:
    """A lookup table from volume name patterns to values, which is queried with the name of an actual volume.

    The patterns come from `named_mounts`.
    """

    def __init__(self, values: dict[str, Value]) -> None:
        self.values: Final = values
        self._globs = [pattern for pattern in values if "*" in pattern]

    def certain(self, volume: str) -> list[Value]:
        """Returns the values whose pattern certainly matches a volume: its exact name, or with `SLOT` for a number."""
        return [self.values[name] for name in (volume, *slot_patterns(volume)) if name in self.values]

    def possible(self, volume: str) -> list[Value]:
        """Returns the values whose pattern may match a volume: the `certain` matches, plus matching ``*`` patterns."""
        return self.certain(volume) + [self.values[glob] for glob in self._globs if fnmatchcase(volume, glob)]
