"""Detects problems that prevent a node from starting tasks. The node reports them so that the scheduler avoids it."""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.host.disk_probe import directory_probe
from orch_agent.packet_client import PacketLink
from orch_network.protocol import OP_PING
from orch_proto import defaults
from orch_runtime.names import OP_VERSION
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.waiting import until_tick_s

log = loggers.get("node")
_INTERVAL_S = defaults.NODE_CHECK_INTERVAL_MS / 1000
_DISK_PROBE_INTERVAL_S = 5 * _INTERVAL_S
_STABLE_S = defaults.NODE_PROCESS_STABLE_MS / 1000
#: Every task writes to these subdirectories of the state directory. Each may be on a separate file system.
_TASK_DIRECTORIES = ("", "snapshots", "logs")
#: On a small file system, the required free space is capped at this fraction of its size.
_MAX_RESERVE_SHARE = 0.02


class ProcessHealth:
    """Decides from periodic checks whether the supervisor or the network process is crash-looping or unresponsive."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._crashes = 0
        self._crashed_at_s = 0.0
        # Count checks rather than seconds, so that a stalled agent does not make the process look unhealthy.
        self._silent_checks = 0

    def observe(self, now_s: float, *, answered: bool, crashed: bool) -> str:
        """Records the result of one health check of the process.

        Returns the process's problem, or "" if it is healthy.
        """
        self._silent_checks = 0 if answered else self._silent_checks + 1
        if crashed:
            self._crashes += 1
            self._crashed_at_s = now_s
        elif answered and now_s - self._crashed_at_s >= _STABLE_S:
            self._crashes = 0
        if self._crashes >= defaults.NODE_PROCESS_CRASHES:
            return f"{self._name} keeps crashing"
        return f"{self._name} does not respond" if self._silent_checks >= defaults.NODE_PROCESS_SILENT_CHECKS else ""


def storage_problem(usage: os.statvfs_result, reserve_bytes: int, *, recovering: bool) -> str:
    """Returns the reason why a file system cannot accommodate new tasks, or an empty string.

    Args:
        usage: the file system's current usage.
        reserve_bytes: the minimum free space.
        recovering: whether the previous check failed. If so, twice the reserve is required, to avoid flapping.
    """
    factor = 2 if recovering else 1
    if usage.f_flag & os.ST_RDONLY:
        return "is read-only"
    # An unlimited file system reports a total of zero, so it passes these checks.
    if usage.f_bavail < factor * min(reserve_bytes / usage.f_frsize, usage.f_blocks * _MAX_RESERVE_SHARE):
        return "is full"
    if usage.f_favail < factor * min(defaults.NODE_FREE_INODES, usage.f_files * _MAX_RESERVE_SHARE):
        return "is out of inodes"
    return ""


class NodeHealth:
    """Monitors the supervisor, the network process and the disks for problems that keep the node from starting tasks.

    Args:
        runtime: the link to the supervisor.
        network: the link to the network process.
        state_dir: the node's state directory.
        run_dir: the node's run directory.
    """

    def __init__(self, runtime: PacketLink, network: PacketLink, state_dir: Path, run_dir: Path) -> None:
        self._processes = (("supervisor", runtime, OP_VERSION), ("network process", network, OP_PING))
        self._reserves = {state_dir / name: defaults.NODE_FREE_STATE_BYTES for name in _TASK_DIRECTORIES}
        self._reserves[run_dir] = defaults.NODE_FREE_RUN_BYTES
        self._problems: dict[str | Path, str] = {}
        #: Tests the disk of the plain volumes. Its failure is also reported as `NodeDescription.disk_failure`.
        self.disk_probe = directory_probe(state_dir / "volumes")
        #: How often other programs have changed the host's firewall rules, as the network process last reported it.
        self.firewall_changes = 0

    @property
    def problems(self) -> list[str]:
        """The problems that currently prevent the node from starting tasks."""
        return sorted(filter(None, [*self._problems.values(), self.disk_probe.failure]))

    def is_unusable(self, directory: str) -> bool:
        """Returns whether the given directory currently has a storage problem, such as being full or read-only."""
        return bool(self._problems.get(Path(directory)))

    async def run(self, on_change: Callable[[], None]) -> None:
        """Runs the checks until cancelled, calling `on_change` whenever `problems` changes."""
        self.disk_probe.on_change = on_change
        async with TaskGroup() as group:
            group.create_task(self._watch_storage(on_change))
            for name, link, operation in self._processes:
                group.create_task(self._watch_process(name, link, operation, on_change))

    async def _watch_process(self, name: str, link: PacketLink, operation: str, on_change: Callable[[], None]) -> None:
        health = ProcessHealth(name)
        while True:
            responses = link.responses
            disconnects = link.disconnects
            due_s = time.monotonic() + until_tick_s(_INTERVAL_S)
            # Any response counts, because the probe may be queued behind other requests.
            with suppress(LinkLost, LinkRefused):
                response = await link.call(operation, timeout_s=due_s - time.monotonic())
                self.firewall_changes = response.get("firewall_changes", self.firewall_changes)
            await asyncio.sleep(due_s - time.monotonic())
            problem = health.observe(
                time.monotonic(), answered=link.responses > responses, crashed=link.disconnects > disconnects
            )
            self._record(name, problem, on_change)

    async def _watch_storage(self, on_change: Callable[[], None]) -> None:
        while True:
            for directory, problem in (await asyncio.to_thread(self._check_storage)).items():
                self._record(directory, f"{directory} {problem}" if problem else "", on_change)
            await self.disk_probe.check(max_age_s=_DISK_PROBE_INTERVAL_S)
            await asyncio.sleep(until_tick_s(_INTERVAL_S))

    def _check_storage(self) -> dict[Path, str]:
        found = dict.fromkeys(self._reserves, "")
        for directory, reserve_bytes in self._reserves.items():
            if found.get(directory.parent):
                continue  # Do not repeat the state directory's problem for its subdirectories.
            recovering = bool(self._problems.get(directory))
            try:
                found[directory] = storage_problem(os.statvfs(directory), reserve_bytes, recovering=recovering)
            except FileNotFoundError:
                continue  # The directory does not exist until the first task creates it.
            except OSError as error:
                found[directory] = f"is not accessible ({error.strerror})"
        return found

    def _record(self, subject: str | Path, problem: str, on_change: Callable[[], None]) -> None:
        previous = self._problems.get(subject, "")
        if problem == previous:
            return
        self._problems[subject] = problem
        if problem:
            log.error("node.unhealthy", problem=problem)
        else:
            log.info("node.problem_resolved", problem=previous)
        on_change()
