"""Detects leaks by comparing kernel objects before and after a test.

In CI, the whole host is compared. Other machines may be in use, so only objects named after the playground count.
Cgroups are always matched by name, because parallel test processes share them; in CI, ``tests/scripts/groups.sh``
compares orch's cgroups before and after each group.
"""

import os
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields
from pathlib import Path

from orch_playground.cleanup import cgroup_directories, unescape
from orch_playground.layout import NAMESPACES, Layout, NodeLayout
from orch_playground.processes import all_pids, identify

WHOLE_HOST = os.environ.get("CI") == "true"
POLL_S = 0.05
#: Longer than a network check takes on a working network, even on a busy machine.
_CHECK_S = 10.0
_IN_A_PLAYGROUND = re.compile(r"/(run|var/lib)/orch-[^/]+/node-")


@dataclass(frozen=True)
class Footprint:
    """The names of kernel objects. Duplicates are counted."""

    mounts: Counter[str]
    cgroups: Counter[str]
    links: Counter[str]
    namespaces: Counter[str]
    rules: Counter[str]
    processes: Counter[str]

    def difference(self, later: Footprint) -> list[str]:
        """Describes each object that was added or removed in a later footprint."""
        found = []
        for field in fields(self):
            before, after = getattr(self, field.name), getattr(later, field.name)
            found += [f"{field.name}: new: {name} ({count})" for name, count in sorted((after - before).items())]
            found += [f"{field.name}: gone: {name} ({count})" for name, count in sorted((before - after).items())]
        return found


def settled_difference(
    before: Footprint, take: Callable[[], Footprint], *, only_new: bool = False, limit_s: float = 15.0
) -> list[str]:
    """Returns the differences that persist. The kernel releases dead namespaces and cgroups with a delay.

    ``only_new`` ignores removed objects, since spare children and namespaces get used up.
    """
    deadline = time.monotonic() + limit_s
    while True:
        remaining = [found for found in before.difference(take()) if not only_new or ": new: " in found]
        if not remaining or time.monotonic() > deadline:
            return remaining
        time.sleep(POLL_S)


def host(layout: Layout) -> Footprint:
    """Returns the host's footprint: everything in CI, otherwise only the playground's objects."""
    marks = (f"orch-{layout.name}", layout.host_link, layout.table)

    def own(name: str) -> bool:
        # A shared playground may be running too. Its mounts come and go, and are checked when it ends.
        return any(mark in name for mark in marks) or (WHOLE_HOST and not _IN_A_PLAYGROUND.match(name))

    return Footprint(
        mounts=Counter(point for point in _mount_points() if own(point) and point != str(NAMESPACES)),
        cgroups=Counter(_cgroups(layout.cgroup_root)),
        links=Counter(name for name in links_of(Path(f"/proc/{os.getpid()}/ns/net")) if own(name)),
        namespaces=Counter(name for name in _names(NAMESPACES) if own(name)),
        rules=Counter(line for line in _ruleset(["nft"]) if own(line)),
        processes=Counter(line for line in _command_lines() if f"/orch-{layout.name}/" in line),
    )


def links_of(namespace: Path) -> list[str]:
    """Returns the interfaces of a network namespace."""
    command = ["nsenter", f"--net={namespace}", "--", "cat", "/proc/net/dev"]
    table = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return [line.split(":")[0].strip() for line in table.splitlines()[2:]]


def node(layout: NodeLayout) -> Footprint:
    """Returns the kernel objects of a node's containers, networks and services, between two of its network checks.

    A check creates namespaces, links and rules for a moment. If they stay, they are in the result.
    """
    deadline = time.monotonic() + _CHECK_S
    earlier = _node_now(layout)
    while True:
        later = _node_now(layout)
        is_checking = any("orch-doctor" in point for point in later.mounts) or "orp-probe" in later.links
        is_steady = (earlier.links, earlier.rules) == (later.links, later.rules)
        if (is_steady and not is_checking) or time.monotonic() > deadline:
            return later
        earlier = later


def _node_now(layout: NodeLayout) -> Footprint:
    enter = ["nsenter", f"--net={layout.namespace_path}", "--"]
    roots = (f"{layout.run_dir}/", f"{layout.state_dir}/")
    directories = [path for path in _cgroups(layout.cgroup_parent) if f"{layout.cgroup_parent}/" in path]
    # An owner's cgroup for helpers stays after its first use. `host` checks that it goes with the runtime.
    directories = [path for path in directories if not Path(path).name.startswith("helpers")]
    return Footprint(
        mounts=Counter(_numberless(point) for point in _mount_points() if point.startswith(roots)),
        cgroups=Counter(_numberless(directory) for directory in directories),
        links=Counter(_numberless(name) for name in links_of(layout.namespace_path)),
        namespaces=Counter(),
        rules=Counter(_ruleset([*enter, "nft"])),
        # The gateway comes and goes with its clients.
        processes=Counter(
            _process_name(line)
            for line in _command_lines()
            if f"{layout.run_dir}/" in line and "orch_gateway" not in line
        ),
    )


def _is_spare(pid: int, args: bytes) -> bool:
    """Returns whether a process is one of the supervisor's spare children.

    Their number depends on recent demand, so they and their cgroups are not leaks, unless they outlive the keeper.
    """
    if not args.startswith(b"orch-fork"):
        return False
    try:
        status = dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        parent = Path(f"/proc/{status['PPid']}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    return status["NSpid"].split()[1:] == ["1"] and b"orch_runtime" in parent


def _has_only_spares(directory: Path) -> bool:
    try:
        pids = [int(line) for line in (directory / "cgroup.procs").read_text().split()]
        return bool(pids) and all(_is_spare(pid, Path(f"/proc/{pid}/cmdline").read_bytes()) for pid in pids)
    except OSError:
        return False


def _numberless(name: str) -> str:
    # Spare children, namespaces and links are interchangeable, so ignore their numbers and random names.
    return re.sub(r"[0-9a-z]{25}|[0-9a-f]{8,}|\d+", "#", name)


def _process_name(line: str) -> str:
    # A manager's arguments depend on whether it joined or bootstrapped the cluster.
    return "orch_manager" if " -m orch_manager " in line else _numberless(line)


def _names(directory: Path) -> list[str]:
    return [entry.name for entry in directory.iterdir()] if directory.is_dir() else []


def _mount_points() -> Iterator[str]:
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        yield unescape(line.split(" ")[4])


def _cgroups(parent: str) -> Iterator[str]:
    for top in cgroup_directories(parent):
        for directory, _, _ in os.walk(top):
            if not _has_only_spares(Path(directory)):
                yield directory


def _ruleset(nft: list[str]) -> list[str]:
    result = subprocess.run([*nft, "--stateless", "list", "ruleset"], capture_output=True, text=True, check=True)
    # The proxy's user stays in its set after the last route, and the host's ports are polled.
    text = re.sub(r"(set (?:route_users|host_ports) \{[^}]*?)elements = \{[^}]*\}", r"\1", result.stdout)
    return [line.strip() for line in text.splitlines() if line.strip()]


def _command_lines() -> Iterator[str]:
    for pid in all_pids():
        try:
            args = Path(f"/proc/{pid}/cmdline").read_bytes()
        except FileNotFoundError, ProcessLookupError:
            continue
        if args and identify(pid) is not None and not _is_spare(pid, args):
            yield args.rstrip(b"\0").replace(b"\0", b" ").decode(errors="replace")
