"""Stops a network process or port proxy that is still running old code after an upgrade of orch.

The keeper then restarts the process with the new code.
"""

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
    """Stops the network process and the port proxy if they do not run the installed version of orch.

    Blocks until they have exited. The keeper then restarts them.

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
    """Returns the PIDs of this node's network process and port proxy, by Python module name.

    They are found by scanning /proc, because a process of another version may not answer requests.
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
    """Returns whether the process at a /proc path has the same root directory and user as this process.

    This excludes containers and other users' processes, which could imitate a command line.
    """
    return os.path.samestat((process / "root").stat(), own_root) and process.stat().st_uid == os.geteuid()


def _is_draining(pid: int) -> bool:
    """Returns whether a port proxy is only draining its old connections, which it does as a session leader."""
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
    except OSError, ValueError:
        return None


def _stop(pidfd: int, first: signal.Signals) -> None:
    exited = select.poll()
    exited.register(pidfd, select.POLLIN)
    for number in (first, signal.SIGKILL):
        descriptors.pidfd_send_signal(pidfd, number)
        if exited.poll(STOP_WAIT_S * 1000):
            return
