"""Starts a node's daemon in the node's namespaces, and queries it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import time
from collections import deque
from typing import Final

from orch import FailedPrecondition, OutcomeUnknown, Unavailable, connect_daemon
from orch_model.cluster_settings import ACME_DIRECTORY_VARIABLE, ACME_OFF, LOCAL_CLIENTS_VARIABLE
from orch_model.shortages import IGNORED_DISK_VARIABLE, POOL_HEADROOM_VARIABLE
from orch_playground import etcd, record, tools
from orch_playground.layout import NodeLayout
from orch_playground.processes import ProcessId, identify
from orch_playground.record import PlaygroundRecord
from orch_proto import daemon_pb2

_POOL_HEADROOM_BYTES: Final = 512 << 20
_START_TIMEOUT_S: Final = 30.0
_CALL_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.02
_SHOWN_LOG_LINES: Final = 15

# Set the hostname in the UTS namespace, so that every process on the node sees it.
_NAMED_START: Final = 'hostname "$0" && exec "$@"'


def start(playground: PlaygroundRecord, node: NodeLayout) -> ProcessId:
    """Starts the node's daemon in the background, with its output appended to the node's log.

    Raises:
        FailedPrecondition: A tool is missing, or the daemon exited immediately.
    """
    node.state_dir.mkdir(parents=True, exist_ok=True)
    node.run_dir.mkdir(parents=True, exist_ok=True)
    if playground.share_images and not node.is_etcd:
        playground.layout.images.mkdir(exist_ok=True)
        with contextlib.suppress(FileExistsError):
            node.images.symlink_to(playground.layout.images)
    command = [
        *(tools.find("nsenter"), f"--net={node.namespace_path}", "--"),
        *(tools.find("unshare"), "--uts", "--", "sh", "-c", _NAMED_START, node.hostname),
        *(etcd.command(playground.layout, node) if node.is_etcd else _orchd_command(playground, node)),
    ]
    environment = {**os.environ, ACME_DIRECTORY_VARIABLE: ACME_OFF}  # also for a cluster that is created later
    environment.setdefault(LOCAL_CLIENTS_VARIABLE, str(playground.layout.gateway))
    environment.setdefault(IGNORED_DISK_VARIABLE, str(node.state_dir.parent))  # it has the shared images
    environment.setdefault(POOL_HEADROOM_VARIABLE, str(_POOL_HEADROOM_BYTES))
    with node.log_file.open("ab") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", env=environment, start_new_session=True
        )
    identity = identify(process.pid)
    if identity is None:
        raise start_error(node, f"it exited immediately with status {process.wait()}")
    record.save_daemon(node, identity)
    return identity


def _orchd_command(playground: PlaygroundRecord, node: NodeLayout) -> list[str]:
    command = [
        *(str(tools.scripts_directory() / "orchd"), "--state-dir", str(node.state_dir), "--run-dir", str(node.run_dir)),
        *("--cgroup-parent", node.cgroup_parent, "--hostname", node.hostname),
        *("--advertise-address", str(node.address)),
    ]
    if playground.show_metrics:
        command += ["--metrics-address", node.metrics_address]
        command += ["--manager-metrics-address", node.manager_metrics_address]
    return command


def log_tails(node: NodeLayout) -> list[str]:
    """Returns the last lines of each of the node's logs."""
    lines = []
    for path in [node.log_file, *sorted(node.run_dir.glob("*/*.log"))]:
        if path.exists():
            with path.open(encoding="utf-8", errors="replace") as file:
                lines += [f"{path.name}: {line.rstrip()}" for line in deque(file, _SHOWN_LOG_LINES)]
    return lines


def start_error(node: NodeLayout, why: str) -> FailedPrecondition:
    """Returns the error for a node that failed to start."""
    return FailedPrecondition(f"cannot start {node.hostname}", why, "see the log lines above")


async def wait_until_responsive(node: NodeLayout, identity: ProcessId) -> None:
    """Waits until the daemon responds on its socket, or a member of etcd listens.

    Raises:
        FailedPrecondition: The daemon exited or timed out.
    """
    deadline = time.monotonic() + _START_TIMEOUT_S
    while True:
        if not identity.is_alive():
            raise start_error(node, "its daemon exited")
        if node.is_etcd and await asyncio.to_thread(etcd.is_listening, node):
            return
        if node.daemon_socket.exists() and await info(node) is not None:
            return
        if time.monotonic() > deadline:
            raise start_error(node, f"its daemon did not respond within {_START_TIMEOUT_S:g} s")
        await asyncio.sleep(_POLL_S)


async def info(node: NodeLayout) -> daemon_pb2.NodeInfoResponse | None:
    """Returns the daemon's node info, or None if it does not respond in time."""
    identity = record.daemon_of(node)
    if identity is None or not identity.is_alive() or identity.is_stopped():
        return None
    try:
        async with connect_daemon(str(node.manager_socket)) as daemon:
            return await daemon.info(timeout_s=_CALL_TIMEOUT_S)
    except (Unavailable, OutcomeUnknown):
        return None
