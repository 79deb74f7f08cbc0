"""Restores a manager's state from a backup before the manager starts.

Only the manager package knows the backup format, so a separate process reads it. That process writes the state and
issues a node certificate from the root CA in the backup.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Final

from orch_agent.daemon.addresses import NodeAddresses
from orch_agent.host.membership import NodeMembership
from orch_kernel.interpreter import python_module
from orch_rpc.errors import InvalidArgument

_WAIT_S: Final = 120.0


async def restore_state(backup: Path, state_dir: Path, addresses: NodeAddresses) -> NodeMembership:
    """Creates the state of a single-manager cluster from a backup.

    Args:
        backup: the backup file.
        state_dir: the state directory of this node, which must not be in a cluster.
        addresses: this node's addresses.

    Returns:
        The node's membership. The node replaces the manager that created the backup.

    Raises:
        InvalidArgument: the file is not a backup or is damaged. Any partial state is removed.
    """
    command = python_module(
        "orch_manager.restore",
        *("--backup", str(backup)),
        *("--state-dir", str(state_dir / "manager")),
        *("--identity-dir", str(state_dir)),
        *("--advertise-address", str(addresses.advertise)),
    )
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(_WAIT_S):
            output, errors = await process.communicate()
    except BaseException:
        process.kill()
        await process.wait()
        raise
    if process.returncode != 0:
        await asyncio.to_thread(shutil.rmtree, state_dir / "manager", ignore_errors=True)
        last = errors.decode(errors="replace").strip().splitlines()[-1:] or ["no error output"]
        raise InvalidArgument(
            "cannot restore the cluster", last[0], "specify a complete file created by orch cluster backup"
        )
    restored = json.loads(output)
    return addresses.membership(str(restored["node_id"]), str(restored["cluster_id"]))
