"""Starts a node's daemon in the node's namespaces, and queries it."""

import asyncio
import contextlib
import os
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from orch import FailedPrecondition, OutcomeUnknown, Unavailable, connect_daemon
from orch_model.cluster_settings import ACME_DIRECTORY_VARIABLE, ACME_OFF, LOCAL_CLIENTS_VARIABLE
from orch_model.resource_pressure import IGNORED_DISK_VARIABLE, POOL_HEADROOM_VARIABLE
from orch_playground import etcd, record, tools
from orch_playground.layout import NodeLayout
from orch_playground.processes import ProcessId, identify
from orch_playground.record import PlaygroundRecord
from orch_proto import daemon_pb2
from orch_support.cancellation import first_error_group
from orch_support.waiting import waiting_for

_POOL_HEADROOM_BYTES: Final = 512 << 20
_CALL_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.02
_SHOWN_LOG_LINES: Final = 15

#: The processes that `while_alive` watches. Each key is a node and the process's name for messages, such as "manager".
Processes = dict[tuple[NodeLayout, str], ProcessId]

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
        playground.layout.images.mkdir(mode=0o700, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            node.images.symlink_to(playground.layout.images)
    command = [
        *(tools.find("nsenter"), f"--net={node.namespace_path}", "--"),
        *(tools.find("unshare"), "--uts", "--", "sh", "-c", _NAMED_START, node.hostname),
        *(etcd.command(playground.layout, node) if node.is_etcd else _orchd_command(playground, node)),
    ]
    # The variable also applies to a cluster that is created later.
    environment = {**os.environ, ACME_DIRECTORY_VARIABLE: ACME_OFF}
    environment.setdefault(LOCAL_CLIENTS_VARIABLE, str(playground.layout.gateway))
    # The host's disk, which has the shared images, must not count as disk pressure on a node.
    environment.setdefault(IGNORED_DISK_VARIABLE, str(node.state_dir.parent))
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
        *("--advertise-addr", str(node.address)),
    ]
    if playground.show_metrics:
        command += ["--metrics-addr", node.metrics_address]
        command += ["--manager-metrics-addr", node.manager_metrics_address]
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


def report(text: str) -> None:
    """Prints a line of progress to standard error."""
    print(f"playground: {text}", file=sys.stderr)


@contextlib.asynccontextmanager
async def while_alive(processes: Processes) -> AsyncIterator[None]:
    """Watches playground processes during the block, and interrupts the block with an error if one of them exits.

    The block may add further processes to the dict.

    Raises:
        FailedPrecondition: A process exited.
    """

    async def watch() -> None:
        while True:
            for (node, part), identity in processes.items():
                if not identity.is_alive():
                    raise start_error(node, f"its {part} exited")
            await asyncio.sleep(_POLL_S)

    async with first_error_group() as group:
        watching = group.create_task(watch())
        yield
        watching.cancel()


async def wait_for(subject: str, find_obstacle: Callable[[], Awaitable[str]]) -> None:
    """Polls `find_obstacle` until it returns "", which means that `subject` is ready.

    Any other result says why the subject is not ready yet, and is printed for the user at intervals. There is no
    timeout, because a busy machine can exceed any limit. Call this inside `while_alive`, so that the wait ends if a
    process dies.
    """
    obstacle = "no response"
    with waiting_for(subject, lambda text: report(f"{text}: {obstacle}")):
        while True:
            try:
                obstacle = await find_obstacle()
            except (Unavailable, OutcomeUnknown) as error:
                obstacle = error.why or error.what
            if not obstacle:
                return
            await asyncio.sleep(_POLL_S)


async def wait_until_responsive(node: NodeLayout, identity: ProcessId) -> None:
    """Waits until a playground node's orchd responds on its socket, or until an etcd member listens on its port.

    Raises:
        FailedPrecondition: The daemon exited.
    """

    async def find_obstacle() -> str:
        if node.is_etcd:
            responds = await asyncio.to_thread(etcd.is_listening, node)
        else:
            responds = node.daemon_socket.exists() and await info(node) is not None
        return "" if responds else "its daemon is running, but does not respond yet"

    async with while_alive({(node, "daemon"): identity}):
        await wait_for(node.hostname, find_obstacle)


async def info(node: NodeLayout) -> daemon_pb2.NodeInfoResponse | None:
    """Queries a playground node's orchd for its node info. Returns None if orchd is down or does not respond."""
    identity = record.daemon_of(node)
    if identity is None or not identity.is_alive() or identity.is_stopped():
        return None
    try:
        async with connect_daemon(str(node.manager_socket)) as daemon:
            return await daemon.info(timeout_s=_CALL_TIMEOUT_S)
    except Unavailable, OutcomeUnknown:
        return None
