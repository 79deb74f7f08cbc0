"""Creates, restores and erases a manager's state while the manager is not running.

Only the manager package knows the formats and talks to etcd, so a separate process does the work.
"""

import asyncio
import json
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from orch_agent.daemon.addresses import NodeAddresses
from orch_agent.daemon.manager_files import UNLOCK_KEY_FILE, ManagerFiles
from orch_agent.daemon.manager_process import LOG_ADVICE
from orch_agent.daemon.options import DaemonOptions
from orch_agent.host.membership import NodeMembership
from orch_agent.host.processes import describe_exit
from orch_kernel.interpreter import python_module
from orch_proto.daemon_pb2 import InitClusterRequest, RestoreClusterRequest
from orch_rpc.errors import Internal, OrchError, from_call_error

#: The timeout for erasing the state. It is the only operation that has one, because a node must always be able to leave
#: its cluster.
_ERASE_WAIT_S: Final = 120.0
type _Request = InitClusterRequest | RestoreClusterRequest


@dataclass(frozen=True, slots=True)
class StateBackup:
    """A backup of a cluster's state to restore, with the options of the restore."""

    file: Path
    #: A file with the serialised `BackupTarget` that the backup came from, if any.
    target: Path | None = None
    #: If set, the restored cluster has only one new node, with this name. If empty, the nodes are kept, and this node
    #: becomes the manager that made the backup. A surviving worker ignores this.
    only_node: str = ""


def uses_etcd(state_dir: Path) -> bool:
    """Returns whether this node's manager keeps the cluster's state in etcd rather than in the embedded datastore."""
    return os.path.lexists(state_dir / "manager" / "datastore.json")


async def create_state(request: InitClusterRequest, files: ManagerFiles, membership: NodeMembership) -> NodeMembership:
    """Creates the empty state of a new cluster in etcd.

    Returns:
        The membership, with the paths of the etcd client certificate and key filled in.

    Raises:
        OrchError: etcd cannot be used. The node is unchanged.
    """
    arguments = ("--node-id", membership.node_id, "--cluster-id", membership.cluster_id)
    await _create("init", request, files, membership.advertise_address, *arguments)
    return _with_client_certificate(membership, request)


async def restore_state(
    request: RestoreClusterRequest,
    backup: StateBackup,
    options: DaemonOptions,
    addresses: NodeAddresses,
    *,
    worker: NodeMembership | None,
    volumes: Sequence[str],
) -> NodeMembership:
    """Creates the state of a single-manager cluster from a backup, and issues this node's certificate.

    Args:
        request: names the datastore, if any.
        backup: what to restore.
        options: the daemon's options.
        addresses: this node's addresses.
        worker: this node's membership, if it is a surviving worker. It then keeps its node ID.
        volumes: the volumes for which that worker has current data.

    Returns:
        The node's membership.

    Raises:
        OrchError: the file is not a complete backup, or etcd cannot be used. The node is unchanged.
    """
    arguments: tuple[str, ...] = ("--backup", str(backup.file), "--identity-dir", str(options.state_dir))
    arguments += ("--unlock-key-file", str(options.run_dir / UNLOCK_KEY_FILE))
    arguments += (f"--only-node={backup.only_node}",)
    if backup.target is not None:
        arguments += ("--target", str(backup.target))
    if worker is not None:
        arguments += ("--cluster-id", worker.cluster_id, "--node-id", worker.node_id, f"--node-name={options.hostname}")
        arguments += tuple(f"--volume={name}" for name in volumes)
    restored = await _create("restore", request, options.manager_files, str(addresses.advertise), *arguments)
    return _with_client_certificate(addresses.membership(restored["node_id"], restored["cluster_id"]), request)


async def erase_state(files: ManagerFiles) -> list[str]:
    """Deletes the cluster's state from etcd, if it is kept there. Returns notes for the user."""
    if not uses_etcd(files.state_dir):
        return []
    try:
        async with asyncio.timeout(_ERASE_WAIT_S):
            await _run("erase", files)
    except TimeoutError:
        return [f"cannot erase the cluster's state: it took longer than {_ERASE_WAIT_S:g} s; {LOG_ADVICE}"]
    except OrchError as error:
        return [str(error)]
    return ["the cluster's state was deleted from etcd"]


def _with_client_certificate(membership: NodeMembership, request: _Request) -> NodeMembership:
    spec = request.datastore
    return replace(membership, datastore_cert_file=spec.cert_file, datastore_key_file=spec.key_file)


async def _create(action: str, request: _Request, files: ManagerFiles, address: str, *arguments: str) -> Any:
    if request.overwrite_datastore:
        arguments += ("--overwrite",)
    try:
        spec = request.datastore.SerializeToString()
        return await _run(action, files, "--advertise-address", address, *arguments, spec=spec)
    except BaseException:
        await asyncio.to_thread(shutil.rmtree, files.manager_state_dir, ignore_errors=True)
        raise


async def _run(action: str, files: ManagerFiles, *arguments: str, spec: bytes = b"") -> Any:
    command = python_module("orch_manager.prepare", action, "--state-dir", str(files.manager_state_dir), *arguments)
    # A restore runs as root, because it writes the node's certificate. That is safe because the manager has no state
    # directory yet, in which it could have left links for root to follow.
    if action != "restore":
        with suppress(OSError):  # The process reports what it cannot use.
            await asyncio.to_thread(files.hand_over)
        command = files.account.command(command)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    try:
        result = json.loads((await process.communicate(spec))[0])
    except ValueError as error:
        reason = f"the process {describe_exit(await process.wait())}"
        raise Internal(f"cannot {action} the cluster's state", reason, LOG_ADVICE) from error
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if "error" in result:
        raise from_call_error(result["code"], result["error"])
    return result
