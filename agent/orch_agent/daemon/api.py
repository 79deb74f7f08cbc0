"""The daemon's local API, served on a Unix socket. It manages this node rather than the cluster."""

import asyncio
import io
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any, Protocol, override

import grpc

from orch_agent.backups.restic import memory_file
from orch_agent.daemon.cluster_node import ClusterNode
from orch_agent.daemon.manager_state import StateBackup
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.target_restore import CANNOT_RESTORE, TargetReader
from orch_agent.firewall.needs import FirewallFacts
from orch_agent.firewall.openings import HostOpenings
from orch_agent.host.description import describe_node
from orch_agent.host.membership import NodeMembership
from orch_agent.local_control.scope import is_event_visible
from orch_proto import daemon_pb2 as daemon
from orch_proto import daemon_pb2_grpc, defaults
from orch_proto import specs_pb2 as specs
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.control_pb2 import ObjectEvent, ObjectEventsRequest
from orch_proto.version import VERSION
from orch_rpc.addresses import parse_address
from orch_rpc.backups import read_backup
from orch_rpc.errors import FailedPrecondition, InvalidArgument

type _Context = grpc.aio.ServicerContext[Any, Any]


class NodeDaemon(Protocol):
    """The daemon operations that the API exposes."""

    damage: FailedPrecondition | None
    hostname: str

    @property
    def member(self) -> ClusterNode | None:
        """The running `ClusterNode`, or None if this node is not a member of a cluster."""

    @property
    def state_dir(self) -> Path:
        """The directory for the node's state."""

    async def init_cluster(self, request: daemon.InitClusterRequest) -> daemon.InitClusterResponse:
        """Creates a single-manager cluster."""

    async def join_cluster(self, request: daemon.JoinClusterRequest) -> daemon.JoinClusterResponse:
        """Joins a cluster."""

    async def set_address(self, request: daemon.SetAddressRequest) -> NodeMembership:
        """Changes this node's addresses."""

    async def leave_cluster(self, *, force: bool) -> list[str]:
        """Stops all tasks and leaves the cluster. Returns notes for the user."""

    async def unlock_cluster(self, key: str) -> None:
        """Unlocks a locked manager."""

    async def recover_cluster(self) -> daemon.RecoverClusterResponse:
        """Makes this node the cluster's only manager."""

    async def check_restore(self) -> None:
        """Checks that a cluster may be restored on this node."""

    async def restore_cluster(
        self, request: daemon.RestoreClusterRequest, backup: StateBackup
    ) -> daemon.RestoreClusterResponse:
        """Restores a cluster from a backup."""

    def shut_down(self, *, remove_everything: bool) -> None:
        """Asks the daemon to exit."""


class DaemonService(daemon_pb2_grpc.DaemonServicer):
    """The gRPC service on orchd's local socket, which inspects this node and changes its cluster membership."""

    def __init__(self, node: NodeDaemon, options: DaemonOptions) -> None:
        self._options = options
        self._node = node
        self._restoring: asyncio.Task[daemon.RestoreClusterResponse] | None = None

    @override
    async def NodeInfo(self, request: daemon.NodeInfoRequest, context: _Context) -> daemon.NodeInfoResponse:
        """Returns this node's membership state, role and version, and optionally a summary of the host."""
        member = self._node.member
        info = daemon.NodeInfoResponse(state=daemon.MEMBERSHIP_STATE_INACTIVE)
        if member is not None:
            info = describe(member)
        if self._node.damage is not None:
            info.state = daemon.MEMBERSHIP_STATE_ERROR
            info.error = str(self._node.damage)
        if request.with_host:
            if member is None:
                info.host.description.CopyFrom(describe_node(self._node.hostname, ""))
            else:
                info.host.CopyFrom(await member.agent.host_summary())
            info.host.state_dir = str(self._node.state_dir)
        info.hostname = self._node.hostname
        info.version = VERSION
        return info

    @override
    async def ContainerEvents(self, request: ObjectEventsRequest, context: _Context) -> AsyncIterator[ObjectEvent]:
        """Streams the events of this node's containers."""
        if (member := self._node.member) is not None:
            view = member.agent.local_view
            async for event in view.events.history.read(request):
                if is_event_visible(event, view.teams()):
                    yield event

    @override
    async def InitCluster(self, request: daemon.InitClusterRequest, context: _Context) -> daemon.InitClusterResponse:
        """Creates a single-manager cluster."""
        return await self._node.init_cluster(request)

    @override
    async def JoinCluster(self, request: daemon.JoinClusterRequest, context: _Context) -> daemon.JoinClusterResponse:
        """Joins a cluster."""
        return await self._node.join_cluster(request)

    @override
    async def SetAddress(self, request: daemon.SetAddressRequest, context: _Context) -> daemon.SetAddressResponse:
        """Changes this node's addresses."""
        new = await self._node.set_address(request)
        return daemon.SetAddressResponse(
            advertise_address=new.advertise_address, data_path_address=new.data_path_address
        )

    @override
    async def LeaveCluster(self, request: daemon.LeaveClusterRequest, context: _Context) -> daemon.LeaveClusterResponse:
        """Leaves the cluster."""
        return daemon.LeaveClusterResponse(notes=await self._node.leave_cluster(force=request.force))

    @override
    async def UnlockCluster(
        self,
        request: daemon.UnlockClusterRequest,
        context: _Context,
    ) -> daemon.UnlockClusterResponse:
        """Unlocks a locked manager."""
        await self._node.unlock_cluster(request.unlock_key)
        return daemon.UnlockClusterResponse()

    @override
    async def RecoverCluster(
        self,
        request: daemon.RecoverClusterRequest,
        context: _Context,
    ) -> daemon.RecoverClusterResponse:
        """Recovers a cluster that has lost quorum, by making this node its only manager."""
        return await self._node.recover_cluster()

    @override
    async def CheckRestore(self, request: daemon.CheckRestoreRequest, context: _Context) -> daemon.CheckRestoreResponse:
        """Checks that a cluster may be restored on this node, without changing anything."""
        await self._node.check_restore()
        return daemon.CheckRestoreResponse()

    @override
    async def RestoreCluster(self, request_iterator: Any, context: _Context) -> daemon.RestoreClusterResponse:
        """Restores a cluster from a streamed backup."""
        state = io.BytesIO()
        first = await _receive(request_iterator, state)
        return await self._restore(first, state.getvalue())

    @override
    async def RestoreFromTarget(
        self, request: daemon.RestoreFromTargetRequest, context: _Context
    ) -> AsyncIterator[daemon.RestoreProgress]:
        """Restores a cluster's images and state from a backup target, and streams the progress.

        If this node is already a manager of the backed-up cluster, only the missing images are restored.
        """
        del context
        reader = TargetReader(request, self._options)
        saved, state, warnings = await reader.read_state()
        for warning in warnings:
            yield daemon.RestoreProgress(warning=warning)
        cluster_id = (await asyncio.to_thread(read_backup, io.BytesIO(state))).header.cluster_id
        if self._restoring is not None:  # An interrupted command may have left its restore running.
            await asyncio.wait([self._restoring])
        member = self._node.member
        if member is not None and member.membership.cluster_id != cluster_id:
            raise FailedPrecondition(CANNOT_RESTORE, "this node is in another cluster", "run this on a new host")
        async with aclosing(reader.load_images(saved.image_ids)) as reports:
            async for report in reports:
                yield report
        await asyncio.to_thread(reader.name_base_images, saved)
        result = daemon.RestoreClusterResponse(cluster_id=cluster_id)
        if member is None or not member.is_manager:
            only_node = "" if request.keep_nodes else self._node.hostname
            result = await self._restore(request.options, state, request.target, only_node)
            result.state_time_unix_ms = saved.time_unix_ms
        else:
            result.node_id = member.membership.node_id
        yield daemon.RestoreProgress(result=result)

    async def _restore(
        self,
        request: daemon.RestoreClusterRequest,
        state: bytes,
        target: BackupTarget | None = None,
        only_node: str = "",
    ) -> daemon.RestoreClusterResponse:
        """Restores a cluster's state, and continues if the client disconnects.

        An interruption could leave a surviving worker without its agent, or with a manager's certificate and no state.
        """

        async def restore() -> daemon.RestoreClusterResponse:
            with _secret_file(state) as file, _secret_file((target or BackupTarget()).SerializeToString()) as settings:
                backup = StateBackup(file, settings if target is not None else None, only_node)
                return await self._node.restore_cluster(request, backup)

        self._restoring = asyncio.create_task(restore(), name="cluster-restore")
        return await asyncio.shield(self._restoring)

    @override
    async def HostFirewall(self, request: daemon.HostFirewallRequest, context: _Context) -> daemon.HostFirewallResponse:
        """Lists what the host's firewall must let in, after opening or closing it as requested."""
        options = self._options
        if options.is_rootless:
            reason = "this orchd runs without root, so it can neither read nor change the firewall"
            raise InvalidArgument("cannot configure the firewall", reason, "open the published ports yourself")
        if (member := self._node.member) is not None:
            monitor = member.agent.openings
            return await (monitor.close() if request.remove else monitor.open(request.open))
        openings = HostOpenings(options.state_dir, is_automatic=options.firewall)
        if request.remove:
            return await asyncio.to_thread(openings.close)
        facts = FirewallFacts(manager_port=parse_address(options.listen_address).port)
        return await asyncio.to_thread(openings.open, request.open, facts)

    @override
    async def Shutdown(self, request: daemon.ShutdownRequest, context: _Context) -> daemon.ShutdownResponse:
        """Stops the daemon."""
        self._node.shut_down(remove_everything=request.remove_everything)
        return daemon.ShutdownResponse()


@contextmanager
def _secret_file(content: bytes) -> Iterator[Path]:
    """Creates an in-memory file with `content`, and yields a /proc path through which a child process can open it.

    This is for data that contains keys, which must not be written to disk.
    """
    with memory_file() as file:
        file.write(content)
        file.flush()
        yield Path("/proc/self").resolve() / "fd" / str(file.fileno())


async def _receive(parts: AsyncIterator[daemon.RestoreClusterRequest], stream: Any) -> daemon.RestoreClusterRequest:
    """Writes a backup that a client streams to a file, and returns the first message, which carries the options.

    Raises:
        InvalidArgument: the backup is empty or too large.
    """
    first: daemon.RestoreClusterRequest | None = None
    size = 0
    async for part in parts:
        if first is None:
            first = part
        size += len(part.data)
        if size > defaults.BACKUP_BYTES:
            raise InvalidArgument(
                "cannot restore", f"the backup exceeds the limit of {defaults.BACKUP_BYTES} bytes", ""
            )
        stream.write(part.data)
    if first is None or not size:
        raise InvalidArgument("cannot restore", "the backup is empty", "specify a file created by orch backup save")
    return first


def describe(member: ClusterNode) -> daemon.NodeInfoResponse:
    """Builds the `NodeInfo` response of a cluster member: its state, role, addresses and current error."""
    failure = member.manager.failure if member.manager is not None else ""
    connected = member.agent.session_connected
    state = daemon.MEMBERSHIP_STATE_ACTIVE if connected else daemon.MEMBERSHIP_STATE_PENDING
    if member.manager is not None and member.manager.locked:
        state = daemon.MEMBERSHIP_STATE_LOCKED
    elif failure or member.has_expired:
        state = daemon.MEMBERSHIP_STATE_ERROR
    error = failure or "; ".join(filter(None, member.manager_problem or ())) or member.agent.last_error
    return daemon.NodeInfoResponse(
        state=state,
        node_id=member.membership.node_id,
        cluster_id=member.membership.cluster_id,
        role=specs.NODE_ROLE_MANAGER if member.is_manager else specs.NODE_ROLE_WORKER,
        advertise_address=member.membership.advertise_address,
        manager_addresses=member.membership.managers,
        manager_socket=str(member.manager_socket) if member.is_manager else "",
        manager_running=member.manager is not None and member.manager.running,
        session_connected=connected,
        knows_all_containers=member.agent.knows_all_containers,
        awaits_network_check=member.agent.awaits_network_check,
        network_problems=member.agent.network_problems,
        error=" ".join(error.split()),
    )
