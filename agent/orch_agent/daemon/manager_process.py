"""Starts and supervises the node's manager process, and interprets its exit status."""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from orch_agent.host.processes import ChildProcess
from orch_kernel.interpreter import python_module
from orch_support.cancellation import TaskGroup

EXIT_STATE_UNUSABLE: Final = 3
#: The manager's state is encrypted and no valid unlock key was provided.
EXIT_LOCKED: Final = 4
#: The manager was removed from the cluster.
EXIT_REMOVED: Final = 5
#: The number of crashes during startup after which callers stop waiting for the manager.
MAX_STARTUP_CRASHES: Final = 4
UNLOCK_KEY_FILE: Final = "unlock.key"
_PROBLEM_FILE: Final = "manager.problem"


@dataclass(frozen=True, slots=True)
class ManagerSettings:
    """The manager options that stay the same across restarts."""

    #: The node's state directory, which contains the manager's state and the identity.
    state_dir: Path
    #: The tmpfs directory for the manager's socket.
    run_dir: Path
    #: This node's ID.
    node_id: str
    #: The ``host:port`` on which the manager accepts managers, agents and clients.
    listen_address: str
    #: The ``host:port`` that other nodes and clients use to reach the manager.
    advertise_address: str
    #: The address for /metrics. Empty disables the endpoint.
    metrics_address: str
    #: The manager's log level.
    log_level: str
    #: The ``host:port`` of the other managers. A manager that has not joined them yet does so.
    other_managers: tuple[str, ...] = ()
    #: The paths of this node's client certificate for etcd and of its key, which may be empty.
    client_certificate: tuple[str, str] = ("", "")


@dataclass(frozen=True, slots=True)
class ManagerStartup:
    """Specifies how a manager obtains its initial state. By default, it resumes or joins the other managers."""

    #: A file with the initial objects of a new cluster.
    bootstrap: Path | None = None
    #: Whether to turn the existing state into a single-manager cluster.
    force_new_cluster: bool = False


def manager_command(settings: ManagerSettings, startup: ManagerStartup) -> list[str]:
    """Returns the command line of the manager process."""
    command = python_module(
        "orch_manager",
        *("--state-dir", str(settings.state_dir / "manager")),
        *("--run-dir", str(settings.run_dir)),
        *("--identity-dir", str(settings.state_dir)),
        *("--node-id", settings.node_id),
        *("--listen-address", settings.listen_address),
        *("--advertise-address", settings.advertise_address),
        *("--metrics-address", settings.metrics_address),
        *("--unlock-key-file", str(settings.run_dir / UNLOCK_KEY_FILE)),
        *("--problem-file", str(settings.run_dir / _PROBLEM_FILE)),
        *("--datastore-certfile", settings.client_certificate[0]),
        *("--datastore-keyfile", settings.client_certificate[1]),
        *("--log-level", settings.log_level),
        *("--parent-pid", str(os.getpid())),
    )
    if startup.bootstrap is not None:
        command += ["--bootstrap", str(startup.bootstrap)]
    for address in settings.other_managers:
        command += ["--join", address]
    if startup.force_new_cluster:
        command += ["--force-new-cluster"]
    return command


class ManagerRunner:
    """Runs the manager and restarts it when it exits, unless the exit status forbids a restart."""

    def __init__(self, settings: ManagerSettings, startup: ManagerStartup, group: TaskGroup) -> None:
        self._settings = settings
        self._group = group
        self._startup = startup
        #: Whether recovery as the only manager is still pending. A locked manager must be unlocked first.
        self._recovery_pending = False
        self._child = self._new_child()
        self._task = group.create_task(self._child.run(), name="manager-process")

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._child.pid is not None

    @property
    def locked(self) -> bool:
        """Whether the manager is waiting for the unlock key."""
        return self._child.last_status == EXIT_LOCKED

    @property
    def failure(self) -> str:
        """The reason why the manager is not being restarted, or an empty string."""
        if self.locked:
            return "the cluster is locked: run orch cluster unlock with the key that `orch cluster lock` printed"
        if self._child.last_status == EXIT_REMOVED:
            return "the cluster removed this manager: run orch cluster leave --force, then join again"
        return self._child.failure

    @property
    def problem(self) -> tuple[str, str] | None:
        """What keeps the running manager from working and what to do about it, or None. The manager keeps trying."""
        try:
            fields = json.loads((self._settings.run_dir / _PROBLEM_FILE).read_bytes())
        except FileNotFoundError:
            return None
        return fields["reason"], fields["advice"]

    @property
    def unavailable_reason(self) -> str:
        """The reason to stop waiting for the manager (a fatal exit or a crash loop), or an empty string."""
        if self.failure or self._child.restarts < MAX_STARTUP_CRASHES:
            return self.failure
        status = self._child.last_status
        return (
            f"the manager process exited {self._child.restarts} times, most recently with exit status "
            f"{status}; see its log"
        )

    def mark_started(self) -> None:
        """Records that the manager has its state, so that later starts omit the startup options."""
        self._startup = ManagerStartup()
        self._recovery_pending = False

    async def unlock(self, key: str) -> None:
        """Restarts a locked manager with a key. The key stays on a tmpfs until the process has read it."""
        path = self._settings.run_dir / UNLOCK_KEY_FILE
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as handle:
            handle.write(key)
        await self.restart()

    async def force_new_cluster(self) -> None:
        """Restarts the process as the cluster's only manager."""
        self._recovery_pending = True
        await self.restart()

    async def restart(self) -> None:
        """Restarts the process."""
        await self.stop()
        startup = replace(self._startup, force_new_cluster=self._recovery_pending)
        self._child = self._new_child(startup)
        self._task = self._group.create_task(self._child.run(), name="manager-process")

    async def stop(self) -> None:
        """Stops the process and does not restart it."""
        # An earlier caller may have been cancelled. A second cancellation would abandon the wait for the process.
        if not self._task.cancelling():
            self._task.cancel()
        await asyncio.wait({self._task})
        (self._settings.run_dir / _PROBLEM_FILE).unlink(missing_ok=True)

    def _new_child(self, startup: ManagerStartup | None = None) -> ChildProcess:
        command = manager_command(self._settings, startup or self._startup)
        restart_command = manager_command(self._settings, replace(self._startup, force_new_cluster=False))
        fatal = (EXIT_STATE_UNUSABLE, EXIT_LOCKED, EXIT_REMOVED)
        return ChildProcess("manager", command, restart_command=restart_command, fatal_exit_codes=fatal)
