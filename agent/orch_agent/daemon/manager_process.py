"""Starts and supervises the node's manager process, and interprets its exit status."""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from orch_agent.daemon.manager_files import UNLOCK_KEY_FILE, ManagerFiles
from orch_agent.host.processes import ChildProcess, describe_exit
from orch_kernel.interpreter import python_module
from orch_kernel.process import CAP_NET_BIND_SERVICE
from orch_support.cancellation import TaskGroup
from orch_support.state_files import remove_file

EXIT_STATE_UNUSABLE: Final = 3
#: The manager's state is encrypted and no valid unlock key was provided.
EXIT_LOCKED: Final = 4
#: The manager was removed from the cluster.
EXIT_REMOVED: Final = 5
_FIRST_UNPRIVILEGED_PORT: Final = 1024
LOG_ADVICE: Final = "see orchd's log (under systemd: journalctl -u orchd)"


@dataclass(frozen=True, slots=True)
class ManagerSettings:
    """The manager options that stay the same across restarts."""

    #: The manager's files and account.
    files: ManagerFiles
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
    #: The ``host:port`` of each other manager. A new manager joins the cluster through them.
    other_managers: tuple[str, ...] = ()
    #: The paths of this node's client certificate for etcd and of its key. The paths may be empty.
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
    files = settings.files
    command = python_module(
        "orch_manager",
        *("--state-dir", str(files.manager_state_dir)),
        *("--run-dir", str(files.run_dir)),
        *("--private-socket", str(files.private_socket)),
        *("--identity-dir", str(files.state_dir)),
        *("--node-id", settings.node_id),
        *("--listen-address", settings.listen_address),
        *("--advertise-address", settings.advertise_address),
        *("--metrics-address", settings.metrics_address),
        *("--unlock-key-file", str(files.manager_run_dir / UNLOCK_KEY_FILE)),
        *("--problem-file", str(files.problem_file)),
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
    account = files.account
    if any(map(_has_privileged_port, (settings.listen_address, settings.metrics_address))):
        account = replace(account, capabilities=account.capabilities | 1 << CAP_NET_BIND_SERVICE)
    return account.command(command)


def _has_privileged_port(address: str) -> bool:
    port = address.rpartition(":")[2]
    return port.isdecimal() and 0 < int(port) < _FIRST_UNPRIVILEGED_PORT


class ManagerRunner:
    """Supervises this node's manager process, and restarts it when it exits.

    The process is not restarted if it exits because the cluster is locked, the manager was removed or its state is
    unusable.
    """

    def __init__(self, settings: ManagerSettings, startup: ManagerStartup, group: TaskGroup) -> None:
        self._settings = settings
        self._files = settings.files
        self._group = group
        self._startup = startup
        #: Held while a process runs, so that its replacement starts only after it has exited.
        self._process_lock = asyncio.Lock()
        self._is_stopped = False
        self._start(startup)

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
        """The reason why the manager process has stopped and is not being restarted, or "" if there is none."""
        if self.locked:
            return "the cluster is locked: run orch cluster unlock with its unlock key"
        if self._child.last_status == EXIT_REMOVED:
            return "the cluster removed this manager: run orch cluster leave --force, then join again"
        if self._child.last_status == EXIT_STATE_UNUSABLE and (problem := self.problem):
            return f"the manager process refused to run: {problem[0]}"
        return self._child.failure

    @property
    def problem(self) -> tuple[str, str] | None:
        """The problem that keeps the manager process from working or made it exit, as (reason, advice).

        The manager writes it to a file in the run directory. None if it has reported no problem.
        """
        return self._files.read_problem()

    @property
    def exits(self) -> int:
        """How many times the manager process has exited since it was last started, unlocked or told to recover."""
        return self._child.exits

    def explain_exit(self, retry_advice: str) -> tuple[str, str]:
        """Explains the manager process's last exit to the user, and returns (reason, advice).

        If the process crashed, the advice ends with `retry_advice`.
        """
        status = self._child.last_status
        assert status is not None
        if status in (EXIT_LOCKED, EXIT_REMOVED):
            return self.failure, ""
        reason = f"the manager process {describe_exit(status)}"
        cause, advice = self.problem or ("", "")
        if cause:
            reason += f": {cause}"
        advice = advice or LOG_ADVICE
        if not self.failure:
            advice += ". orchd restarts the manager automatically, and orch node info shows its state"
        return reason, f"{advice}. {retry_advice}"

    def remove_bootstrap_file(self) -> None:
        """Deletes the bootstrap file, which contains a new cluster's initial objects, if this manager has one.

        The file must not be left behind, because it includes the root CA's private key.
        """
        if self._startup.bootstrap is not None:
            remove_file(self._startup.bootstrap)
            self._startup = replace(self._startup, bootstrap=None)

    def unlock(self, key: str) -> None:
        """Restarts a locked manager process with the cluster's unlock key.

        The key is passed in a file on a tmpfs, where it stays until the process has read it.
        """
        path = self._files.run_dir / UNLOCK_KEY_FILE
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as handle:
            handle.write(key)
        # Repeat a recovery (--force-new-cluster) only if the process that was started for it was the one that found the
        # state locked.
        self._restart(force_new_cluster=self._startup.force_new_cluster and self.exits == 1)

    def force_new_cluster(self) -> None:
        """Restarts the manager process as the cluster's only manager, to recover from a loss of quorum."""
        self._restart(force_new_cluster=True)

    async def stop(self) -> None:
        """Stops the manager process for good, and waits until it has exited."""
        self._is_stopped = True
        self._cancel()
        async with self._process_lock:
            self._forget_problem()

    def _restart(self, *, force_new_cluster: bool) -> None:
        """Stops the manager process and starts a new one, unless `stop` has been called.

        The restart happens in the background, so that an interrupted command cannot leave the manager stopped.
        """
        if not self._is_stopped:
            self._cancel()
            self._start(replace(self._startup, force_new_cluster=force_new_cluster))

    def _cancel(self) -> None:
        # A second cancellation would abandon the wait for the process to exit.
        if not self._task.cancelling():
            self._task.cancel()

    def _start(self, startup: ManagerStartup) -> None:
        self._startup = startup
        self._child = ChildProcess(
            "manager",
            manager_command(self._settings, startup),
            restart_command=manager_command(self._settings, replace(startup, force_new_cluster=False)),
            fatal_exit_codes=(EXIT_STATE_UNUSABLE, EXIT_LOCKED, EXIT_REMOVED),
            before_start=self._hand_over,
            on_ready=self._files.publish_socket,
            on_exit=self._files.remove_socket,
        )
        self._task = self._group.create_task(self._run(self._child), name="manager-process")

    async def _run(self, child: ChildProcess) -> None:
        async with self._process_lock:
            self._forget_problem()
            await child.run()

    def _forget_problem(self) -> None:
        with suppress(OSError):
            self._files.problem_file.unlink()

    def _hand_over(self) -> None:
        self._files.remove_socket()  # An orchd that was killed has left it behind.
        self._files.hand_over()
        if self._startup.bootstrap is not None:
            with suppress(FileNotFoundError):  # It is deleted once the cluster exists.
                self._files.account.share(self._startup.bootstrap)
