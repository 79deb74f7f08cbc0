"""Serves the `orch.v1.Raft` API: membership calls for both datastores, and replication for the embedded datastore."""

from collections.abc import AsyncIterator, Callable
from typing import Any, Final, override

from orch_consensus.datastore import Member, MembershipAction, Suffrage
from orch_consensus.errors import MembershipError
from orch_manager.datastores import datastore_access, peer_node_id
from orch_manager.errors import LeaderRequired, translate_errors
from orch_manager.forwarding.leader import LeaderTracker
from orch_manager.members.changes import MembershipChanger
from orch_manager.members.roles import Roles
from orch_manager.state.autolock import current_key
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.store import Store
from orch_manager.upgrade.checks import check_manager_version
from orch_proto import defaults
from orch_proto import raft_pb2 as raft
from orch_proto.objects_pb2 import Cluster, Node
from orch_proto.raft_pb2_grpc import RaftServicer, RaftStub
from orch_raft.transport.service import RaftService
from orch_rpc.addresses import Address, parse_address
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrchError,
    PermissionDenied,
    Unavailable,
    rpc_errors,
)
from orch_rpc.tls import ManagerChannels

type _Context = Any
_DIAL_TIMEOUT_S: Final = defaults.NODE_CALL_TIMEOUT_MS / 1000


class MembershipHandler(RaftServicer):
    """The gRPC servicer for other managers' requests to join, and for their Raft messages.

    Args:
        store: the cluster state and its datastore.
        leader: tracks the current leader.
        changes: applies membership changes.
        roles: compares desired roles with Raft membership.
        channels: used to check that a joining manager is reachable.
        replication: returns the receiver of the embedded datastore's messages, or None on etcd.
    """

    def __init__(
        self,
        store: Store,
        leader: LeaderTracker,
        changes: MembershipChanger,
        roles: Roles,
        *,
        channels: ManagerChannels,
        replication: Callable[[], RaftService | None],
    ) -> None:
        self._store = store
        self._leader = leader
        self._changes = changes
        self._roles = roles
        self._channels = channels
        self._replication = replication

    # ---- replication ---------------------------------------------------------------------------------

    @override
    async def Stream(self, request_iterator: Any, context: _Context) -> AsyncIterator[raft.RaftStreamAck]:
        """Receives Raft messages from one peer."""
        async for ack in self._require_replication().Stream(request_iterator, context):
            yield ack

    @override
    async def Snapshot(self, request_iterator: Any, context: _Context) -> raft.RaftSnapshotAck:
        """Receives a snapshot from the leader."""
        return await self._require_replication().Snapshot(request_iterator, context)

    def _require_replication(self) -> RaftService:
        if (service := self._replication()) is None:
            raise Unavailable("cannot accept Raft messages", "this manager keeps the state in etcd")
        return service

    # ---- join ----------------------------------------------------------------------------------------

    @override
    async def GetDatastore(self, request: raft.GetDatastoreRequest, context: _Context) -> raft.GetDatastoreResponse:
        """Tells a joining manager which datastore the cluster uses.

        For etcd, the response has the connection settings and the encryption key. For the embedded datastore, it is
        empty.

        Raises:
            OrchError: the node's desired role is not manager, or no leader confirms that it is.
        """
        del request, context
        node_id = peer_node_id()
        what = f"cannot give node {node_id} access to the state"
        with translate_errors(what):
            await self._store.read_barrier()
        if not should_be_manager(self._store.get(Node, node_id)):
            raise PermissionDenied(what, "its desired role is not manager", f"orch node promote {node_id}")
        if (access := datastore_access(self._store.datastore)) is None:
            return raft.GetDatastoreResponse()
        return raft.GetDatastoreResponse(access=access, unlock_key=current_key(self._store.all(Cluster)))

    @override
    async def Join(self, request: raft.RaftJoinRequest, context: _Context) -> raft.RaftJoinResponse:
        """Adds a manager to the Raft group as a learner, or updates the address of an existing member.

        The reconciler promotes a learner to voter once it has caught up.

        Raises:
            OrchError: the node has not been promoted, is too old or unreachable, or has an unusable member ID.
        """
        what = f"cannot admit node {request.node_id} to the managers"
        current_call().require_node(request.node_id)
        if not self._leader.is_local:
            raise LeaderRequired(what)
        if not 0 < request.raft_id < 1 << 63:
            raise InvalidArgument(what, "the request has no valid member ID", "use a manager of this version")
        node = self._store.get(Node, request.node_id)
        if not should_be_manager(node):
            raise FailedPrecondition(what, "its desired role is not manager", f"orch node promote {request.node_id}")
        check_manager_version(request.version, what)
        address = _reachable_address(request.address, context, what)
        member = Member(request.raft_id, request.node_id, str(address), Suffrage.LEARNER)
        with translate_errors(what):
            async with self._changes.lock:
                try:
                    await self._admit(member, address, what)
                except MembershipError as error:
                    raise FailedPrecondition(what, str(error), "the node retries automatically") from error
        return raft.RaftJoinResponse(
            advice=self._store.datastore.quorum.size_warning(len(self._store.datastore.members))
        )

    async def _admit(self, member: Member, address: Address, what: str) -> None:
        status = self._store.datastore.status()
        known = next((item for item in status.members if item.raft_id == member.raft_id), None)
        if known is not None and known.node_id != member.node_id:
            raise PermissionDenied(
                what, "its member ID belongs to another node", "remove the manager's state and join again"
            )
        if known is not None and known.address == member.address:
            return
        if member.raft_id in status.removed_ids:
            raise FailedPrecondition(
                what,
                "this member was removed, and member IDs are never reused",
                "run orch cluster leave --force on that node and join again",
            )
        await self._dial_back(member.raft_id, address, what)
        if known is not None:
            await self._changes.apply(MembershipAction.UPDATE_ADDRESS, member)
            return
        for other in status.members:
            if other.node_id == member.node_id:
                # The node has a new member ID, so it has lost its state. Its old member's acknowledgements are no
                # longer valid, and that member must go.
                reason = self._roles.removal_problem(self._store, member.node_id)
                if reason:
                    raise FailedPrecondition(
                        what, f"its former member cannot be removed: {reason}", "restore the unreachable managers"
                    )
                await self._changes.apply(MembershipAction.REMOVE, other)
        await self._changes.apply(MembershipAction.ADD_LEARNER, member)

    async def _dial_back(self, raft_id: int, address: Address, what: str) -> None:
        """Checks that a joining manager is reachable. An unreachable member would endanger the quorum."""
        stub = RaftStub(self._channels.get(address))
        try:
            with rpc_errors("reach it"):
                await stub.Probe(raft.RaftProbeRequest(raft_id=raft_id), timeout=_DIAL_TIMEOUT_S)
        except OrchError as error:
            self._channels.drop(address)
            raise FailedPrecondition(
                what,
                f"it cannot be reached at {address} from the leader ({error.why or error.what})",
                "check --advertise-addr, and that the firewall lets managers reach each other",
            ) from error

    @override
    async def Probe(self, request: raft.RaftProbeRequest, context: _Context) -> raft.RaftProbeResponse:
        """Confirms that this manager has the requested member ID, even before it is a Raft member.

        The leader calls this to check that a joining manager is reachable at its advertised address.

        Raises:
            NotFound: this manager has another member ID.
        """
        del context
        if request.raft_id != self._store.datastore.status().member_id:
            raise NotFound("cannot confirm the member ID", "another manager has that address")
        return raft.RaftProbeResponse()


def _reachable_address(text: str, context: _Context, what: str) -> Address:
    """Returns the address at which to reach a joining manager.

    This is its advertised address, `text`. If that is a wildcard such as 0.0.0.0, the connection's source IP is used
    with the advertised port.
    """
    address = parse_address(text, "the joiner's address")
    if not address.is_unspecified:
        return address
    kind, _, rest = str(context.peer()).partition(":")
    # The peer of a forwarded call is another manager.
    if kind not in ("ipv4", "ipv6") or current_call().caller.forwarded_by:
        raise InvalidArgument(what, "it advertises no usable address", "set one with --advertise-addr ADDRESS")
    return Address(rest.rpartition(":")[0].strip("[]").replace("%5B", "").replace("%5D", ""), address.port)
