"""Lists and deletes the volumes of a stack. The leader decides which volumes may be deleted."""

from collections.abc import Callable, Sequence
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch_proto import defaults
from orch_proto.control_pb2 import ListStackVolumesRequest, RemoveStackVolumeRequest, StackVolume
from orch_rpc.errors import FailedPrecondition, PermissionDenied, rpc_errors
from orch_support.text import first_few

#: The timeout of these calls. It allows for the leader to query the nodes both before and after the deletion.
_TIMEOUT_S: Final = (defaults.RPC_TIMEOUT_MS + 2 * defaults.NODE_CALL_TIMEOUT_MS + defaults.DISK_CALL_TIMEOUT_MS) / 1000
_NAMES_SHOWN: Final = 5


async def list_stack_volumes(connection: Connection, stack: str) -> list[StackVolume]:
    """Returns each node's copy of a stack's volumes, and sends a notice that names any unreachable nodes.

    This implements `Stacks.volumes`.
    """
    try:
        with rpc_errors(f"list the volumes of stack {stack}"):
            request = ListStackVolumesRequest(stack=stack)
            response = await connection.control.ListStackVolumes(request, timeout=_TIMEOUT_S)
    except PermissionDenied as error:
        advice = f"only admins delete named volumes: omit --volumes, and have one run orch stack rm --volumes {stack}"
        raise PermissionDenied(f"cannot delete the volumes of stack {stack}", error.why, advice) from error
    if response.unreachable_nodes:
        nodes = first_few(list(response.unreachable_nodes), _NAMES_SHOWN)
        connection.on_notice(Notice(f"cannot reach {nodes}", f"any volumes of stack {stack} stay there"))
    return list(response.volumes)


async def remove_stack_volumes(
    connection: Connection,
    stack: str,
    listed: Sequence[StackVolume],
    on_result: Callable[[StackVolume], object] | None,
) -> list[StackVolume]:
    """Deletes the listed copies of a removed stack's volumes, and returns the copies that were deleted.

    Copies with a ``keep_reason`` are skipped. If a copy has an ``obstacle``, `FailedPrecondition` is raised after the
    other copies have been deleted. This implements `Stacks.remove_volumes`.
    """
    node_ids: dict[str, list[str]] = {}
    for copy in listed:
        if not copy.keep_reason and not copy.obstacle:
            node_ids.setdefault(copy.name, []).append(copy.node_id)
    remaining = [copy for copy in listed if copy.obstacle and copy.name not in node_ids]
    deleted = []
    for name, ids in node_ids.items():
        request = RemoveStackVolumeRequest(stack=stack, volume=name, node_ids=ids)
        with rpc_errors(f"remove the volume {name}"):
            response = await connection.control.RemoveStackVolume(request, timeout=_TIMEOUT_S)
        for copy in response.volumes:
            if copy.obstacle:
                remaining.append(copy)
                continue
            if not copy.keep_reason:
                deleted.append(copy)
            if on_result:
                on_result(copy)
    if remaining:
        why = first_few([f"{copy.name} on {copy.node} ({copy.obstacle})" for copy in remaining], _NAMES_SHOWN)
        advice = f"when that has changed, run: orch stack rm --volumes {stack}"
        raise FailedPrecondition(f"cannot delete all volumes of stack {stack}", why, advice)
    return deleted
