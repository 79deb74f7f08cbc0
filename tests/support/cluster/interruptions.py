"""Finds the moments at which tests interrupt a backup or a standby."""

from pathlib import Path

from orch_playground.processes import ProcessId
from support.cluster.playground_driver import Playground, command_line


def programs(cluster: Playground, node: int, argument: str) -> list[ProcessId]:
    """Returns a node's processes that have this argument, or that are the helper with this module name."""
    return [
        each for each in cluster.processes(node) if argument in command_line(each.pid) or _name(each.pid) == argument
    ]


def _name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


def is_frozen(pid: int) -> bool:
    groups = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    if "freezer" in groups:
        return Path(f"/sys/fs/cgroup/freezer{groups['freezer']}/freezer.state").read_text() == "FROZEN\n"
    return "frozen 1" in Path(f"/sys/fs/cgroup{groups['']}/cgroup.events").read_text()
