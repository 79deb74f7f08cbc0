"""Assembles the agent: the components that run on a node while it is a cluster member.

This module only creates the components, connects them and owns their asyncio tasks.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

import grpc

from orch_agent.assignments import AssignedObjects
from orch_agent.backups.restoring import restore_volume
from orch_agent.backups.service import BackupCalls
from orch_agent.backups.snapshots.btrfs import BtrfsSnapshotter
from orch_agent.backups.snapshots.freezing import TaskFreezer
from orch_agent.backups.snapshots.rsync import RsyncSnapshotter
from orch_agent.containers.file_calls import FileCalls
from orch_agent.containers.service import ContainerCalls
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.shutdown import NodeShutdown
from orch_agent.doctor.network_check import NetworkDoctor
from orch_agent.doctor.task_check import TaskDoctor
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.gateway.activation import GatewayActivator
from orch_agent.gateway.task_sockets import TaskSockets
from orch_agent.host.capacity import memory_cgroups, read_disks, read_memory
from orch_agent.host.cdi import CdiSpecifications
from orch_agent.host.description import describe_node
from orch_agent.host.membership import NodeMembership
from orch_agent.host.node_problems import NodeHealth
from orch_agent.host.routes import watch_routes
from orch_agent.host.shortages import ShortageMonitor
from orch_agent.image_jobs.build_server import BuildServer
from orch_agent.image_jobs.gc import ImageGarbageCollector
from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.image_jobs.pool import ImageWorkers
from orch_agent.image_jobs.pulls import ImagePulls
from orch_agent.ingress.access_log import AccessLog
from orch_agent.ingress.installation import find_haproxy, refuse_rootless
from orch_agent.ingress.process import HaproxyOptions, HaproxyProcess
from orch_agent.ingress.service import Ingress
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.local_control.events import ContainerEventRecorder
from orch_agent.local_control.view import LocalView
from orch_agent.logs.log_store import LogStore
from orch_agent.network.data_path import DataPath
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.peer_health import PeerMonitor
from orch_agent.network.sync import NetworkSync
from orch_agent.observability.consumers import ConsumerFinder
from orch_agent.observability.cpu_meter import CpuMeter
from orch_agent.observability.disk_usage import DiskMeter
from orch_agent.observability.metrics import NodeCollector
from orch_agent.observability.stats import StatsReader
from orch_agent.observability.usage import UsageRecorder
from orch_agent.packet_client import PacketLink
from orch_agent.rootless.ports import PortForwarder
from orch_agent.runtime import Runtime
from orch_agent.session.calls import NodeCallHandler
from orch_agent.session.client import SessionClient
from orch_agent.session.image_calls import ImageCalls
from orch_agent.session.image_streams import ImageStreams
from orch_agent.session.log_streams import LogStreams
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.refusals import RefusalReporter
from orch_agent.session.relay import RelayServer
from orch_agent.session.volume_calls import VolumeCalls
from orch_agent.task.context import TaskContext
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.images import TaskImages
from orch_agent.task.kept_containers import KeptContainers
from orch_agent.task.leases import NodeLeases
from orch_agent.task.mounting import TaskMounter
from orch_agent.task.networks import TaskNetworks
from orch_agent.task.policy import TaskPolicy
from orch_agent.task.preparation import TaskPreparer
from orch_agent.task.quota_groups import group_of
from orch_agent.task.record import TaskRecords
from orch_agent.task.storage import TaskStorage
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.volumes.pool_monitor import PoolMonitor
from orch_agent.volumes.snapshot_calls import SnapshotCalls
from orch_agent.volumes.store import VolumeStore
from orch_agent.volumes.transfers import VolumeTransfers
from orch_agent.worker.disk_limits import enforce_disk_limits
from orch_agent.worker.in_use import InUse
from orch_agent.worker.reporter import StatusReporter
from orch_agent.worker.worker import Worker
from orch_builder.callbacks.server import SOCKET_NAME as CALLBACK_SOCKET
from orch_builder.callbacks.server import BuildCallbacks
from orch_images import files
from orch_images.layers.snapshots import Snapshots
from orch_images.store import ImageStore
from orch_model.builds.session import SOCKET_NAME
from orch_model.templates.placeholders import NodeFacts
from orch_network import limits as network_limits
from orch_network import protocol
from orch_network.host.features import can_encrypt
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto.daemon_pb2 import HostSummary
from orch_proto.types_pb2 import Capacity, TaskStatus
from orch_rpc.metrics_server import serve_metrics
from orch_runtime import names as runtime_names
from orch_support import loggers
from orch_support.cancellation import TaskGroup

log = loggers.get("agent")


class NodeEvents(Protocol):
    """Provides the node's identity and receives the leader's updates about the node itself."""

    @property
    def certificate_expiry_unix_ms(self) -> int:
        """The expiry time of the node's certificate."""

    @property
    def is_manager(self) -> bool:
        """Whether this node runs a manager."""

    def node_changed(self, node: objects.Node) -> None:
        """Handles a new version of this node's Node object."""

    def managers_changed(self, addresses: tuple[str, ...]) -> None:
        """Handles a change in the list of managers."""


class Agent:
    """The node's agent. It must be created on a running event loop.

    Args:
        membership: the node's cluster membership.
        options: the daemon's options.
        dial: returns a channel to the manager at an address.
        node: receives updates about the node itself.
        gateway: serves the Docker API.
    """

    def __init__(
        self,
        membership: NodeMembership,
        options: DaemonOptions,
        *,
        dial: Callable[[str], grpc.aio.Channel],
        node: NodeEvents,
        gateway: GatewayActivator,
    ) -> None:
        self._membership = membership
        self._events = node
        self._options = options
        # A rootless node is behind NAT, which cannot carry overlay traffic.
        self._data_path_address = "" if options.is_rootless else membership.data_path_address
        self._group = TaskGroup()
        # Each step uses the parts of earlier steps directly, and those of later steps through a function.
        self._open_stores()
        self._create_links()
        self._create_network()
        self._create_image_jobs()
        context = self._create_task_context(gateway)
        self._worker: Worker = Worker(context, self._reporter, self._network, self._group)
        self._runtime_link.on_event = self._worker.runtime_event
        self._runtime_link.on_connected = self._worker.runtime_connected
        self._network_link.on_connected = self._network_connected
        self._stats = StatsReader(self._runtime)
        self._usage = UsageRecorder(
            self._runtime, self._worker.controllers, options.state_dir / "usage", self._traffic.take_counts
        )
        self._pool_monitor = PoolMonitor(self._volumes, self._in_use.mounting_tasks)
        self._shortages = self._create_shortage_monitor()
        self._relay = self._create_relay(context)
        self._calls = self._create_call_handler()
        description = describe_node(membership.hostname or options.hostname, membership.data_path_address)
        known_node = objects.Node(id=membership.node_id, description=description)
        self.local_view: LocalView = LocalView(
            known_node,
            self._worker.controllers,
            self._calls,
            self._relay,
            ContainerEventRecorder(options.state_dir),
            lambda: self._records.policy.teams,
            self._group.create_task,
            self._assigned_objects,
        )
        self._send_events_to(self.local_view.events)
        self._managers = ManagerQueue(membership.managers)
        self._session: SessionClient = SessionClient(
            node_id=membership.node_id,
            managers=self._managers,
            dial=dial,
            describe=self._describe,
            reporter=self._reporter,
            worker=self._worker,
            calls=self._calls,
            relay=self._relay,
            handler=self,
            applied=self._network.confirmations.applied,
            traffic=self._traffic,
            cpu=CpuMeter(self._runtime),
            leases=self._leases,
        )

    def _open_stores(self) -> None:
        # `ImageGarbageCollector` cleans up the store later.
        self._images = ImageStore(self._options.state_dir / "images", sweep=False)
        self._uploads = self._options.state_dir / "uploads"
        files.remove_tree(self._uploads)  # Left over from interrupted uploads.
        self._snapshots = Snapshots(self._options.state_dir / "snapshots")
        self._volumes = VolumeStore(self._options.state_dir / "volumes", self._options.pool)
        self._containers = KeptContainers(self._options.state_dir / "containers")
        self._mount_points = MountPoints(self._options.run_dir / "mounts")
        self._in_use = InUse(self._node, lambda: self._worker, self._containers, self._mount_points)
        self._records = TaskRecords(self._options.run_dir / "tasks")
        self._logs = LogStore(
            self._options.state_dir / "logs",
            self._options.log_retention,
            self._membership.cluster_id,
            lambda: self._records.policy.teams,
            self._is_log_open,
        )
        self._reporter = StatusReporter()

    def _is_log_open(self, key: str) -> bool:
        controller = self._worker.controllers.get(key)
        return key in self._containers.records or (controller is not None and not controller.is_cleaned_up)

    def _create_links(self) -> None:
        runtime_socket = self._options.runtime_root / "runtime.sock"
        network_socket = self._options.network_root / "network.sock"
        self._runtime_link = PacketLink("runtime", runtime_socket, max_request_bytes=runtime_names.MAX_MESSAGE_BYTES)
        self._network_link = PacketLink("network", network_socket, max_request_bytes=network_limits.MAX_MESSAGE_BYTES)
        self._runtime = Runtime(self._runtime_link, self._record_event)
        self._health = NodeHealth(
            self._runtime_link, self._network_link, self._options.state_dir, self._options.run_dir
        )

    def _create_network(self) -> None:
        if self._options.is_rootless:
            local_node = LocalNode(self._membership.node_id)
        else:
            local_node = LocalNode.on_this_host(self._membership.node_id, self._data_path_address)
        self._network = NetworkSync(
            self._network_link,
            local_node,
            lambda: [*self._in_use.attached_tasks(), *self._doctor.task_ids],
            forwarded=self._options.is_rootless,
        )
        self._ingress = Ingress(
            HaproxyProcess(
                self._options.ingress_dir,
                lambda run: self._network_link.call(protocol.OP_HAPROXY, {"run": run}),
                HaproxyOptions(
                    find=refuse_rootless if self._options.is_rootless else find_haproxy,
                    local_clients=self._options.local_clients,
                ),
            ),
            self._assigned_objects,
            self._network.routes,
        )
        self._network.confirmations.on_flushed = self._ingress.apply
        self._traffic = TrafficCounter(self._ingress, self._assigned_objects)
        fetch_key = self._data_path_key if local_node.data_path_address and can_encrypt() else None
        self._data_path = DataPath(local_node, self._network.peers, self._data_path_changed, fetch_key)
        self._doctor: NetworkDoctor = NetworkDoctor(
            self._network_link,
            lambda: self._data_path.local_node,
            self._assigned_objects,
            self._in_use.attached_tasks,
            self._options.namespaces_dir,
        )

    def _create_image_jobs(self) -> None:
        workers = self._image_workers = ImageWorkers(self._options.state_dir, self._options.run_dir)
        self._pulls = ImagePulls(workers, self._images.root)
        self._peers = ImagePeers(self._membership.node_id, self._images, workers, self._uploads, self._channel)
        callback_socket = self._options.runtime_root / CALLBACK_SOCKET
        self._build_callbacks = BuildCallbacks(self._membership.node_id, callback_socket, self._channel)
        self._builds = BuildServer(
            workers,
            images=self._images.root,
            runtime_socket=self._runtime_link.path,
            network_socket=self._network_link.path,
            host_gateway=self._membership.host,
            path=self._options.manager_socket.with_name(SOCKET_NAME),
            callback_socket=callback_socket,
            denied=self._options.deny,
            overlay_port=lambda: self._records.policy.data_path_port,
            quota_group=lambda team: group_of(self._records.policy.teams, team),
        )
        self._collection = ImageGarbageCollector(
            self._membership.node_id,
            self._images,
            self._in_use.images,
            self._channel,
            marks=self._options.image_gc,
            secrets_dir=self._options.runtime_root,
        )

    def _create_task_context(self, gateway: GatewayActivator) -> TaskContext:
        assigned = self._assigned_objects
        images = TaskImages(self._images, self._containers, assigned, self._pulls.pull, self._peers.fetch)
        daemon_dirs = (str(self._options.state_dir), str(self._options.run_dir), str(self._volumes.pool.path))
        policy = TaskPolicy(self._node, self._records, self._options.deny, daemon_dirs, self._options.userns)
        storage = TaskStorage(
            node=self._node,
            assigned=assigned,
            snapshots=self._snapshots,
            volumes=self._volumes,
            containers=self._containers,
            mount_points=self._mount_points,
            volume_users=self._in_use.volume_users,
            logs=self._logs,
        )
        mounter = TaskMounter(
            node=self._node,
            images=images,
            snapshots=self._snapshots,
            mount_points=self._mount_points,
            policy=policy,
            runtime=self._runtime,
        )
        self._preparer = TaskPreparer(
            node=self._node,
            assigned=assigned,
            images=images,
            networks=TaskNetworks(self._network_link, self._network.attach, assigned, self._options.namespaces_dir),
            storage=storage,
            mounter=mounter,
            policy=policy,
            records=self._records,
            sockets=TaskSockets(gateway, self._records.directory),
            # A rootless node cannot create devices, or tell root's files from those of other users.
            cdi=CdiSpecifications(() if self._options.is_rootless else self._options.cdi_dirs),
            host_gateway=self._membership.host,
        )
        self._leases = NodeLeases(
            self._options.state_dir / "volumes" / ".leased",
            self._options.run_dir / "leases.json",
            self._network_link,
            users=lambda: self._worker.controllers.values(),  # noqa: PLW0108 -- the worker is created later
            mounts=self._in_use.mounts,
            adopted=lambda: self._worker.wait_until_adopted(),  # noqa: PLW0108
        )
        return TaskContext(
            node_id=self._membership.node_id,
            runtime=self._runtime,
            preparer=self._preparer,
            storage=storage,
            records=self._records,
            finished_jobs=FinishedJobs(self._options.state_dir / "finished-jobs"),
            report=self._report,
            leases=self._leases,
            open_layers=self._containers.open_layers,
        )

    def _create_shortage_monitor(self) -> ShortageMonitor:
        state_dir = self._options.state_dir
        cgroups = memory_cgroups(self._options.cgroup_parent)

        def read() -> list[Capacity]:
            disks = read_disks(state_dir, self._options.ignored_disk)
            for disk in disks:
                disk.cannot_grow = disk.path == str(self._volumes.pool.path) and bool(self._volumes.pool.growth_problem)
            return [*disks, read_memory(cgroups)]

        return ShortageMonitor(
            self._options.run_dir / "shortages",
            lambda: asyncio.to_thread(read),
            ConsumerFinder(state_dir, self._images, self._runtime, self._worker.controllers).find,
        )

    def _create_relay(self, context: TaskContext) -> RelayServer:
        controllers = self._worker.controllers
        file_calls = FileCalls(self._worker, context, self._record_file_event)
        freezer = TaskFreezer(self._runtime_link.path, self._worker, context.freezes, self._in_use.mounts)
        snapshotter = BtrfsSnapshotter(self._volumes, freezer, RsyncSnapshotter(self._volumes, freezer))
        return RelayServer(
            node_id=self._membership.node_id,
            logs=LogStreams(self._node, self._logs, self._assigned_objects, controllers),
            images=ImageStreams(
                node=self._node,
                images=self._images,
                scratch=self._uploads,
                workers=self._image_workers,
                peers=self._peers,
                collection=self._collection,
                files=file_calls,
            ),
            builds=self._builds,
            volumes=VolumeTransfers(self._volumes, self._in_use.mounting_tasks, restore_volume),
            snapshots=SnapshotCalls(self._volumes, snapshotter.keep),
            backups=BackupCalls(snapshotter, self._images, self._image_workers, self._uploads),
            containers=ContainerCalls(self._runtime_link.path, controllers, file_calls, self._record_event),
        )

    def _create_call_handler(self) -> NodeCallHandler:
        return NodeCallHandler(
            images=ImageCalls(
                node=self._node, store=self._images, in_use=self._in_use, pulls=self._pulls, peers=self._peers
            ),
            volumes=VolumeCalls(self._node, self._volumes, self._in_use),
            disk=DiskMeter(self._options.state_dir, self._images, self._snapshots, self._volumes, self._in_use),
            stats=self._stats,
            usage=self._usage,
            doctor=self._doctor,
            task_doctor=TaskDoctor(self._assigned_objects, self._stats, self._options.namespaces_dir),
            network=self._network_link,
            ingress=self._ingress,
            containers=self._containers,
        )

    @property
    def session_connected(self) -> bool:
        """Whether the node has a session with the leader."""
        return self._session.status.connected

    @property
    def knows_all_containers(self) -> bool:
        """See `Worker.knows_all_containers`."""
        return self._worker.knows_all_containers

    @property
    def last_error(self) -> str:
        """The reason why there is no session. Empty while connected."""
        return "" if self.session_connected else self._session.status.last_error

    async def run(self) -> None:
        """Runs until cancelled. Containers keep running afterwards."""
        stop_metrics: Callable[[], None] | None = None
        try:
            async with self._group as group:
                if self._options.metrics_address:
                    stop_metrics = serve_metrics(self._collector(), self._options.metrics_address)
                group.create_task(self._runtime_link.run())
                group.create_task(self._network_link.run())
                group.create_task(self._health.run(self._session.resend_description))
                group.create_task(self._shortages.run(self._session.resend_description))
                group.create_task(self._pool_monitor.run(self._session.resend_description))
                group.create_task(self._network.run())
                access_log = AccessLog(self._options.state_dir / "access.log", self._assigned_objects)
                self._ingress.observers.on_access = access_log.add
                group.create_task(access_log.run())
                group.create_task(self._ingress.run(self._session.resend_description))
                group.create_task(self._network.follow_interfaces())
                group.create_task(self._network.reconcile())
                group.create_task(watch_routes(self._session.resend_description))
                group.create_task(self._preparer.cdi.watch(self._session.resend_description))
                group.create_task(self._data_path.watch())
                peers = PeerMonitor(self._network.peers, self._network.set_unresponsive_peers)
                group.create_task(peers.watch())
                group.create_task(peers.watch_silent(self._network.set_lost_peers))
                if self._options.slirp_socket is not None:
                    forwarder = PortForwarder(
                        self._options.slirp_socket, self._network.published, self._worker.record_port_problem
                    )
                    group.create_task(forwarder.run())
                group.create_task(self._run_session())
                group.create_task(RefusalReporter(self._membership.node_id, self._channel).run())
                group.create_task(self._builds.run())
                group.create_task(self._build_callbacks.run())
                group.create_task(self._collection.run())
                group.create_task(self._usage.run())
                group.create_task(self._logs.run(lambda: self._worker.has_adopted_tasks))
                group.create_task(self.local_view.events.history.run())
                group.create_task(self._worker.sweep())
                group.create_task(self._leases.run())
                group.create_task(enforce_disk_limits(self._worker.controllers, self._snapshots))
                group.create_task(self._worker.restart_while_offline())
        finally:
            if stop_metrics is not None:
                await asyncio.to_thread(stop_metrics)
            await self._image_workers.close()  # Otherwise systemd reports a leftover process.

    async def host_summary(self) -> HostSummary:
        """Describes the host and counts its images and containers."""
        started = [
            controller for controller in self._worker.controllers.values() if controller.status.HasField("container")
        ]
        paused = [controller.status.paused for controller in started if not controller.is_finished]
        offered = self._options.generic_resources
        problems = self._health.problems
        return HostSummary(
            description=describe_node(self._node().hostname, "", generic_resources=offered, problems=problems),
            images=len(await asyncio.to_thread(self._images.list)),
            running_containers=paused.count(False),
            paused_containers=paused.count(True),
            stopped_containers=len(started) - len(paused),
        )

    def reconnect_now(self) -> None:
        """Skips the session's current backoff because a manager has become available."""
        self._session.reconnect_now()

    def replace_session_after(self, delay_s: float) -> None:
        """Schedules a new session; see `SessionClient.replace_after`."""
        self._session.replace_after(delay_s)

    async def stop_all_tasks(self, reason: objects.NodeStopReason.ValueType, limit_s: float = math.inf) -> list[str]:
        """Takes the node out of service; see `NodeShutdown.run`."""
        shutdown = NodeShutdown(
            self._worker,
            self._session,
            self._reporter,
            self._network,
            self._ingress,
            node_id=self._membership.node_id,
            pool=self._volumes.pool,
        )
        return await shutdown.run(reason, limit_s)

    async def announce_exit(self) -> None:
        """Tells the leader that the daemon exits but the tasks keep running, so that it waits for the next daemon."""
        if self.session_connected:
            await self._leases.hand_back()
        await self._session.close()

    def kept_container_names(self) -> list[str]:
        """Returns the standalone containers that have files on this node."""
        return sorted(container.name for container in list(self._containers.records.values()))

    async def remove_service_logs(self) -> None:
        """Deletes all logs but those of standalone containers."""
        await asyncio.to_thread(self._logs.remove_all_but, set(self._containers.records))

    async def remove_kernel_state(self, *, force: bool) -> list[str]:
        """Stops the network process, the supervisor and the keeper, and removes their state. Returns any errors."""
        notes = []
        for link, fields in ((self._network_link, {"remove": True}), (self._runtime_link, {"force": force})):
            try:
                await link.call("shutdown", fields, timeout_s=15.0)
            except (LinkLost, LinkRefused) as error:
                notes.append(f"{link.name}: {error}")
        return notes

    async def release_pool(self) -> list[str]:
        """Unmounts the pool file, whose volumes stay. Returns any errors."""
        try:
            await asyncio.to_thread(self._volumes.pool.release)
        except OSError as error:
            return [f"cannot unmount {self._volumes.pool.path}: {error}"]
        return []

    # ---- session handler ---------------------------------------------------------------------------

    def session_opened(self, opened: dispatcher.SessionOpened) -> None:
        """Applies the manager list and the Node object that arrive with a new session."""
        self.managers_changed(opened.managers)
        self.node_changed(opened.node)

    def managers_changed(self, addresses: Iterable[str]) -> None:
        """Updates the list of known managers."""
        addresses = list(addresses)
        if addresses and self._events.is_manager:
            # Right after an address change, the cluster still lists this node's manager under the old address.
            addresses.append(self._membership.advertise_address)
        if self._managers.update(addresses):
            self._events.managers_changed(self._managers.addresses)

    def node_changed(self, node: objects.Node) -> None:
        """Handles an update of this node's Node object. Any effect on tasks arrives as assignments."""
        log.debug("node.changed", availability=node.spec.availability)
        self.local_view.node = node
        self._events.node_changed(node)

    def _send_events_to(self, events: ContainerEventRecorder) -> None:
        self._images.on_event = self._image_workers.on_event = self._build_callbacks.on_event = events.image_changed
        self._volumes.on_event = events.volume_changed
        self._worker.on_removed = events.task_removed
        self._worker.on_updated = events.task_updated

    def _report(self, task_id: str, status: TaskStatus) -> None:
        self._reporter.report(task_id, status)
        if (controller := self._worker.controllers.get(task_id)) is not None:
            self.local_view.events.task_changed(controller, status)
            self._usage.task_changed(controller.task, status)

    def _record_event(self, task_id: str, action: str, attributes: Mapping[str, str]) -> None:
        if (controller := self._worker.controllers.get(task_id)) is not None:
            self.local_view.events.record(controller.task, controller.status, action, attributes)

    def _record_file_event(self, task: objects.Task, action: str) -> None:
        self.local_view.events.record(task, task.status, action)

    async def _run_session(self) -> None:
        # A node that connected without its key would be cut off from encrypted networks until it reported the key.
        await self._data_path.refresh_key()
        await self._ingress.process.check()
        await self._session.run()

    async def _network_connected(self) -> None:
        await self._network.set_forwarding(self._options.forwarding)
        await self._network.connected()

    def _data_path_changed(self, local_node: LocalNode) -> None:
        self._network.set_local_node(local_node)
        self._session.resend_description()

    async def _data_path_key(self) -> bytes:
        """Returns the node's public key, or the last known key if the network process does not respond."""
        with suppress(LinkLost, LinkRefused):
            response = await self._network_link.call(protocol.OP_KEY, timeout_s=5.0)
            return bytes.fromhex(response["key"])
        return self._data_path.local_node.key

    def _node(self) -> NodeFacts:
        """Returns the node as the cluster knows it, which may be by another name than the host's."""
        return NodeFacts.of(self.local_view.node)

    def _describe(self) -> objects.NodeDescription:
        options = self._options
        description = describe_node(
            options.hostname,
            self._data_path_address,
            options.deny,
            self._data_path.local_node.key,
            options.generic_resources,
            former_policies=options.former_policies,
            page_port=options.page.address.port if options.page.address else 0,
            problems=self._health.problems,
            route_problem=self._ingress.problem,
            cdi=self._preparer.cdi.catalogue,
        )
        description.btrfs_problem = self._pool_monitor.problem
        description.shortages.extend(self._shortages.shortages)
        for shortage in description.shortages:
            shortage.blocks_tasks = self._health.is_unusable(shortage.capacity.path)
        return description

    def _channel(self) -> grpc.aio.Channel | None:
        return self._session.channel

    def _assigned_objects(self) -> AssignedObjects:
        return self._worker.assigned

    def _collector(self) -> NodeCollector:
        return NodeCollector(
            loop=asyncio.get_running_loop(),
            controllers=self._worker.controllers,
            stats=self._stats,
            status=self._session.status,
            certificate_expiry_unix_ms=lambda: self._events.certificate_expiry_unix_ms,
            network=self._network_link,
            image_bytes_freed=lambda: self._collection.freed_bytes,
            routes=self._traffic.metrics,
        )
