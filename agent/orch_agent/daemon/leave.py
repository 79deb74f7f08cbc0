"""Demotes a manager before its node leaves the cluster."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from orch_agent.host.membership import NodeMembership
from orch_proto import control_pb2 as control
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_proto.control_pb2_grpc import ControlStub
from orch_rpc.channels import is_listening, unix_channel
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable, rpc_errors
from orch_rpc.identity import FORMER_MANAGER_ADVICE
from orch_support import loggers

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

log = loggers.get("leaving")
_CALL_TIMEOUT_S: Final = 10.0
_WAIT_S: Final = 30.0
_POLL_S: Final = 0.1


class Departure(NamedTuple):
    """The outcome of a manager stepping down before its node leaves the cluster."""

    #: A message for the user about the consequences, or what to do next.
    note: str
    #: Whether this node is known to be the cluster's only manager.
    is_last: bool = False


async def step_down(socket: Path, membership: NodeMembership, *, force: bool, uses_etcd: bool) -> Departure:
    """Asks the cluster to demote this manager to a worker before the node leaves, and waits for the demotion.

    Args:
        socket: the local manager's socket.
        membership: this node's membership.
        force: leave even if that destroys the cluster or the other managers are unreachable.
        uses_etcd: whether the state is kept in etcd.

    Raises:
        FailedPrecondition: this is the last manager, or the other managers would lose quorum.
        Unavailable: the demotion did not complete in time.
    """
    try:
        async with asyncio.timeout(_WAIT_S), unix_channel(socket) as channel:
            if not is_listening(socket):
                raise Unavailable("this node's manager is not running")
            stub = ControlStub(channel)
            with rpc_errors("leave the cluster"):
                info = await stub.ClusterInfo(control.ClusterInfoRequest(), timeout=_CALL_TIMEOUT_S)
            if [member.node_id for member in info.members] == [membership.node_id]:
                if force:
                    note = "this was the last manager: stacks, secrets and configs were deleted; volumes were kept"
                    return Departure(note, is_last=True)
                raise FailedPrecondition(
                    "cannot leave",
                    "this node is the last manager: all stacks, secrets and configs would be lost (volumes are kept)",
                    "to leave anyway, use --force",
                )
            await _demote(stub, membership.node_id)
            await _wait_until_demoted(stub, membership.node_id)
    except (OrchError, TimeoutError) as error:
        if isinstance(error, FailedPrecondition) and not force:
            raise
        if not force:
            reason = str(error) or f"the cluster did not demote this node within {_WAIT_S:g} s"
            raise Unavailable(
                "cannot leave",
                reason,
                "check orch cluster info, or use --force to leave without notifying the other managers",
            ) from error
        log.warning("node.leave_forced", why=error)
        note = (
            f"the other managers were not notified ({error}): remove this node on one of them with orch node rm --force"
        )
        if uses_etcd:
            note += ". If there are none, the state remains in etcd until init or restore gets --datastore-overwrite"
        return Departure(note)
    return Departure(FORMER_MANAGER_ADVICE)


async def _demote(stub: ControlAsyncStub, node_id: str) -> None:
    with rpc_errors("leave the cluster"):
        found = await stub.Get(
            control.GetRequest(kind=types.OBJECT_KIND_NODE, reference=node_id), timeout=_CALL_TIMEOUT_S
        )
        node = found.object.node
        node.spec.desired_role = specs.NODE_ROLE_WORKER
        await stub.Update(
            control.UpdateRequest(
                kind=types.OBJECT_KIND_NODE,
                id=node.id,
                version_index=node.meta.version_index,
                spec=control.Spec(node=node.spec),
            ),
            timeout=_CALL_TIMEOUT_S,
        )


async def _wait_until_demoted(stub: ControlAsyncStub, node_id: str) -> None:
    """Waits until the leader has demoted this node, or until the local manager exits as a result."""
    while True:
        try:
            with rpc_errors("leave the cluster"):
                found = await stub.Get(
                    control.GetRequest(kind=types.OBJECT_KIND_NODE, reference=node_id), timeout=_CALL_TIMEOUT_S
                )
        except Unavailable:
            return  # The manager exited because it was removed from the Raft group.
        if found.object.node.role == specs.NODE_ROLE_WORKER:
            return
        await asyncio.sleep(_POLL_S)
