"""Starts and supervises the node's manager process, and interprets its exit status."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from orch_agent.host.processes import ChildProcess, python_module

EXIT_STATE_UNUSABLE: Final = 3
#: The manager's state is encrypted and no valid unlock key was provided.
EXIT_LOCKED: Final = 4
#: The manager was removed from the cluster.
EXIT_REMOVED: Final = 5
#: The number of crashes during startup after which callers stop waiting for the manager.
MOST_EARLY_DEATHS: Final = 4
_UNLOCK_KEY_FILE: Final = "unlock.key"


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
    #: The ``host:port`` at which they reach it.
    advertise_address: str
    #: The address for /metrics. Empty disables the endpoint.
    metrics_address: str
    #: The manager's log level.
    log_level: str


@dataclass(frozen=True, slots=True)
class ManagerStartup:
    """Specifies how a manager obtains its initial state. The defaults suit a manager that already has state."""

    #: A file with the initial objects of a new cluster.
    bootstrap: Path | None = None
    #: The ``host:port`` of a manager in the cluster to join.
    join: str = ""
    #: Whether to turn the existing state into a single-manager cluster.
    force_new_cluster: bool = False


def manager_command(settings: ManagerSettings, beginning: ManagerStartup) -> list[str]:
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
        *("--unlock-key-file", str(settings.run_dir / _UNLOCK_KEY_FILE)),
        *("--log-level", settings.log_level),
        *("--parent-pid", str(os.getpid())),
    )
    if beginning.bootstrap is not None:
        command += ["--bootstrap", str(beginning.bootstrap)]
    if beginning.join:
        command += ["--join", beginning.join]
    if beginning.force_new_cluster:
        command += ["--force-new-cluster"]
    return command


class ManagerChild:
    """Runs the manager and restarts it when it exits, unless the exit status forbids a restart."""

    def __init__(self, settings: ManagerSettings, beginning: ManagerStartup, group: asyncio.TaskGroup) -> None:
        self._settings = settings
        self._group = group
        self._beginning = beginning
        #: Whether recovery as the only manager is still pending. A locked manager must be unlocked first.
        self._goes_on_alone = False
        self._child = self._new_child()
        self._life = group.create_task(self._child.run(), name="manager-process")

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
    def why_not_running(self) -> str:
        """The reason to stop waiting for the manager (a fatal exit or a crash loop), or an empty string."""
        if self.failure or self._child.restarts < MOST_EARLY_DEATHS:
            return self.failure
        status = self._child.last_status
        return (
            f"the manager process exited {self._child.restarts} times, most recently with exit status "
            f"{status}; see its log"
        )

    def has_begun(self) -> None:
        """Records that the manager has its state, so that later starts omit the startup options."""
        self._beginning = ManagerStartup()
        self._goes_on_alone = False

    async def unlock(self, key: str) -> None:
        """Restarts a locked manager with a key. The key stays on a tmpfs until the process has read it."""
        path = self._settings.run_dir / _UNLOCK_KEY_FILE
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as handle:
            handle.write(key)
        await self.restart()

    async def go_on_alone(self) -> None:
        """Restarts the process as the cluster's only manager."""
        self._goes_on_alone = True
        await self.restart()

    async def restart(self) -> None:
        """Restarts the process."""
        await self.stop()
        beginning = replace(self._beginning, force_new_cluster=self._goes_on_alone)
        self._child = self._new_child(beginning)
        self._life = self._group.create_task(self._child.run(), name="manager-process")

    async def stop(self) -> None:
        """Stops the process and does not restart it."""
        # An earlier caller may have been cancelled. A second cancellation would abandon the wait for the process.
        if not self._life.cancelling():
            self._life.cancel()
        await asyncio.wait({self._life})

    def _new_child(self, beginning: ManagerStartup | None = None) -> ChildProcess:
        first = manager_command(self._settings, beginning or self._beginning)
        again = manager_command(self._settings, replace(self._beginning, force_new_cluster=False))
        fatal = (EXIT_STATE_UNUSABLE, EXIT_LOCKED, EXIT_REMOVED)
        return ChildProcess("manager", first, command_again=again, fatal_exit_codes=fatal)
