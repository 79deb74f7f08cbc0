"""Starts the keeper (the container shim) as a daemon, and replaces outdated runtime processes after an upgrade.

The agent and the command line call these functions.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from orch_kernel import fdstore
from orch_kernel.interpreter import python_module
from orch_runtime.client import RuntimeClient
from orch_runtime.code_version import code_version
from orch_runtime.errors import RuntimeUnavailable
from orch_runtime.log import log_location, logs_to_journal
from orch_runtime.names import DEFAULT_POOL_SIZE, SOCKET_NAME


def keeper_argv(
    root: str,
    cgroup_parent: str,
    *,
    managed_processes: Mapping[str, Sequence[str]] | None = None,
    on_demand_processes: Mapping[str, Sequence[str]] | None = None,
    pool_size: int = DEFAULT_POOL_SIZE,
) -> list[str]:
    """Returns the command line that runs a keeper (the container shim) in the foreground.

    `managed_processes` and `on_demand_processes` map names to the command lines of further processes for the keeper to
    run. An on-demand process runs only while it is enabled.
    """
    argv = python_module("orch_runtime.keeper", "--root", root, "--cgroup-parent", cgroup_parent)
    argv += ["--pool", str(pool_size)]
    for name, command in (managed_processes or {}).items():
        argv += ["--managed", f"{name}={json.dumps(list(command))}"]
    for name, command in (on_demand_processes or {}).items():
        argv += ["--managed-on-demand", f"{name}={json.dumps(list(command))}"]
    return argv


def is_listening(root: str) -> bool:
    """Returns whether the runtime's socket accepts connections."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(f"{root}/{SOCKET_NAME}")
        except OSError:
            return False
        return True


def is_keeper_running(root: str) -> bool:
    """Returns whether a keeper (the container shim) is running for the directory `root`, by probing its lock file.

    A listening socket would not prove that, because a supervisor can briefly outlive its keeper.
    """
    try:
        fd = os.open(f"{root}/keeper.lock", os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def _daemonise(argv: list[str], log_path: str) -> None:
    """Starts `argv` as a daemon with a double fork, in a new session and with only its log open."""
    child = os.fork()
    if child:
        os.waitpid(child, 0)
        return
    try:
        os.setsid()
        if os.fork():
            os._exit(0)
        os.chdir("/")
        log = 2 if logs_to_journal() else os.open(log_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        null = os.open("/dev/null", os.O_RDONLY)
        os.dup2(null, 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.closerange(3, 65536)
        os.execv(argv[0], argv)
    finally:
        os._exit(127)


def _replace_outdated_supervisor(root: str, deadline: float) -> None:
    """Stops a supervisor that predates the last upgrade and waits for the keeper to start a new one."""
    old = _version(root)
    if old is None or old["code"] == code_version():
        return
    os.kill(int(old["pid"]), signal.SIGTERM)
    while True:
        new = _version(root)
        if new is not None and new["pid"] != old["pid"]:
            return
        if time.monotonic() > deadline:
            raise RuntimeUnavailable(f"the runtime did not restart after the upgrade; see {log_location(root)}")
        time.sleep(0.005)


def _stop_incompatible_keeper(root: str, deadline: float) -> None:
    """Stops the running keeper if it uses a different protocol version, and waits for it to exit.

    The keeper's containers keep running.
    """
    old = _version(root) if is_keeper_running(root) else None
    if old is None or old["keeper_protocol"] == fdstore.PROTOCOL_VERSION:
        return
    os.kill(int(old["keeper_pid"]), signal.SIGTERM)
    while is_keeper_running(root):
        if time.monotonic() > deadline:
            raise RuntimeUnavailable(
                f"the container shim of another version did not stop: kill process {old['keeper_pid']}"
            )
        time.sleep(0.005)


def _version(root: str) -> Mapping[str, Any] | None:
    try:
        with RuntimeClient(f"{root}/{SOCKET_NAME}") as client:
            return client.version()
    except RuntimeUnavailable:
        return None


def ensure_keeper(
    root: str,
    cgroup_parent: str,
    *,
    managed_processes: Mapping[str, Sequence[str]] | None = None,
    on_demand_processes: Mapping[str, Sequence[str]] | None = None,
    pool_size: int = DEFAULT_POOL_SIZE,
    launch_prefix: Sequence[str] = (),
    timeout_s: float = 60.0,
) -> None:
    """Starts a keeper (the container shim) for `root` if none is running, and waits until its supervisor is listening.

    A supervisor that runs outdated code is replaced, and the new one adopts its containers. `launch_prefix` is
    prepended to the command that starts the keeper.

    Raises:
        RuntimeUnavailable: The runtime did not respond within `timeout_s` seconds.
    """
    deadline = time.monotonic() + timeout_s
    _stop_incompatible_keeper(root, deadline)
    if is_keeper_running(root) and is_listening(root):
        _replace_outdated_supervisor(root, deadline)
        return
    os.makedirs(root, 0o700, exist_ok=True)
    log_path = f"{root}/keeper.log"
    command = keeper_argv(
        root,
        cgroup_parent,
        managed_processes=managed_processes,
        on_demand_processes=on_demand_processes,
        pool_size=pool_size,
    )
    # Daemonise from a fresh process. Forking the caller is unsafe because gRPC threads may hold locks.
    launcher = [*launch_prefix, *python_module("orch_runtime.daemon", log_path, *command)]
    subprocess.run(launcher, check=True, timeout=timeout_s, stdin=subprocess.DEVNULL)
    while not (is_keeper_running(root) and is_listening(root)):
        if time.monotonic() > deadline:
            raise RuntimeUnavailable(
                f"the runtime did not respond within {timeout_s:g} s of starting its shim; see {log_location(root)}"
            )
        time.sleep(0.005)


if __name__ == "__main__":
    _daemonise(sys.argv[2:], sys.argv[1])
