"""Reads the node's specifications of the Container Device Interface (CDI), and finds the hardware behind each name."""

from __future__ import annotations

import asyncio
import json
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final

import yaml

from orch_model.devices import ALL, KIND, NAME
from orch_proto import defaults
from orch_proto.types_pb2 import Device
from orch_runtime.config.mounts import read_mount
from orch_runtime.config.parts import normal_path, read_hook
from orch_runtime.config.reader import ConfigReader
from orch_runtime.config.unconfined import device_at
from orch_runtime.errors import InvalidConfig
from orch_support import loggers
from orch_support.units import MAX_UINT32
from orch_support.waiting import until_tick_s

log = loggers.get("node")
#: A device in a later directory replaces one with the same name in an earlier one.
DEFAULT_DIRECTORIES: Final = ("/etc/cdi", "/var/run/cdi")
_HOOK_NAMES: Final = ("createContainer", "startContainer", "poststart", "poststop")
#: Each poll reads every file, and parses only those that have changed.
_CACHED_FILES: Final = 256
_Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Edits:
    """A ``containerEdits`` object. Mounts and hooks are in OCI form."""

    env: list[str]
    nodes: list[_Json]
    mounts: list[_Json]
    #: Each hook with its name.
    hooks: list[tuple[str, _Json]]
    gids: list[int]


@dataclass(frozen=True, slots=True)
class Catalogue:
    """What the specifications describe at one moment."""

    devices: list[Device] = field(default_factory=list)
    #: The edits of each device's whole specification, and its own, by qualified name.
    edits: Mapping[str, tuple[Edits, Edits]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


class CdiSpecifications:
    """Keeps the `catalogue` of some directories up to date."""

    def __init__(self, directories: Sequence[str]) -> None:
        self._directories = [Path(each).absolute() for each in directories]
        self.catalogue = Catalogue()
        self._replace(self.read())

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Polls until cancelled. Directories and device nodes may appear at any time, which inotify would miss."""
        while True:
            await asyncio.sleep(until_tick_s(defaults.NODE_CHECK_INTERVAL_MS / 1000))
            if (found := await asyncio.to_thread(self.read)) != self.catalogue:
                self._replace(found)
                on_change()

    def _replace(self, found: Catalogue) -> None:
        for problem in set(found.problems) - set(self.catalogue.problems):
            log.warning("node.device_ignored", why=problem)
        self.catalogue = found

    def read(self) -> Catalogue:
        """Reads all specifications. Those that are not valid or not trusted become problems."""
        edits: dict[str, tuple[Edits, Edits]] = {}
        problems = []
        for directory in self._directories:
            try:
                paths = sorted(path for path in directory.iterdir() if path.suffix in (".json", ".yaml"))
            except OSError as error:
                problems += [] if isinstance(error, FileNotFoundError) else [f"{directory}: {error.strerror}"]
                continue
            for path in paths:
                found = _read_file(path)
                if isinstance(found, str):
                    problems.append(f"{path}: {found}")
                else:
                    edits |= found
        nodes, exists = {}, cache(os.path.exists)
        for name, (common, own) in edits.items():
            kind = name.partition("=")[0]
            if missing := next(filterfalse(exists, _host_files(common) + _host_files(own)), None):
                problems.append(f"{kind}: {missing} does not exist; generate the specification again")
                continue
            try:
                nodes[name] = _numbers(own) - _numbers(common)
            except LookupError as error:
                problems.append(f"{kind}: {error}")
        if len(nodes) > defaults.NODE_DEVICES:
            problems.append(f"only the first {defaults.NODE_DEVICES} of {len(nodes)} CDI devices are offered")
        devices = identify(dict(list(nodes.items())[: defaults.NODE_DEVICES]))
        problems = [each.encode(errors="replace").decode() for each in dict.fromkeys(problems)]  # file names are bytes
        return Catalogue(devices, edits, problems[: defaults.NODE_DEVICES])


def _read_file(path: Path) -> dict[str, tuple[Edits, Edits]] | str:
    """Returns the devices of a file, or why it is ignored."""
    try:
        return _distrust(path) or _parse_file(path.read_bytes(), is_json=path.suffix == ".json")
    except OSError as error:
        return str(error.strerror)


@lru_cache(maxsize=_CACHED_FILES)
def _parse_file(data: bytes, *, is_json: bool) -> dict[str, tuple[Edits, Edits]] | str:
    try:
        return _parse(json.loads(data) if is_json else yaml.safe_load(data))
    except (InvalidConfig, ValueError, RecursionError, yaml.YAMLError) as error:
        return f"not a valid CDI specification: {' '.join(str(error).split())[:300]}"


def _distrust(path: Path) -> str:
    """Returns why someone other than root could have written a file. Its hooks would make that user root."""
    if not path.is_file():
        return "not a regular file"
    directory = path.parent.resolve()
    for each in _steps(path):
        status = each.lstat()
        # Nobody can replace root's entries in a sticky directory, but anybody can add links to the one that is read.
        is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX and each.resolve() != directory
        if status.st_uid != 0 or (status.st_mode & 0o022 and not is_sticky and not stat.S_ISLNK(status.st_mode)):
            return f"only root may own and write {each}; run `chown -h root {each}` and `chmod go-w {each}`"
    return ""


def _steps(path: Path) -> Iterator[Path]:
    """Yields each directory, link and file that the kernel passes on its way to a path, in that order."""
    for part in (*reversed(path.parents), path):
        yield part
        if part.is_symlink():
            yield from _steps(part.parent / part.readlink())


def _parse(document: object) -> dict[str, tuple[Edits, Edits]]:
    top = ConfigReader(document, "")
    top.text("cdiVersion")
    if not KIND.fullmatch(kind := top.text("kind")):
        raise top.fail("kind", "must have the form vendor.com/class")
    common, devices = _edits(top.reader("containerEdits")), {}
    for device in top.readers("devices"):
        name = str(device.raw["name"]) if isinstance(device.raw.get("name"), int) else device.text("name")
        if not NAME.fullmatch(name) or f"{kind}={name}" in devices:
            raise device.fail("name", "must be unique, and consist of letters, digits and _.:-")
        devices[f"{kind}={name}"] = common, _edits(device.reader("containerEdits"))
    if not devices:
        raise top.fail("devices", "must list a device")
    return devices


def _edits(reader: ConfigReader) -> Edits:
    edits = Edits(
        env=reader.texts("env"),
        nodes=list(map(_node, reader.readers("deviceNodes"))),
        mounts=list(map(_mount, reader.readers("mounts"))),
        hooks=list(map(_hook, reader.readers("hooks"))),
        gids=[gid for gid in reader.integers("additionalGids", 0, MAX_UINT32 - 1) if gid],  # CDI ignores 0
    )
    if any(entry.find("=") < 1 for entry in edits.env):
        raise reader.fail("env", "must have entries of the form NAME=value")
    reader.finish()
    return edits


def _node(reader: ConfigReader) -> _Json:
    path, access = normal_path(reader.text("path"), reader.where("path")), reader.text("permissions", "") or "rwm"
    if access != "none" and set(access) - set("rwm"):
        raise reader.fail("permissions", "must be a combination of r, w and m")
    if (kind := reader.text("type", "")) not in ("", "b", "c", "u"):
        raise reader.fail("type", "must be b, c or u")
    numbers = {key: reader.integer(key, 0, MAX_UINT32) for key in ("fileMode", "uid", "gid") if reader.has(key)}
    if major := reader.integer("major", 0, MAX_UINT32, 0):  # a minor number of 0 is left out
        numbers |= {"major": major, "minor": reader.integer("minor", 0, MAX_UINT32, 0)}
    node = {"path": path, "source": reader.text("hostPath", "") or path, "access": access, **numbers}
    return node | {"type": kind.replace("u", "c")} if kind else node


def _mount(reader: ConfigReader) -> _Json:
    mount: _Json = {"destination": reader.text("containerPath"), "source": reader.text("hostPath")}
    mount |= {"type": reader.text("type", "") or "bind", "options": reader.texts("options")}
    read_mount(ConfigReader(mount, reader.where("").rstrip(".")))
    return mount


def _hook(reader: ConfigReader) -> tuple[str, _Json]:
    if (name := reader.text("hookName")) not in _HOOK_NAMES:
        raise reader.fail("hookName", f"is {name}, but orch runs only {', '.join(_HOOK_NAMES)} hooks")
    hook = {"timeout": defaults.DEVICE_HOOK_TIMEOUT_MS // 1000, **reader.raw}
    del hook["hookName"]
    read_hook(ConfigReader(hook, reader.where("").rstrip(".")))
    return name, hook


def device_nodes(edits: Edits) -> list[_Json]:
    """Returns the OCI devices, each with its ``access``. The host's nodes supply what the specification leaves out.

    Raises:
        LookupError: such a node does not exist, or has other numbers than the specification says.
    """
    found = []
    for node in edits.nodes:
        actual = device_at(Path(node["source"]), node["path"]) or {}
        device = {"fileMode": 0o666} | actual | node
        if actual and any(device[key] != actual[key] for key in ("type", "major", "minor")):
            raise LookupError(f"{node['source']} now has other device numbers; generate the specification again")
        if "major" not in device or "type" not in device:
            raise LookupError(f"{node['source']} is not a device; load its driver, or generate the specification again")
        del device["source"]
        found.append(device | {"fileMode": device["fileMode"] & 0o777})
    return found


def _host_files(edits: Edits) -> list[str]:
    """Returns the files without which no task can start. An upgrade of a driver may remove them."""
    sources = [mount["source"] for mount in edits.mounts if mount["source"].startswith("/")]
    return sources + [hook["path"] for name, hook in edits.hooks if name == "createContainer"]


def _numbers(edits: Edits) -> frozenset[str]:
    return frozenset(f"{each['type']} {each['major']}:{each['minor']}" for each in device_nodes(edits))


def identify(nodes: Mapping[str, frozenset[str]]) -> list[Device]:
    """Returns the hardware behind each qualified name, given its own device nodes.

    Names with the same nodes are one device. A name whose nodes include those of another is a group, and ``all`` is the
    group of its kind. A node that different devices have, such as /dev/kfd, is nobody's. A device without a node of its
    own is known by its name.
    """
    distinct = set(filter(None, nodes.values()))
    singles = {each for each in distinct if not any(other < each for other in distinct)}
    shared = {node for node, count in Counter(node for each in singles for node in each).items() if count > 1}
    hardware = {name: own - shared or {name} for name, own in nodes.items()}
    devices = []
    for name, own in nodes.items():
        kind, _, short = name.partition("=")
        others = [other for other in nodes if other.startswith(f"{kind}=") and other != name]
        parts = [other for other in others if short == ALL or frozenset() < nodes[other] < own]
        held = set(hardware[name]).union(*(hardware[part] for part in parts))
        devices.append(Device(name=name, hardware=sorted(held), is_group=bool(parts)))
    return devices
