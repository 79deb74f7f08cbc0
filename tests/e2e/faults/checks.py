"""The checkers. They read running processes and leaked resources from the kernel rather than from orch."""

import hashlib
import random
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from e2e.faults.driver import MANAGERS, NODES, CommandError, Driver


class Program(NamedTuple):
    """The main process of a container, described by its environment."""

    service: str
    slot: str
    node: str
    task: str
    version: str
    pid: str


def _processes(file: str, needle: str) -> dict[str, str]:
    """Returns the contents of ``/proc/PID/file`` by PID, where they contain the needle."""
    found = {}
    for process in Path("/proc").iterdir():
        with suppress(OSError):
            if process.name.isdecimal() and needle in (text := (process / file).read_text(errors="replace")):
                found[process.name] = text
    return found


def programs(driver: Driver) -> set[Program]:
    found = set()
    for pid in _processes("cmdline", f"/{driver.name}/sleep\0"):
        with suppress(OSError):
            for variable in Path(f"/proc/{pid}/environ").read_text().split("\0"):
                if variable.startswith("IDENTITY="):
                    found.add(Program._make([*variable.removeprefix("IDENTITY=").split(), pid]))
    return found


def is_excused(copies: frozenset[Program], unreachable: set[str]) -> bool:
    """Returns whether copies of a slot are allowed: on different nodes, at most one of which is reachable.

    The service ``db`` has a ``disconnect_grace`` longer than any fault, so it has no exception.
    """
    nodes = {copy.node for copy in copies}
    return len(nodes) == len(copies) and len(nodes - unreachable) <= 1 and all(copy.service != "db" for copy in copies)


class SlotChecker:
    """Finds slots that run twice."""

    def __init__(self, driver: Driver) -> None:
        self.unreachable: set[str] = set()
        self._driver = driver
        self._reported: set[tuple[frozenset[Program], bool]] = set()
        self._previous: set[Program] = set()

    def sample(self) -> None:
        unreachable, current = set(self.unreachable), programs(self._driver)
        # A scan is not atomic. Processes that appear in two scans were all alive between them.
        alive, self._previous = current & self._previous, current
        for slot in {(item.service, item.slot) for item in alive}:
            copies = frozenset(item for item in alive if (item.service, item.slot) == slot)
            excused = is_excused(copies, unreachable)
            if len(copies) > 1 and (copies, excused) not in self._reported:
                self._reported.add((copies, excused))
                if excused:
                    self._driver.report.event("excused overlap", copies=sorted(copies))
                else:
                    self._driver.report.violation("slot-twice", [sorted(copies), sorted(unreachable)])


class WriteChecker:
    """Creates and removes configs through any manager, and remembers what was acknowledged."""

    def __init__(self, driver: Driver, seed: int) -> None:
        self._driver, self._rng = driver, random.Random(seed)
        #: The digest of each config; None after its removal. Writes with an unknown outcome have no entry.
        self._expected: dict[str, str | None] = {}
        self._lock = threading.Lock()

    def write(self) -> None:
        with self._lock:
            via, name = self._rng.choice(MANAGERS), f"w{self._rng.getrandbits(64):x}"
            present = [item for item, digest in self._expected.items() if digest]
            try:
                if present and self._rng.random() < 0.3:
                    name = self._rng.choice(present)
                    del self._expected[name]
                    self._driver.orch("config", "rm", name, via=via, timeout_s=15)
                    self._expected[name] = None
                else:
                    self._driver.orch("config", "create", name, "-", via=via, stdin=name * 50, timeout_s=15)
                    self._expected[name] = hashlib.sha256(name.encode() * 50).hexdigest()
                self._driver.report.counts["acknowledged writes"] += 1
            except CommandError:
                self._driver.report.counts["unacknowledged writes"] += 1

    def verify(self) -> None:
        """Reads through every manager. One wrong answer is a violation."""
        with self._lock:
            for via in MANAGERS:
                stored = {row["Name"]: row["Digest"] for row in self._driver.rows("config", "ls", via=via)}
                for name in [name for name, digest in self._expected.items() if stored.get(name) != digest]:
                    details = {"config": name, "expected": self._expected.pop(name), via: stored.get(name)}
                    self._driver.report.violation("lost-write", details)


def missing_nodes(driver: Driver) -> dict[str, object]:
    rows = {row["Hostname"]: (row["Status"], row["ManagerStatus"]) for row in driver.rows("node", "ls")}
    managing = (("Ready", "Leader"), ("Ready", "Reachable"))
    return {
        node: rows.get(node)
        for node in NODES
        if rows.get(node) not in (managing if node in MANAGERS else [("Ready", "")])
    }


def _cgroups(pattern: str) -> list[Path]:
    root = Path("/sys/fs/cgroup")
    return [path for prefix in ("", "*/") for path in root.glob(prefix + pattern) if path.is_dir()]


def _mounts(driver: Driver) -> list[str]:
    return [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if driver.name in line]


def resources(driver: Driver) -> set[str]:
    """Returns everything that a stack can occupy, for comparison with the empty cluster."""
    found: list[object] = [*programs(driver), *_mounts(driver)]
    # The runtime keeps a pool of idle processes, each in a cgroup (docs/internals/runtime.md). Only empty cgroups are
    # leaks, except those for helpers, which stay after their first use.
    in_use = "".join(_processes("cgroup", driver.name).values())
    cgroups = (path for path in _cgroups(f"orch-{driver.name}/*/*") if not path.name.startswith("helpers"))
    found += [path for path in cgroups if f"/{path.name}" not in in_use]
    for pattern in ("tasks", "mounts", "runtime/containers", "network/netns"):
        found += driver.runtime.glob(f"node-*/{pattern}/*")
    found += driver.state.glob("node-*/snapshots/*/*")
    for node in NODES:
        links = driver.playground("exec", node, "--", "ip", "-brief", "link").splitlines()
        found += [f"{node} link {line.split()[0].partition('@')[0]}" for line in links]
    for command in (("ps", "-a"), ("service", "ls"), ("network", "ls")):
        found += [f"{command[0]} {row['ID']}" for row in driver.rows(*command)]
    return set(map(str, found))


def remains(driver: Driver) -> list[object]:
    """Returns what is left of a playground that was taken down."""
    return [
        *_processes("cmdline", driver.name).items(),
        *_mounts(driver),
        *_cgroups(f"orch-{driver.name}"),
        *(path for path in (driver.state, driver.runtime) if path.exists()),
        *(line for line in subprocess.check_output(["losetup"], text=True).splitlines() if driver.name in line),
    ]
