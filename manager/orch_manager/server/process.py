"""Assembles the manager's components and runs them from startup to shutdown."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc.aio

from orch_consensus.datastore import Datastore
from orch_consensus.errors import ConsensusError
from orch_consensus.replaceable import ReplaceableDatastore
from orch_manager import datastores
from orch_manager.api.autolock import Autolock
from orch_manager.api.backups import BackupApi
from orch_manager.api.cluster import ClusterApi
from orch_manager.api.listing import Lister
from orch_manager.api.notification_receivers import ReceiverApi
from orch_manager.api.objects import ObjectApi
from orch_manager.api.service import ControlService
from orch_manager.api.streams import StreamApi
from orch_manager.audit.files import AuditFiles
from orch_manager.audit.log import AuditLog
from orch_manager.audit.reader import AuditReader
from orch_manager.ca.revocation import CertificateCheck
from orch_manager.ca.service import CAService
from orch_manager.clock import Clock, IdSource, SystemClock
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.service import DispatcherService
from orch_manager.events.reader import EventReader
from orch_manager.events.recorder import EventRecorder
from orch_manager.forwarding.forwarder import Forwarder
from orch_manager.forwarding.interceptor import ForwardingInterceptor
from orch_manager.forwarding.leader import LeaderTracker
from orch_manager.forwarding.leader_check import LeaderCheck
from orch_manager.members.changes import MembershipChanger
from orch_manager.members.channels import consensus_channels
from orch_manager.members.handler import MembershipHandler
from orch_manager.members.joining import JoinClient
from orch_manager.members.peers import Peers
from orch_manager.members.reconciler import MembershipReconciler
from orch_manager.members.roles import Roles
from orch_manager.members.view import is_leader
from orch_manager.migration.migrator import Migrator
from orch_manager.migration.participant import Participant
from orch_manager.notifications.notifier import Notifier
from orch_manager.objects.nodes import NodeRules
from orch_manager.observability.health import Health
from orch_manager.observability.metrics import ManagerMetrics, RaftObserver, StateCollector
from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.build_bases import BuildBases
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.relay.image_delivery import ImageDelivery
from orch_manager.relay.permits import NodePermits
from orch_manager.relay.service import RelayService
from orch_manager.route_certificates.issuer import Issuer
from orch_manager.server.bootstrap import write_initial_objects
from orch_manager.server.leader_services import LeaderServices
from orch_manager.server.listeners import SOCKET_NAME, Listeners, ListenOptions
from orch_manager.server.policy import ManagerPolicy
from orch_manager.server.readiness import ProblemFile, StateRequired, wait_for_state
from orch_manager.stacks.atomic import AtomicRollbacks
from orch_manager.stacks.membership import requesting_user
from orch_manager.stacks.service import StackApi
from orch_manager.state.census import Census
from orch_manager.store.store import Store
from orch_manager.upgrade.checks import load_schema
from orch_manager.upgrade.gate import UpgradeGate
from orch_manager.upgrade.takeover import Takeover
from orch_manager.volumes.backups.runner import BackupRunner
from orch_manager.volumes.backups.saver import BackupSaver
from orch_manager.volumes.backups.steps import BackupSteps
from orch_manager.volumes.calls import VolumeCalls
from orch_manager.volumes.inventory import VolumeInventory
from orch_manager.volumes.operations.service import VolumeTransferApi
from orch_manager.volumes.standbys.cleaner import SnapshotCleaner
from orch_manager.volumes.standbys.failovers import AutomaticFailovers
from orch_manager.volumes.standbys.runner import StandbyParts, keep_standbys
from orch_model.cluster_settings import ACME_OFF
from orch_proto.ca_pb2_grpc import add_CAServicer_to_server
from orch_proto.control_pb2_grpc import add_ControlServicer_to_server
from orch_proto.dispatcher_pb2_grpc import add_DispatcherServicer_to_server, add_RelayServicer_to_server
from orch_proto.objects_pb2 import Node, StoreChanges
from orch_proto.raft_pb2_grpc import add_MigrationServicer_to_server, add_RaftServicer_to_server
from orch_raft.transport.client import GrpcTransport
from orch_rpc.addresses import Address
from orch_rpc.audit import recording_to
from orch_rpc.authorization import Authorization, ServerPolicy
from orch_rpc.identity import IdentitySource
from orch_rpc.metrics_server import LoopCollector, serve_metrics
from orch_rpc.tls import ManagerChannels
from orch_support import loggers
from orch_support.memory import collect_old

_log = loggers.get("manager")


@dataclass(frozen=True, slots=True)
class ManagerOptions:
    """The configuration of a manager process."""

    #: The directory for the Unix socket.
    run_dir: Path
    #: The directory for the audit log.
    audit_dir: Path
    node_id: str
    #: The orch version.
    version: str
    #: Where to bind the Unix socket if the manager cannot write to `run_dir`. orchd then moves the socket there.
    private_socket: Path | None = None
    #: The address for /metrics. Empty disables metrics.
    metrics_address: str = ""
    #: The initial objects of a new cluster, or None for an existing one.
    initial_objects: StoreChanges | None = None
    #: The TCP address to listen on, or None to listen only on the Unix socket.
    listen_address: Address | None = None
    #: The address that other nodes and clients connect to.
    advertise_address: Address | None = None
    #: The node certificate, required for all TCP connections.
    identity: IdentitySource | None = None
    #: The addresses of the existing managers to which this manager sends its request to join.
    join: tuple[Address, ...] = ()
    #: The autolock key that unlocked the state, or None if the state is not locked.
    unlock_key: bytes | None = None
    #: The Raft transport, or None for a standalone manager.
    transport: GrpcTransport | None = None
    #: The file in which the manager tells orchd why its external datastore cannot be used.
    problem_file: Path | None = None
    #: The datastore's directory, whose contents a datastore migration replaces. An in-memory datastore has none.
    state_dir: Path = Path("/nonexistent")
    #: The paths of the client certificate and key for etcd with which this node joined, if any.
    client_certificate: tuple[str, str] = ("", "")
    #: The default ACME directory URL, for a cluster that has not configured one. Only the real manager process passes a
    #: public directory.
    acme_directory: str = ACME_OFF


class Manager:
    """A manager process: creates the store, the gRPC services and the leader services, and runs them.

    Args:
        options: the configuration.
        make_datastore: creates the datastore.
        clock: the time source.
        ids: generates IDs and jitter.
    """

    def __init__(
        self,
        options: ManagerOptions,
        make_datastore: datastores.DatastoreFactory,
        *,
        clock: Clock | None = None,
        ids: IdSource | None = None,
    ) -> None:
        self._options = options
        self._clock = clock or SystemClock()
        self._ids = ids or IdSource()
        self.metrics = ManagerMetrics()
        observer = RaftObserver(self.metrics)
        self.store = Store(
            lambda machine: ReplaceableDatastore(make_datastore(machine, observer)),
            clock_unix_ms=self._clock.unix_ms,
            author=requesting_user,
            load_schema=load_schema,
        )

        def open_datastore(unlock_key: bytes | None) -> Datastore:
            return datastores.datastore_factory(options.state_dir, options.transport, unlock_key)(self.store, observer)

        self._migration = Participant(
            self.store,
            options.state_dir,
            open_datastore=open_datastore,
            dial=consensus_channels(options.identity) if options.identity is not None else None,
            client_certificate=options.client_certificate,
        )
        self.registry = SessionRegistry(self.store, clock=self._clock, ids=self._ids)
        self.leader = LeaderTracker(self.store.datastore, clock=self._clock)
        self._changes = MembershipChanger(self.store.datastore)
        self._roles = Roles(self.store.datastore)
        reconciler = MembershipReconciler(self.store, self._changes, self._roles)
        self._takeover = Takeover(
            self.store,
            self.leader,
            options.identity,
            reconcile_members=reconciler.reconcile_members,
            transfer_leadership=self._changes.transfer_leadership,
        )
        self._health = Health(self.leader, self._takeover.health_service_name)
        calls = NodeCallClient(self.registry)
        self._certificates = CertificateCheck(self.store, self._clock)
        broker = RelayBroker(self.registry, self._certificates.is_revoked_user)
        permits = NodePermits()
        image_copies = ImageCopies(self.store, calls, broker, permits, self._clock)
        transfers = VolumeTransferApi(self.registry, broker, calls, image_copies, options.node_id)
        snapshots = SnapshotCleaner(self.registry, broker, calls, transfers.snapshot_locks)
        inventory = VolumeInventory(self.registry, calls, snapshots)
        self._channels = ManagerChannels(options.identity) if options.identity is not None else None
        peers = Peers(self._channels.get) if self._channels is not None else None
        self._census = Census(self.store)
        cluster = ClusterApi(
            self.store,
            self.leader,
            self._census,
            image_copies,
            clock=self._clock,
            node_id=options.node_id,
            version=options.version,
            peers=peers,
        )
        self.events = EventRecorder(self.store, options.state_dir / "events", self._clock, peers)
        events = EventReader(self.store, self.events, self._clock, options.node_id)
        self.notifier = Notifier(self.store, cluster.leader_view, events, self.metrics, self._clock)
        self.issuer = Issuer(self.store, self.metrics, self._clock, options.acme_directory)
        stacks = StackApi(self.store, calls, inventory, clock=self._clock, ids=self._ids)
        backup_steps = BackupSteps(self.store, broker, options.node_id)
        backup_saver = BackupSaver(self.store, backup_steps, calls, image_copies, cluster.backup, clock=self._clock)
        backup_runner = BackupRunner(self.store, backup_saver, self._clock)
        standbys = StandbyParts(self.registry, broker, calls, transfers.snapshot_locks, snapshots, image_copies)
        failovers = AutomaticFailovers(
            self.store, self.registry.leases, transfers.fail_over, transfers.runner.cancel_for_failover, self._clock
        )
        cluster.failover_troubles = lambda: failovers.troubles
        cluster.password_floods = self.registry.traffic.passwords.floods
        self.leader_services = LeaderServices(
            self.store,
            self.registry,
            self.metrics,
            clock=self._clock,
            ids=self._ids,
            extra_services={
                "managers": reconciler.run,
                "operations": transfers.runner.run,
                "volume-conversions": transfers.conversions.run,
                "volume-inventory": inventory.run,
                "image-copies": image_copies.run,
                "backups": backup_runner.run,
                "standbys": partial(keep_standbys, standbys),
                "failovers": failovers.run,
                "notifications": self.notifier.run,
                "certificates": self.issuer.run,
                "atomic-releases": AtomicRollbacks(self.store, stacks, self._clock).run,
            },
        )
        audit_files = AuditFiles(options.audit_dir)
        self._audit = AuditLog(audit_files, options.node_id, self._clock.unix_ms)
        delivery = ImageDelivery(self.store, broker, calls, permits)
        bases = BuildBases(self.store, calls, image_copies, permits)
        self._relays = RelayService(self.store, broker, delivery, permits, transfers.send_last_snapshots, bases=bases)
        self._autolock = Autolock(self.store, options.node_id, options.unlock_key, self._migration.lock, peers)
        self.control = ControlService(
            self.store,
            lister=Lister(self.store, self._census),
            stacks=stacks,
            volumes=VolumeCalls(self.store, calls, inventory, self._ids, cluster.failover_troubles),
            transfers=transfers,
            objects=ObjectApi(
                self.store, calls, NodeRules(self._roles, self._changes), clock=self._clock, ids=self._ids
            ),
            streams=StreamApi(self.store, broker, permits, options.node_id),
            calls=calls,
            cluster=cluster,
            audit=AuditReader(self.store, audit_files, options.node_id, peers),
            events=events,
            migration=Migrator(self.store, self._migration, self.registry.leases),
            receivers=ReceiverApi(self.store, self.notifier, self._ids),
            traffic=self.registry.traffic,
            issuer=self.issuer,
            autolock=self._autolock,
            backups=BackupApi(self.store, backup_steps, backup_saver, transfers.runner, self._clock),
        )
        self._authority = CAService(self.store, clock=self._clock, ids=self._ids, run_dir=options.run_dir)
        self._dispatcher = DispatcherService(self.registry, self.leader, version=options.version)
        self._stop_metrics: Callable[[], None] | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Starts the store and the manager's servers, and serves until `stop` is set.

        Raises:
            StorageError, FatalError: the state cannot be read or written, and the process must exit.
            OrchError: an address or the socket is unusable.
        """
        await self.store.start()
        try:
            self._migration.resume(self._options.unlock_key)
            self.metrics.registry.register(
                StateCollector(
                    self.store,
                    version=self._options.version,
                    node_id=self._options.node_id,
                    dropped=self.registry.dropped_statuses,
                    failures=self.metrics.failures,
                )
            )
            with recording_to(self._audit.record):
                await self._serve(stop)
        finally:
            await self.store.stop()
            await self.events.close()

    # ---- serving -------------------------------------------------------------------------------------

    def policy(self) -> ServerPolicy:
        """Returns the policy with which the authorisation interceptor checks callers against the cluster state.

        It adds the checks that the static table of method access cannot make, such as for revoked certificates.
        """
        identity = self._options.identity
        cluster_id = identity.current().cluster_id if identity is not None else ""
        return ManagerPolicy(self.store, self._certificates, cluster_id)

    def _servers(self) -> Listeners:
        identity = self._options.identity
        interceptors: list[object] = [Authorization(self.policy()), UpgradeGate(self.store)]
        if self._channels is not None:
            forwarder = Forwarder(self.leader, self._channels, on_call=self.metrics.call_forwarded)
            leader_check = LeaderCheck(self.store.datastore.status, self.store.read_barrier)
            interceptors.insert(0, ForwardingInterceptor(self.leader, forwarder, leader_check))
        private = self._options.private_socket
        socket = private or self._options.run_dir / SOCKET_NAME
        return Listeners(
            ListenOptions(socket, self._options.listen_address, identity, is_socket_private=private is not None),
            all_servicers=self._add_all,
            joining_servicers=lambda server: add_CAServicer_to_server(self._authority, server),
            interceptors=[StateRequired(self.store), *interceptors],
            observer=self.metrics.rpc_served,
            nodes=lambda: self.store.counts()[Node],
        )

    def _add_all(self, server: grpc.aio.Server) -> None:
        add_ControlServicer_to_server(self.control, server)
        add_DispatcherServicer_to_server(self._dispatcher, server)
        add_RelayServicer_to_server(self._relays, server)
        add_CAServicer_to_server(self._authority, server)
        self._health.add_to(server)
        if self._options.transport is not None and self._channels is not None:
            handler = MembershipHandler(
                self.store,
                self.leader,
                self._changes,
                self._roles,
                channels=self._channels,
                replication=partial(datastores.replication_service, self.store.datastore, self._options.transport),
            )
            add_RaftServicer_to_server(handler, server)
            add_MigrationServicer_to_server(self._migration, server)

    async def _serve(self, stop: asyncio.Event) -> None:
        listening = self._servers()
        # The manager stops when one of `tasks` ends, or when one of `others` fails.
        tasks = [
            asyncio.create_task(self._follow_leadership(), name="leadership"),
            asyncio.create_task(self.store.datastore.wait_stopped(), name="datastore"),
            asyncio.create_task(stop.wait(), name="stop"),
            asyncio.create_task(self.leader_services.wait_crashed(), name="loops-broke"),
        ]
        others = [
            asyncio.create_task(self._autolock.keep_encrypted(), name="autolock"),
            asyncio.create_task(self._health.follow(), name="health"),
            asyncio.create_task(self._audit.run(), name="audit"),
            asyncio.create_task(listening.close_revoked(self._certificates.is_revoked_user), name="revoked"),
            asyncio.create_task(self.events.run(), name="events"),
            asyncio.create_task(collect_old(), name="garbage"),
            asyncio.create_task(self._migration.run(), name="migration"),
            asyncio.create_task(self._migration.keep_erasing(), name="old-states"),
        ]
        try:
            if (initial_objects := self._options.initial_objects) is not None:
                others.append(asyncio.create_task(write_initial_objects(self.store, initial_objects), name="bootstrap"))
            is_external = self.store.datastore.status().external is not None
            if is_external or initial_objects is not None:
                # A manager that joins an embedded datastore cannot wait here, because it receives the state only once
                # it listens.
                await wait_for_state(self.store)
            problems = ProblemFile(self._options.problem_file)
            others.append(asyncio.create_task(problems.follow(self.store.datastore), name="problems"))
            await self._wait_for_leader_services()
            await listening.start()
            self._serve_metrics()
            if self._channels is not None and self._options.advertise_address is not None:
                others.append(asyncio.create_task(self._join(self._options.advertise_address), name="join"))
            tasks += [asyncio.create_task(self._wait_for_failure(others), name="others")]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            await self._health.stop()
            await self._transfer_leadership()
            tasks += others
            for session in list(self.registry.sessions.values()):
                session.end("this manager is stopping", reconnect=True)
            await listening.stop()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self.leader_services.stop()
            if self._channels is not None:
                await self._channels.close()
            if self._stop_metrics is not None:
                await asyncio.to_thread(self._stop_metrics)

    @staticmethod
    async def _wait_for_failure(others: list[asyncio.Task[None]]) -> None:
        """Waits until one of the background tasks fails, and raises its error. Never returns if all succeed."""
        await asyncio.gather(*others)
        await asyncio.Event().wait()

    async def _wait_for_leader_services(self) -> None:
        """Waits briefly for the leader services to start if this manager already leads, as a sole manager does."""
        status = self.store.datastore.status()
        if is_leader(status):
            await self.leader_services.wait_started()

    async def _join(self, address: Address) -> None:
        assert self._channels is not None
        await JoinClient(
            self.store.datastore,
            self._channels,
            node_id=self._options.node_id,
            address=address,
            first=self._options.join,
        ).run()

    def _serve_metrics(self) -> None:
        """Starts serving /metrics if an address is set. A failure is logged and does not stop the manager."""
        if address := self._options.metrics_address:
            objects = ObjectCollector(self.store, self._census, self._clock)
            try:
                self._stop_metrics = serve_metrics(LoopCollector(self.metrics.registry, objects.in_thread), address)
            except (OSError, ValueError) as error:
                _log.error("metrics.listen_failed", address=address, reason=error)

    async def _transfer_leadership(self) -> None:
        """Transfers leadership before shutdown, so that the other managers need not wait for an election."""
        try:
            await self._changes.transfer_leadership()
        except ConsensusError as error:
            _log.warning("leader.transfer_failed", reason=error)

    # ---- leadership ----------------------------------------------------------------------------------

    async def _follow_leadership(self) -> None:
        """Starts and stops the leader services as leadership changes, until the datastore stops."""
        async for change in self.store.datastore.leadership():
            self.metrics.leader_changes.inc()
            self.metrics.export_own_log(enabled=self.store.datastore.status().external is None)
            self.leader.changed(is_local=False)
            await self.leader_services.stop()
            if change.is_leader and await self._takeover.prepare(change.term):
                _log.info("leader.started", term=change.term)
                self.leader_services.start()
                # Otherwise, the calls that have waited for a leader would not wait for the nodes to attach.
                await self.leader_services.wait_started()
                self.leader.changed(is_local=True)
        # This raises the error that stopped the datastore, which determines the exit status.
        await self.store.datastore.wait_stopped()
