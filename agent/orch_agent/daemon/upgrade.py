"""Stops a network process or proxy that is still running old code after an upgrade. The keeper then restarts it."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
from pathlib import Path
from typing import Final

from orch_agent.host.processes import NETWORK_MODULE, PROXY_MODULE, STOP_WAIT_S
from orch_kernel import descriptors
from orch_network.client import NetworkClient
from orch_network.errors import NetworkError
from orch_network.limits import PROXY_DIRECTORY
from orch_network.protocol import OP_VERSION
from orch_network.version import PROXY_VERSION_FILE, installed_version
from orch_support import loggers

log = loggers.get("processes")
_PROC: Final = Path("/proc")


def replace_outdated_network_processes(root: Path) -> None:
    """Stops the processes that do not report the installed version, and blocks until they have exited.

    Args:
        root: the directory of the network process.
    """
    installed = installed_version()
    pids = network_process_ids(root)
    # Stop the proxy first, so that it never reads a port list written by a newer network process.
    for module, version_of, number in (
        (PROXY_MODULE, _proxy_version, signal.SIGUSR1),
        (NETWORK_MODULE, _network_version, signal.SIGTERM),
    ):
        if module in pids:
            with (
                contextlib.suppress(ProcessLookupError),
                os.fdopen(descriptors.pidfd_open(pids[module]), "rb", 0) as process,
            ):
                if (version := version_of(root)) != installed:
                    log.info("process.outdated", name=module, pid=pids[module], version=version or "unknown")
                    _stop(process.fileno(), number)


def network_process_ids(root: Path) -> dict[str, int]:
    """Returns the PIDs of a node's network process and proxy, by module name.

    It reads /proc because a process of another version may not answer.
    """
    directories = {NETWORK_MODULE: str(root), PROXY_MODULE: str(root / PROXY_DIRECTORY)}
    own_root = (_PROC / "self/root").stat()
    found = {}
    for process in _PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            for module, directory in directories.items():
                has_command = words[2:4] == ["-m", module] and directory in words
                if has_command and _is_own(process, own_root) and not _is_draining(int(process.name)):
                    found[module] = int(process.name)
    return found


def _is_own(process: Path, own_root: os.stat_result) -> bool:
    """Returns False for containers and other users' processes, which may imitate a command line."""
    return os.path.samestat((process / "root").stat(), own_root) and process.stat().st_uid == os.geteuid()


def _is_draining(pid: int) -> bool:
    """Returns whether a process leads its own session, as a draining proxy does."""
    return os.getsid(pid) == pid


def _network_version(root: Path) -> object:
    try:
        with NetworkClient(str(root / "network.sock")) as client:
            return client.call(OP_VERSION)
    except NetworkError:
        return None


def _proxy_version(root: Path) -> object:
    try:
        return json.loads((root / PROXY_DIRECTORY / PROXY_VERSION_FILE).read_bytes())
    except (OSError, ValueError):
        return None


def _stop(pidfd: int, first: signal.Signals) -> None:
    exited = select.poll()
    exited.register(pidfd, select.POLLIN)
    for number in (first, signal.SIGKILL):
        descriptors.pidfd_send_signal(pidfd, number)
        if exited.poll(STOP_WAIT_S * 1000):
            return
