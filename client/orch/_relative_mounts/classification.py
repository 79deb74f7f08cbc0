"""Decides what becomes of each relative mount: a bind mount, shipped content or a volume. See decision 124."""

import hashlib
import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Final

from orch_compose.loaded_stack import LoadedStack, RelativeMount
from orch_model.labels import DIRECTORY_VOLUME_PREFIX
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, Mount

_READABLE_LENGTH: Final = 40
_HASH_SUFFIX: Final = re.compile(r"-[0-9a-f]{8}\Z")
#: The mounts of some services, by the service's name and the path in the container.
type Mounts = Mapping[tuple[str, str], Mount]


@dataclass(frozen=True)
class Classification:
    """The relative mounts of a stack, by what becomes of them."""

    #: The mounts that stay bind mounts, each with its source on the node.
    bound: dict[RelativeMount, str] = field(default_factory=dict)
    shipped: list[RelativeMount] = field(default_factory=list)
    #: The mounts that use a volume, by the local directory that the volume replaces.
    in_volumes: dict[str, list[RelativeMount]] = field(default_factory=dict)


def mounts_of(services: Iterable[ServiceSpec]) -> Mounts:
    """Returns the mounts of some services. Editing a mount edits its service."""
    return {(each.annotations.name, mount.target): mount for each in services for mount in each.task.container.mounts}


def written_path(stack: LoadedStack, path: str) -> str:
    """Returns a local path as the stack file would have it, such as ``./data``."""
    relative = PurePath(os.path.relpath(path, stack.directory)).as_posix()
    return relative if relative.split("/")[0] in (".", "..") else f"./{relative}"


def volume_key(stack: LoadedStack, directory: str) -> str:
    """Returns the key of the volume that replaces a local directory, such as ``dir.db.data`` for ``./db/data``.

    The key is the same in every checkout. It ends with a hash if it could otherwise stand for another directory too.
    """
    relative = written_path(stack, directory).removeprefix("./")
    words = re.findall(r"[A-Za-z0-9_-]+", relative)
    readable = ".".join(words)[:_READABLE_LENGTH] or "project"
    if readable.split(".") != relative.split("/") or _HASH_SUFFIX.search(readable):
        readable += "-" + hashlib.sha256(os.fsencode(relative)).hexdigest()[:8]
    return DIRECTORY_VOLUME_PREFIX + readable


def volume_name(stack: LoadedStack, directory: str) -> str:
    """Returns the full name of the volume that replaces a local directory."""
    return f"{stack.spec.name}_{volume_key(stack, directory)}"


def classify(stack: LoadedStack, deployed: Mounts, files: Collection[str], volumes: Collection[str]) -> Classification:
    """Applies the rules of decision 124 to each relative mount of a stack.

    Args:
        stack: the stack to deploy.
        deployed: the mounts of the stack's services in the cluster.
        files: the sources that exist and are not directories.
        volumes: the names of the volumes that have data.
    """
    bound = _deployed_sources(stack, deployed)
    directories = [each for each in stack.relative_mounts if each.path not in files]
    writable = {each.path for each in directories if not each.read_only and each.path not in bound}

    def root_of(mount: RelativeMount) -> str:
        """Returns the directory whose volume a mount would use: the closest that has one, or the outermost writable."""
        lineage = _lineage(mount.path)
        existing = [path for path in lineage if volume_name(stack, path) in volumes]
        new = [path for path in reversed(lineage) if path in writable]
        return [*existing, *new, mount.path][0]

    # When the last service that writes to a directory is removed, the services that read it keep the volume. But a user
    # who adds `:ro` to a writable mount wants the directory to be shipped.
    was_read_only: set[str] = set()
    was_writable: set[str] = set()
    for mount in directories:
        earlier = deployed.get((mount.service, mount.target))
        if earlier is not None and earlier.source == volume_name(stack, root_of(mount)):
            (was_read_only if earlier.read_only else was_writable).add(mount.path)
    needs_volume = writable | {path for path in was_read_only if was_writable.isdisjoint(_lineage(path))}

    result = Classification()
    for mount in stack.relative_mounts:
        root = root_of(mount)
        has_volume = volume_name(stack, root) in volumes
        bound_parent = next((path for path in _lineage(mount.path) if path in bound), None)
        if mount.path in bound:
            own = deployed.get((mount.service, mount.target), Mount())
            result.bound[mount] = own.source if _binds(stack, own, mount) else bound[mount.path]
        elif mount.path in files:
            result.shipped.append(mount)
        elif bound_parent and not has_volume:
            result.bound[mount] = os.path.join(bound[bound_parent], os.path.relpath(mount.path, bound_parent))
        elif needs_volume.intersection(_lineage(mount.path)):
            result.in_volumes.setdefault(root, []).append(mount)
        else:
            result.shipped.append(mount)
    return result


def _lineage(path: str) -> list[str]:
    """Returns a path and the directories above it, innermost first."""
    return [path, *map(str, PurePath(path).parents)]


def _deployed_sources(stack: LoadedStack, deployed: Mounts) -> dict[str, str]:
    """Returns the source on the node for each relative path that the stack has already deployed as a bind mount."""
    relative = {(mount.service, mount.target) for mount in stack.relative_mounts}
    # A mount that the file still writes as an absolute path says nothing about the relative mounts of that path.
    absolute = mounts_of(stack.spec.services).keys() - relative
    sources = {each.source for key, each in deployed.items() if each.type == MOUNT_TYPE_BIND and key not in absolute}
    found = {mount.path: mount.path for mount in stack.relative_mounts if mount.path in sources}
    for mount in stack.relative_mounts:
        own = deployed.get((mount.service, mount.target), Mount())
        if _binds(stack, own, mount):
            found[mount.path] = own.source
    return found


def _binds(stack: LoadedStack, deployed: Mount, mount: RelativeMount) -> bool:
    """Returns whether a deployed mount binds a relative mount's path, in this checkout or in another."""
    tail = "".join(f"/{part}" for part in written_path(stack, mount.path).split("/") if part not in (".", ".."))
    return deployed.type == MOUNT_TYPE_BIND and deployed.source.endswith(tail)
