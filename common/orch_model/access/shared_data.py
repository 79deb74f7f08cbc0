"""Finds the volumes and bind sources that a container shares with others. Writing to them is a way into those."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from orch_model.access.grants import ancestors, exposes_system, source_directory
from orch_model.access.task_access import is_api_socket
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME


class SharedData:
    """An index of the volumes and bind sources of some containers, each with the name of its owner."""

    def __init__(self) -> None:
        self._volumes: dict[str, str] = {}
        #: The starts of volume names that end with a placeholder.
        self._patterns: dict[str, str] = {}
        self._pattern_lengths: set[int] = set()
        #: The keys of both, in order. Empty until a query needs them.
        self._sorted: list[str] = []
        #: By path and whether it is mounted read-only.
        self._sources: dict[tuple[str, bool], str] = {}
        self._parents: dict[tuple[str, bool], str] = {}

    def add(self, owner: str, container: ContainerSpec) -> None:
        """Adds the mounts of a container."""
        for name in _volume_names(container):
            self.add_volume(owner, name)
        for path, read_only in _bind_sources(container):
            directories = ancestors(path)
            self._parents.update({(directory, read_only): owner for directory in directories})
            # A view of the whole system claims nothing inside it.
            if directories and not exposes_system(path, read_only=False):
                self._sources[directories[-1], read_only] = owner

    def add_volume(self, owner: str, name: str) -> None:
        """Adds a volume. Its name may contain a placeholder."""
        start, placeholder, _ = name.partition("{{")
        (self._patterns if placeholder else self._volumes)[start] = owner
        if placeholder:
            self._pattern_lengths.add(len(start))
        self._sorted = []

    def volume_owner(self, name: str) -> str:
        """Returns who uses a volume, or an empty string. A placeholder can expand to anything."""
        start, placeholder, _ = name.partition("{{")
        owners = [self._volumes.get(name), *(self._patterns.get(start[:length]) for length in self._pattern_lengths)]
        if placeholder:
            self._sorted = self._sorted or sorted([*self._volumes, *self._patterns])
            index = bisect_left(self._sorted, start)
            if index < len(self._sorted) and (known := self._sorted[index]).startswith(start):
                owners.append(self._volumes.get(known) or self._patterns[known])
        return next(filter(None, owners), "")

    def first_shared(self, container: ContainerSpec) -> tuple[str, str] | None:
        """Returns the first thing that a container shares, such as "volume db", and its owner.

        A directory that both sides only read is not shared.
        """
        for name in _volume_names(container):
            if owner := self.volume_owner(name):
                return f"volume {name}", owner
        for path, read_only in _bind_sources(container):
            directories = ancestors(path) or ["/"]
            for mode in (False,) if read_only else (False, True):
                owners = (
                    self._parents.get((directories[-1], mode)),
                    *(self._sources.get((each, mode)) for each in directories),
                )
                owner = next(filter(None, owners), "")
                # A policy that allows such a mount trusts deployers with the node.
                if owner and not exposes_system(path, read_only=read_only):
                    return f"the files in {path}", owner
        return None


def _volume_names(container: ContainerSpec) -> Iterator[str]:
    return (mount.source for mount in container.mounts if mount.type == MOUNT_TYPE_VOLUME and mount.source)


def _bind_sources(container: ContainerSpec) -> Iterator[tuple[str, bool]]:
    for mount in container.mounts:
        if mount.type == MOUNT_TYPE_BIND and not is_api_socket(mount):
            yield source_directory(mount.source), mount.read_only
