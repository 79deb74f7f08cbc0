"""Discovers the node's GPUs and other devices from its Container Device Interface (CDI) specifications.

It also works out which device names refer to the same hardware.
"""

import asyncio
import json
import os
import shlex
import stat
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache
from pathlib import Path
from typing import Final

import yaml

from orch_agent.host.cdi_format import DeviceEdits, Edits, read_specification
from orch_model.devices import ALL
from orch_proto import defaults
from orch_proto.types_pb2 import Device
from orch_runtime.errors import InvalidConfig
from orch_support import loggers
from orch_support.waiting import until_tick_s

log = loggers.get("node")
#: A device in a later directory overrides a device with the same name in an earlier directory.
DEFAULT_DIRECTORIES: Final = ("/etc/cdi", "/var/run/cdi")
#: The size of the cache of parsed files. Each poll reads every file, but parses only those that have changed.
_CACHED_FILES: Final = 256


@dataclass(frozen=True, slots=True)
class Catalogue:
    """A snapshot of the node's CDI devices, the container edits that each needs, and any problems with them."""

    devices: list[Device] = field(default_factory=list)
    #: The changes that each device makes to a container, by qualified name, such as ``vendor.com/gpu=0``.
    edits: Mapping[str, DeviceEdits] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


class CdiSpecifications:
    """Reads the CDI specifications in the given directories, and keeps a `catalogue` of their devices up to date."""

    def __init__(self, directories: Sequence[str]) -> None:
        self._directories = [Path(each).absolute() for each in directories]
        self.catalogue = Catalogue()
        self._replace(self.read())

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Rereads the CDI specifications periodically until cancelled, calling `on_change` after any change.

        It polls because directories and device nodes may appear at any time, which inotify would miss.
        """
        while True:
            await asyncio.sleep(until_tick_s(defaults.NODE_CHECK_INTERVAL_MS / 1000))
            found = await asyncio.to_thread(self.read)
            if found != self.catalogue:
                self._replace(found)
                on_change()

    def _replace(self, found: Catalogue) -> None:
        for problem in set(found.problems) - set(self.catalogue.problems):
            log.warning("node.device_ignored", why=problem)
        self.catalogue = found

    def read(self) -> Catalogue:
        """Reads all CDI specification files, and returns a catalogue of their devices.

        Files that are invalid, or that a user other than root could have written, are skipped and listed in its
        `problems`.
        """
        edits: dict[str, DeviceEdits] = {}
        problems = []
        for directory in self._directories:
            try:
                paths = sorted(path for path in directory.iterdir() if path.suffix in (".json", ".yaml"))
            except FileNotFoundError:
                continue
            except OSError as error:
                problems.append(f"{directory}: {error.strerror}")
                continue
            for path in paths:
                found = _read_file(path)
                if isinstance(found, str):
                    problems.append(f"{path}: {found}")
                else:
                    edits |= found
        nodes = {}
        exists = cache(os.path.exists)  # Cached, because all devices of a specification check the same common files.
        for name, (common, own) in edits.items():
            kind = name.partition("=")[0]
            missing = [file for file in _host_files(common) + _host_files(own) if not exists(file)]
            if missing:
                problems.append(f"{kind}: {missing[0]} does not exist; generate the specification again")
                continue
            try:
                nodes[name] = _numbers(own) - _numbers(common)
            except LookupError as error:
                problems.append(f"{kind}: {error}")
        if len(nodes) > defaults.NODE_DEVICES:
            problems.append(f"only the first {defaults.NODE_DEVICES} of {len(nodes)} CDI devices are offered")
        devices = identify(dict(list(nodes.items())[: defaults.NODE_DEVICES]))
        # File names may not be valid UTF-8.
        problems = [each.encode(errors="replace").decode() for each in dict.fromkeys(problems)]
        return Catalogue(devices, edits, problems[: defaults.NODE_DEVICES])


def _read_file(path: Path) -> dict[str, DeviceEdits] | str:
    """Returns the devices of a CDI specification file by qualified name, or the reason why the file is ignored."""
    try:
        if reason := _untrusted_reason(path):
            return reason
        return _parse_file(path.read_bytes(), is_json=path.suffix == ".json")
    except OSError as error:
        return str(error.strerror)


@lru_cache(maxsize=_CACHED_FILES)
def _parse_file(data: bytes, *, is_json: bool) -> dict[str, DeviceEdits] | str:
    try:
        return read_specification(json.loads(data) if is_json else yaml.safe_load(data))
    except (InvalidConfig, ValueError, RecursionError, yaml.YAMLError) as error:
        return f"not a valid CDI specification: {' '.join(str(error).split())[:300]}"


def _untrusted_reason(path: Path) -> str:
    """Returns the reason not to trust a CDI specification file, or "" if only root could have written it.

    A specification's hooks run as root, so any user who can write the file or a directory above it could become root.
    """
    if not path.is_file():
        return "not a regular file"
    directory = path.parent.resolve()
    for each in _steps(path):
        status = each.lstat()
        # A sticky directory on the path is safe, because nobody can replace root's entries in it. That does not apply
        # to the specification directory itself, to which anybody could add links.
        is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX and each.resolve() != directory
        others_may_write = status.st_mode & 0o022 and not is_sticky and not stat.S_ISLNK(status.st_mode)
        if status.st_uid != 0 or others_may_write:
            quoted = shlex.quote(str(each))
            return f"only root may own and write {each}; run `chown -h root {quoted}` and `chmod go-w {quoted}`"
    return ""


def _steps(path: Path) -> Iterator[Path]:
    """Yields each directory, symlink and file that the kernel visits while it resolves a path, in that order."""
    for part in (*reversed(path.parents), path):
        yield part
        if part.is_symlink():
            yield from _steps(part.parent / part.readlink())


def _host_files(edits: Edits) -> list[str]:
    """Returns the host files that a device's mounts and hooks need, without which a task cannot start.

    A driver upgrade may remove these files.
    """
    sources = [mount.host_path for mount in edits.mounts if mount.host_path.startswith("/")]
    return sources + [hook.path for hook in edits.hooks if hook.hook_name == "createContainer"]


def _numbers(edits: Edits) -> frozenset[str]:
    return frozenset(entry.resolve().identity for entry in edits.device_nodes)


def identify(nodes: Mapping[str, frozenset[str]]) -> list[Device]:
    """Works out which physical hardware each CDI device name refers to, and returns a `Device` for each name.

    `nodes` maps each qualified name to its own device nodes, without those that its whole specification shares.

    Names with the same device nodes are aliases of one device. A name whose nodes include those of another name is a
    group, and ``all`` is the group of all devices of its kind. A node that several devices share, such as /dev/kfd,
    identifies none of them. A device without a node of its own is identified by its name.
    """
    distinct = set(filter(None, nodes.values()))
    singles = {each for each in distinct if not any(other < each for other in distinct)}
    shared = {node for node, count in Counter(node for each in singles for node in each).items() if count > 1}
    hardware = {name: (own - shared) or {name} for name, own in nodes.items()}
    devices = []
    for name, own in nodes.items():
        kind, _, short = name.partition("=")
        others = [other for other in nodes if other.startswith(f"{kind}=") and other != name]
        parts = [other for other in others if short == ALL or frozenset() < nodes[other] < own]
        with_parts = set(hardware[name]).union(*(hardware[part] for part in parts))
        devices.append(Device(name=name, hardware=sorted(with_parts), is_group=bool(parts)))
    return devices
