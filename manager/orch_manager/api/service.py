"""The gRPC servicer of the control API, which is defined in control.proto."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Any, override

from orch_consensus.errors import DatastoreFull
from orch_manager.api.autolock import Autolock
from orch_manager.api.backups import BackupApi
from orch_manager.api.cluster import ClusterApi
from orch_manager.api.cluster_status import cluster_status
from orch_manager.api.issuer_settings import list_zones, remove_zone, set_external_account, set_zone
from orch_manager.api.listing import Lister, view_of
from orch_manager.api.logins import list_logins, remove_login, set_login
from orch_manager.api.node_calls import call_nodes
from orch_manager.api.notification_receivers import ReceiverApi
from orch_manager.api.objects import ObjectApi
from orch_manager.api.rebalance import rebalance
from orch_manager.api.service_status import watch_service_status
from orch_manager.api.streams import StreamApi
from orch_manager.api.watching import watch
from orch_manager.audit.reader import AuditReader
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.authorization.scope import check_again
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.events.reader import EventReader
from orch_manager.migration.migrator import Migrator
from orch_manager.route_certificates.issuer import Issuer
from orch_manager.stacks.membership import current_author
from orch_manager.stacks.rollback import diff
from orch_manager.stacks.service import StackApi
from orch_manager.stacks.sources import read_source
from orch_manager.stacks.volumes import StackVolumeApi
from orch_manager.state.autolock import current_key, format_key
from orch_manager.state.queries import kind_of, redacted
from orch_manager.state.task_states import last_placed
from orch_manager.state.traffic import TrafficTable
from orch_manager.state.volumes.backups import settings_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.teams.calls import list_teams, remove_team, set_team
from orch_manager.volumes.calls import VolumeCalls
from orch_manager.volumes.operations.runner import visible_operations
from orch_manager.volumes.operations.service import VolumeTransferApi
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.services.modes import is_standalone
from orch_proto import backups_pb2
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlServicer
from orch_proto.node_pb2 import LogLines, RelayOutput
from orch_proto.objects_pb2 import Cluster, Operation, Service, Task
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authorization import current_call
from orch_rpc.caller_categories import is_reader
from orch_rpc.channels import STALE_METADATA
from orch_rpc.errors import Denial, Unavailable

type _Context = Any
_Receivers = control.ReceiversResponse
_Target = backups_pb2.BackupTargetResponse


class ControlService(ControlServicer):
    """The servicer that routes each control request to its handler.

    The handlers that take plain requests, such as `stacks` and `objects`, are public, so that a simulation can call
    them without gRPC.

    Args:
        store: the cluster state.
        lister: lists objects.
        stacks: handles stacks.
        objects: handles individual objects.
        streams: handles logs, exec and image data.
        calls: sends requests to nodes.
        volumes: completes the calls about volumes.
        transfers: exports, imports and moves volumes.
        cluster: handles cluster-level requests.
        audit: reads the audit log.
        events: reads the events.
        migration: moves the state to another datastore.
        receivers: handles the receivers of notifications.
        traffic: the requests that nodes have reported.
        issuer: obtains the certificates of routes.
        autolock: changes the unlock key.
        backups: handles backups and their target.
    """

    def __init__(
        self,
        store: Store,
        *,
        lister: Lister,
        stacks: StackApi,
        objects: ObjectApi,
        streams: StreamApi,
        calls: NodeCallClient,
        volumes: VolumeCalls,
        transfers: VolumeTransferApi,
        cluster: ClusterApi,
        audit: AuditReader,
        events: EventReader,
        migration: Migrator,
        receivers: ReceiverApi,
        traffic: TrafficTable,
        issuer: Issuer,
        autolock: Autolock,
        backups: BackupApi,
    ) -> None:
        self._store = store
        self._lister = lister
        self.stacks = stacks
        self.objects = objects
        self._streams = streams
        self._calls = calls
        self.volumes = volumes
        self._stack_volumes = StackVolumeApi(store, calls, volumes)
        self.transfers = transfers
        self.cluster = cluster
        self._audit = audit
        self._migration = migration
        self.events = events
        self.receivers = receivers
        self._traffic = traffic
        self._issuer = issuer
        self._autolock = autolock
        self.backups = backups

    async def _barrier(self, *, stale: bool) -> None:
        """Waits until this manager has applied all committed writes, so that the next reads are linearizable.

        It returns at once if `stale` is set, which means that the client accepts stale data.
        """
        if not stale:
            with translate_errors("cannot read the cluster's state"):
                await self._store.read_barrier()

    # ---- stacks --------------------------------------------------------------------------------------

    @override
    async def ApplyStack(self, request: control.ApplyStackRequest, context: _Context) -> control.ApplyStackResponse:
        """Deploys or rolls back a stack, and retries the certificate orders for its routes."""
        del context
        request.author = current_author()  # Never trust the author that the client has put in the request.
        response = await self.stacks.apply(request)
        if response.stack_id:
            await self._issuer.retry(self._store.find(Service, stack_id=response.stack_id))
        return response

    @override
    async def PlanStack(self, request: control.ApplyStackRequest, context: _Context) -> control.PlanStackResponse:
        """Returns what a deploy would change."""
        del context
        request.author = current_author()
        return await self.stacks.plan(request, read_only=is_reader(current_call().caller))

    @override
    async def GetStackSource(
        self, request: control.GetStackSourceRequest, context: _Context
    ) -> control.GetStackSourceResponse:
        """Returns the files and variables of the release that serves."""
        await self._barrier(stale=is_stale(context))

        def read() -> control.GetStackSourceResponse:
            check_again(self._store, request)
            return read_source(self._store, request, is_reader=is_reader(current_call().caller))

        return await in_thread(self._store, read)

    @override
    async def DiffStack(self, request: control.DiffStackRequest, context: _Context) -> control.DiffStackResponse:
        """Compares two releases of a stack, or one release with what is running."""
        await self._barrier(stale=is_stale(context))
        return await in_thread(self._store, lambda: diff(self._store, request))

    @override
    async def SetStackStopped(
        self, request: control.SetStackStoppedRequest, context: _Context
    ) -> control.SetStackStoppedResponse:
        """Stops or starts services of a stack."""
        del context
        return await self.stacks.set_stopped(request)

    @override
    async def RemoveStack(self, request: control.RemoveStackRequest, context: _Context) -> control.RemoveStackResponse:
        """Starts removing a stack."""
        del context
        return await self.stacks.remove(request)

    @override
    async def ListStackVolumes(
        self, request: control.ListStackVolumesRequest, context: _Context
    ) -> control.StackVolumesResponse:
        """Lists a stack's volumes, and says which of them may be deleted with the stack."""
        del context
        return await self._stack_volumes.plan(request.stack)

    @override
    async def RemoveStackVolume(
        self, request: control.RemoveStackVolumeRequest, context: _Context
    ) -> control.StackVolumesResponse:
        """Deletes a volume of a removed stack."""
        del context
        return await self._stack_volumes.remove(request)

    # ---- objects -------------------------------------------------------------------------------------

    @override
    async def Get(self, request: control.GetRequest, context: _Context) -> control.GetResponse:
        """Returns one object by its name or ID, with its secrets redacted."""
        await self._barrier(stale=request.stale or is_stale(context))
        kind = kind_of(request.kind)
        find = partial(resolve, self._store, kind, request.reference)
        # A lookup by exact ID is cheap enough for the event loop. For a team member it is not, because it turns into a
        # search if the object is another team's.
        is_exact = kind is Cluster or self._store.get(kind, request.reference) is not None
        item = find() if is_exact and not current_call().caller.team else await in_thread(self._store, find)
        return control.GetResponse(object=view_of(self._store, item, brief=False))

    @override
    async def List(self, request: control.ListRequest, context: _Context) -> control.ListResponse:
        """Lists the objects of one kind."""
        await self._barrier(stale=request.stale or is_stale(context))
        response = await in_thread(self._store, lambda: self._lister.answer(request))
        response.datastore_full = isinstance(self._store.datastore.status().problem, DatastoreFull)
        return response

    @override
    async def Create(self, request: control.CreateRequest, context: _Context) -> control.CreateResponse:
        """Creates one service, network, secret, config or volume."""
        del context
        created, warnings = await self.objects.create(request)
        return control.CreateResponse(object=redacted(created), warnings=warnings)

    @override
    async def Update(self, request: control.UpdateRequest, context: _Context) -> control.UpdateResponse:
        """Replaces an object's spec, or acts on a service: restart, roll back, pause, resume, promote or run."""
        del context
        updated, warnings = await self.objects.update(request)
        if isinstance(updated, Service) and await self._issuer.retry([updated]):
            updated = self._store.get(Service, updated.id) or updated
        return control.UpdateResponse(object=redacted(updated), warnings=warnings)

    @override
    async def Remove(self, request: control.RemoveRequest, context: _Context) -> control.RemoveResponse:
        """Removes one object. With `volumes`, a standalone container's anonymous volumes are deleted too."""
        del context
        # Find the container's last task first. It names the node with the anonymous volumes, and is deleted with the
        # container.
        container = resolve(self._store, Service, request.reference) if request.volumes else Service()
        run = last_placed(self._store.find(Task, service_id=container.id)) if is_standalone(container) else None
        object_id, name, warnings = await self.objects.remove(request)
        if run is not None and object_id == container.id:
            warnings += await self.volumes.remove_anonymous(run)
        return control.RemoveResponse(id=object_id, name=name, warnings=warnings)

    @override
    async def ScaleServices(
        self, request: control.ScaleServicesRequest, context: _Context
    ) -> control.ScaleServicesResponse:
        """Sets the replica counts of one or more services."""
        del context
        scaled, warnings = await self.objects.scale(request)
        return control.ScaleServicesResponse(services=[redacted(item).service for item in scaled], warnings=warnings)

    @override
    async def PlanScale(self, request: control.ScaleServicesRequest, context: _Context) -> control.PlanStackResponse:
        """Returns what `ScaleServices` would change, without writing anything."""
        await self._barrier(stale=is_stale(context))
        return await self.objects.plan_scale(request)

    @override
    async def PlanUpdate(self, request: control.UpdateRequest, context: _Context) -> control.PlanStackResponse:
        """Returns what `Update` would change, without writing anything."""
        await self._barrier(stale=is_stale(context))
        return await self.objects.plan_update(request)

    @override
    async def PlanSetStackStopped(
        self, request: control.SetStackStoppedRequest, context: _Context
    ) -> control.PlanStackResponse:
        """Returns what stopping or starting a stack would change."""
        await self._barrier(stale=is_stale(context))
        return await self.stacks.plan_stop_or_start(request)

    @override
    async def PlanNodeRemoval(self, request: control.RemoveRequest, context: _Context) -> control.NodeRemovalPlan:
        """Returns the data that would be lost by removing a node, without removing it."""
        await self._barrier(stale=is_stale(context))
        return self.objects.plan_node_removal(request)

    @override
    async def PlanOperation(self, request: control.TransferVolumeRequest, context: _Context) -> control.OperationPlan:
        """Returns what a move, restore or failover of a volume would do, without changing anything."""
        del context
        return await self.transfers.preview(request.start)

    @override
    async def ListOperations(
        self, request: control.ListOperationsRequest, context: _Context
    ) -> control.ListOperationsResponse:
        """Returns the running and the recently finished operations that the caller may see."""
        del request
        await self._barrier(stale=is_stale(context))
        return control.ListOperationsResponse(operations=visible_operations(self._store))

    @override
    async def FollowOperation(self, request: control.OperationRequest, context: _Context) -> AsyncIterator[RelayOutput]:
        """Streams an operation's output until it ends."""
        del context
        async for output in self.transfers.runner.follow(request.id):
            yield output

    @override
    async def CancelOperation(self, request: control.OperationRequest, context: _Context) -> Operation:
        """Cancels an operation."""
        del context
        return await self.transfers.runner.cancel(request.id)

    @override
    async def Rebalance(self, request: control.RebalanceRequest, context: _Context) -> control.RebalanceResponse:
        """Rebalances the replicas of services over the nodes."""
        del context
        return await rebalance(self._store, request)

    @override
    async def Watch(self, request: control.WatchRequest, context: _Context) -> AsyncIterator[control.WatchEvent]:
        """Streams the current objects that match the request, and then every change to them."""
        await self._barrier(stale=request.stale or is_stale(context))
        async for event in watch(self._store, request):
            yield event

    @override
    async def WatchServiceStatus(
        self, request: control.ServiceStatusRequest, context: _Context
    ) -> AsyncIterator[control.ServiceStatusReport]:
        """Streams the status of the services that a change concerns, until the change has an outcome."""
        barrier = partial(self._barrier, stale=is_stale(context))
        async with aclosing(watch_service_status(self._store, request, barrier)) as reports:
            async for report in reports:
                yield report

    @override
    async def Events(self, request: control.EventsRequest, context: _Context) -> AsyncIterator[control.ClusterEvent]:
        """Streams the cluster's past and new events in human-readable form."""
        await self._barrier(stale=is_stale(context) or bool(request.until_position))
        async for event in self.events.events(request):
            if not request.until_position:
                event.ClearField("swarm_events")
            yield event

    @override
    async def ObjectEvents(
        self, request: control.ObjectEventsRequest, context: _Context
    ) -> AsyncIterator[control.ObjectEvent]:
        """Streams recent and new events in Docker's format."""
        del context
        async for event in self.events.object_events(request):
            yield event

    # ---- cluster -------------------------------------------------------------------------------------

    @override
    async def ClusterInfo(self, request: control.ClusterInfoRequest, context: _Context) -> control.ClusterInfoResponse:
        """Returns the status of the cluster."""
        return await self.cluster.info(stale=is_stale(context), all_managers=request.all_managers)

    @override
    async def ClusterStatus(
        self, request: control.ClusterStatusRequest, context: _Context
    ) -> control.ClusterStatusResponse:
        """Returns the cluster's problems. Without a quorum, they come from this manager's own copy of the state."""
        stale = is_stale(context)
        info = await self.cluster.info(stale=stale)
        try:
            await self._barrier(stale=stale or bool(info.no_leader_for_ms) or not info.raft_index)
        except Unavailable:  # the leader had lost its quorum without knowing it yet
            info = await self.cluster.info(stale=stale)
        return await cluster_status(self._store, self.events, info, request.stack)

    @override
    async def AuditLog(self, request: control.AuditLogRequest, context: _Context) -> control.AuditLogResponse:
        """Returns a page of audit records."""
        del context
        return await self._audit.page(request)

    @override
    async def ReportRefusal(
        self, request: control.ReportRefusalRequest, context: _Context
    ) -> control.ReportRefusalResponse:
        """Writes to the audit log that a client has refused a node's response.

        The record is attributed to the client, because the manager cannot verify the report.
        """
        del context
        call = current_call()
        record_refusal(
            call.method, call.caller, AuditAction(request.action, request.object), Denial.reported(request.reason)
        )
        return control.ReportRefusalResponse()

    @override
    async def Backup(self, request: control.BackupRequest, context: _Context) -> AsyncIterator[control.BackupPart]:
        """Streams a consistent snapshot of the cluster's state."""
        del request
        await self._barrier(stale=is_stale(context))
        async for part in self.cluster.backup():
            yield part

    @override
    async def GetUnlockKey(self, request: control.GetUnlockKeyRequest, context: _Context) -> control.UnlockKeyResponse:
        """Returns the cluster's unlock key.

        A stale read needs no quorum, so the last running manager can supply the key that unlocks the others.
        """
        del request
        await self._barrier(stale=is_stale(context))
        return control.UnlockKeyResponse(unlock_key=format_key(current_key(self._store.all(Cluster))))

    @override
    async def WaitSealed(self, request: control.WaitSealedRequest, context: _Context) -> control.WaitSealedResponse:
        """Waits until this manager has encrypted its key file with the cluster's current unlock key."""
        del request
        await self._barrier(stale=is_stale(context))
        await self._autolock.wait_encrypted()
        return control.WaitSealedResponse()

    @override
    async def UnlockKey(self, request: control.UnlockKeyRequest, context: _Context) -> control.UnlockKeyResponse:
        """Rotates the unlock key, or turns autolock on or off."""
        del context
        return await self._autolock.change(request.action)

    @override
    async def Migrate(self, request: control.MigrateRequest, context: _Context) -> control.MigrateResponse:
        """Moves the cluster's state to another datastore, such as from the embedded one to etcd."""
        del context
        return await self._migration.migrate(request)

    # ---- teams ---------------------------------------------------------------------------------------

    @override
    async def SetTeam(self, request: control.SetTeamRequest, context: _Context) -> control.TeamChange:
        """Creates or changes a team."""
        del context
        with translate_errors(f"cannot set team {request.team.name}"):
            return await self._store.update(partial(set_team, request), reason="set team", in_thread=True)

    @override
    async def ListTeams(self, request: control.ListTeamsRequest, context: _Context) -> control.ListTeamsResponse:
        """Lists the teams that the caller may see."""
        del request
        await self._barrier(stale=is_stale(context))
        teams = await in_thread(self._store, partial(list_teams, self._store, current_call().caller))
        return control.ListTeamsResponse(teams=teams)

    @override
    async def RemoveTeam(self, request: control.RemoveTeamRequest, context: _Context) -> control.TeamChange:
        """Removes a team."""
        del context
        with translate_errors(f"cannot remove team {request.name}"):
            return await self._store.update(partial(remove_team, request), reason="remove team", in_thread=True)

    # ---- registry logins -----------------------------------------------------------------------------

    @override
    async def SetLogin(self, request: control.SetLoginRequest, context: _Context) -> control.SetLoginResponse:
        """Stores a registry login for the whole cluster."""
        del context
        await set_login(self._store, request.login)
        return control.SetLoginResponse()

    @override
    async def ListLogins(self, request: control.ListLoginsRequest, context: _Context) -> control.ListLoginsResponse:
        """Lists the registry logins that the caller may see, without their credentials."""
        del request
        await self._barrier(stale=is_stale(context))
        return control.ListLoginsResponse(logins=list_logins(self._store))

    @override
    async def RemoveLogin(self, request: control.RemoveLoginRequest, context: _Context) -> control.RemoveLoginResponse:
        """Removes a registry login."""
        del context
        await remove_login(self._store, request)
        return control.RemoveLoginResponse()

    # ---- certificates of routes ----------------------------------------------------------------------

    @override
    async def SetDnsZone(self, request: control.SetDnsZoneRequest, context: _Context) -> control.SetDnsZoneResponse:
        """Adds or replaces a DNS zone that is used for ACME challenges."""
        del context
        await set_zone(self._store, self._issuer.dns, request)
        return control.SetDnsZoneResponse()

    @override
    async def ListDnsZones(
        self, request: control.ListDnsZonesRequest, context: _Context
    ) -> control.ListDnsZonesResponse:
        """Lists the DNS zones that are used for ACME challenges, without their credentials."""
        del request
        await self._barrier(stale=is_stale(context))
        return control.ListDnsZonesResponse(zones=list_zones(self._store))

    @override
    async def RemoveDnsZone(
        self, request: control.RemoveDnsZoneRequest, context: _Context
    ) -> control.RemoveDnsZoneResponse:
        """Removes a DNS zone and its credentials."""
        del context
        await remove_zone(self._store, request)
        return control.RemoveDnsZoneResponse()

    @override
    async def SetExternalAccount(
        self, request: control.SetExternalAccountRequest, context: _Context
    ) -> control.SetExternalAccountResponse:
        """Sets or removes the ACME external account binding."""
        del context
        await set_external_account(self._store, request)
        return control.SetExternalAccountResponse()

    # ---- notifications -------------------------------------------------------------------------------

    @override
    async def AddReceiver(self, request: control.AddReceiverRequest, context: _Context) -> _Receivers:
        """Adds a receiver of notifications, such as a webhook."""
        del context
        return _Receivers(receivers=[await self.receivers.add(request)])

    @override
    async def ListReceivers(self, request: control.ListReceiversRequest, context: _Context) -> _Receivers:
        """Lists the receivers of notifications, with the results of their last deliveries."""
        del request
        await self._barrier(stale=is_stale(context))
        return _Receivers(receivers=self.receivers.described())

    @override
    async def RemoveReceiver(self, request: control.ReceiverRequest, context: _Context) -> _Receivers:
        """Removes a receiver of notifications."""
        del context
        return _Receivers(receivers=[await self.receivers.remove(request.name)])

    @override
    async def TestReceivers(self, request: control.ReceiverRequest, context: _Context) -> _Receivers:
        """Sends a test notification to one receiver or to all of them."""
        await self._barrier(stale=is_stale(context))
        return _Receivers(receivers=await self.receivers.test(request.name))

    # ---- backups -------------------------------------------------------------------------------------

    @override
    async def SetBackupTarget(self, request: backups_pb2.SetBackupTargetRequest, context: _Context) -> _Target:
        """Sets or removes the backup target, the storage outside the cluster that receives its backups."""
        del context
        return await self.backups.target.set(request)

    @override
    async def GetBackupTarget(self, request: backups_pb2.GetBackupTargetRequest, context: _Context) -> _Target:
        """Returns the backup target's URL, and the recovery key if `with_key` is set.

        A stale read needs no quorum, so the last running manager can still supply the key.
        """
        await self._barrier(stale=is_stale(context))
        settings = settings_of(self._store) or backups_pb2.BackupSettings()
        return _Target(url=settings.target.url, recovery_key=settings.recovery_key if request.with_key else "")

    @override
    async def ListBackups(
        self, request: backups_pb2.ListBackupsRequest, context: _Context
    ) -> backups_pb2.ListBackupsResponse:
        """Lists the record of each backup repository, or the backups in one repository."""
        del context
        return await self.backups.list_backups(request.repository)

    @override
    async def RunBackups(self, request: backups_pb2.BackupSelection, context: _Context) -> AsyncIterator[RelayOutput]:
        """Backs up the selected volumes and the cluster's state now, and streams the progress."""
        del context
        async for output in self.backups.run(request):
            yield output

    @override
    async def CheckBackups(self, request: backups_pb2.BackupSelection, context: _Context) -> AsyncIterator[RelayOutput]:
        """Verifies the selected backup repositories, and streams the progress."""
        del context
        async for output in self.backups.check(request):
            yield output

    @override
    async def ResumeBackups(
        self, request: backups_pb2.ResumeBackupsRequest, context: _Context
    ) -> backups_pb2.ResumeBackupsResponse:
        """Resumes backups, which are paused after the cluster has been restored from a backup."""
        del context
        return backups_pb2.ResumeBackupsResponse(was_paused=await self.backups.target.resume(force=request.force))

    # ---- nodes ---------------------------------------------------------------------------------------

    @override
    async def ListTraffic(self, request: control.ListTrafficRequest, context: _Context) -> control.ListTrafficResponse:
        """Returns request statistics for the routes, and the usage of autoscaled services, that the caller may see."""
        del context
        store = self._store
        reasons = self._traffic.autoscaling

        def visible() -> list[Service]:
            services = [resolve(store, Service, request.service)] if request.service else store.all(Service)
            measured = (service for service in services if claimed_routes(service) or service.id in reasons)
            return [service for service in measured if is_visible(store, service)]

        found = await in_thread(store, visible)
        autoscaling = {service.id: reasons[service.id] for service in found if service.id in reasons}
        return control.ListTrafficResponse(routes=self._traffic.routes(found), autoscaling=autoscaling)

    @override
    async def CallNodes(self, request: control.CallNodesRequest, context: _Context) -> control.CallNodesResponse:
        """Sends a non-streaming request to one node or to all ready nodes, and returns their answers."""
        del context
        return await call_nodes(self._store, self._calls, self.volumes, request)

    @override
    async def Logs(self, request: control.LogsRequest, context: _Context) -> AsyncIterator[LogLines]:
        """Streams the log lines of a stack, services or tasks."""
        del context
        async for lines in self._streams.logs(request):
            yield lines

    @override
    async def Exec(self, request_iterator: Any, context: _Context) -> AsyncIterator[RelayOutput]:
        """Runs a command in a task. It also carries the copy, processes, pause and attach calls."""
        del request_iterator
        async for output in self._streams.exec(context):
            yield output

    @override
    async def SendToNode(self, request_iterator: Any, context: _Context) -> AsyncIterator[RelayOutput]:
        """Relays an image operation, such as a load, import or build, and its data to a node."""
        del request_iterator
        async for output in self._streams.send_to_node(context):
            yield output

    @override
    async def TransferVolume(self, request_iterator: Any, context: _Context) -> AsyncIterator[RelayOutput]:
        """Exports, imports, moves or restores a volume."""
        del request_iterator
        async with aclosing(self.transfers.serve(context)) as outputs:
            async for output in outputs:
                yield output


def is_stale(context: _Context) -> bool:
    """Returns whether the client accepts this manager's local state, which may be out of date."""
    return STALE_METADATA[0] in tuple(context.invocation_metadata() or ())
