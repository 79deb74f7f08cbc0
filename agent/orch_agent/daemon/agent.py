"""Assembles the agent: the components that run on a node while it is a cluster member.

`parts` creates most of the components. This module connects them and owns their asyncio tasks.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

import grpc

from orch_agent.assignments import AssignedObjects
from orch_agent.containers.descriptors import stop_pipe_server
from orch_agent.daemon.addresses import source_addresses
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.parts.calls import create_call_handler, create_relay
from orch_agent.daemon.parts.image_jobs import ImageJobs
from orch_agent.daemon.parts.network import NodeNetwork
from orch_agent.daemon.parts.stores import NodeStores
from orch_agent.daemon.parts.tasks import create_task_context
from orch_agent.daemon.shutdown import NodeShutdown
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.firewall.monitor import OpeningsMonitor
from orch_agent.firewall.openings import HostOpenings
from orch_agent.gateway.activation import GatewayActivator
from orch_agent.helpers.forking import FORK_SERVER
from orch_agent.helpers.owners import HELPER_CGROUPS
from orch_agent.host.capacity import memory_cgroups, read_disks, read_memory
from orch_agent.host.description import describe_node, host_findings
from orch_agent.host.membership import NodeMembership
from orch_agent.host.node_problems import NodeHealth
from orch_agent.host.resource_pressure import ResourcePressureMonitor
from orch_agent.host.routes import watch_routes
from orch_agent.ingress.access_log import AccessLog
from orch_agent.local_control.events import ContainerEventRecorder
from orch_agent.local_control.view import LocalView
from orch_agent.network.peer_health import PeerMonitor
from orch_agent.observability.consumers import ConsumerFinder
from orch_agent.observability.cpu_meter import CpuMeter
from orch_agent.observability.metrics import NodeCollector
from orch_agent.observability.stats import StatsReader
from orch_agent.observability.usage import UsageRecorder
from orch_agent.packet_client import PacketLink
from orch_agent.rootless.ports import PortForwarder
from orch_agent.runtime import Runtime
from orch_agent.session.client import SessionClient
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.refusals import RefusalReporter
from orch_agent.task.quota_groups import group_of
from orch_agent.volumes.pool_monitor import PoolMonitor
from orch_agent.worker.disk_limits import enforce_disk_limits
from orch_agent.worker.reporter import StatusReporter
from orch_agent.worker.worker import Worker
from orch_model.templates.placeholders import NodeFacts
from orch_network import limits as network_limits
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto.daemon_pb2 import HostSummary
from orch_proto.types_pb2 import Capacity, TaskStatus
from orch_rpc.metrics_server import serve_metrics
from orch_runtime import names as runtime_names
from orch_support import loggers
from orch_support.cancellation import TaskGroup

log = loggers.get("agent")
#: The file in the run directory that records the node's disk and memory pressure. It keeps its old name so that an
#: upgraded orchd still finds it.
_PRESSURE_FILE = "shortages"


class NodeEvents(Protocol):
    """The agent's interface to the `ClusterNode` that owns it.

    The agent reads the node's role and certificate expiry from it, and passes it the leader's updates about the node.
    """

    membership: NodeMembership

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
    """The node's agent, which keeps a session with the leader and runs the tasks assigned to this node.

    This class creates and connects the agent's components, and `run` runs their background tasks. It must be created on
    a running event loop.

    Args:
        membership: the node's cluster membership.
        options: the daemon's options.
        dial: returns a channel to the manager at an address.
        node: receives the leader's updates about the node itself.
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
        self._group = TaskGroup()
        # Each component gets the components created before it directly, and those created later through a function.
        self._stores: NodeStores = NodeStores(membership, options, self._node, lambda: self._worker)
        self._reporter = StatusReporter()
        self._create_links()
        self._network = NodeNetwork(
            membership,
            options,
            self._network_link,
            in_use=self._stores.in_use,
            assigned=self._assigned_objects,
            admits_nodes=lambda: self.openings.admits_nodes,
        )
        self._image_jobs = ImageJobs(
            membership,
            options,
            self._stores,
            self._channel,
            runtime_socket=self._runtime_link.path,
            network_socket=self._network_link.path,
        )
        self._pool_monitor = PoolMonitor(self._stores.volumes, self._stores.in_use.mounting_tasks)
        context, self._leases = create_task_context(
            membership,
            options,
            stores=self._stores,
            network=self._network,
            image_jobs=self._image_jobs,
            runtime=self._runtime,
            gateway=gateway,
            node=self._node,
            assigned=self._assigned_objects,
            worker=lambda: self._worker,
            report=self._report,
            check_pool=self._pool_monitor.probe.check,
        )
        self._cdi = context.preparer.cdi
        self._worker: Worker = Worker(context, self._reporter, self._network.sync, self._group)
        self._runtime_link.on_event = self._worker.runtime_event
        self._runtime_link.on_connected = self._worker.runtime_connected
        self._network_link.on_connected = self._network.connected
        self.openings: OpeningsMonitor = OpeningsMonitor(
            HostOpenings(options.state_dir, is_automatic=options.firewall),
            self._network_link,
            membership=lambda: node.membership,
            is_manager=lambda: node.is_manager,
            assigned=self._assigned_objects,
            published=self._network.sync.published,
        )
        self._worker.on_assigned = self.openings.assignments_changed
        self._stats = StatsReader(self._runtime)
        self._usage = UsageRecorder(
            self._runtime, self._worker.controllers, options.state_dir / "usage", self._network.traffic.take_counts
        )
        self._pressure_monitor = self._create_pressure_monitor()
        self._relay = create_relay(
            context,
            self._worker,
            stores=self._stores,
            image_jobs=self._image_jobs,
            runtime_socket=self._runtime_link.path,
            node=self._node,
            assigned=self._assigned_objects,
            record_event=self._record_event,
            record_file_event=self._record_file_event,
        )
        self._calls = create_call_handler(
            options,
            stores=self._stores,
            network=self._network,
            image_jobs=self._image_jobs,
            stats=self._stats,
            usage=self._usage,
            node=self._node,
            assigned=self._assigned_objects,
        )
        description = describe_node(membership.hostname or options.hostname, membership.data_path_address)
        known_node = objects.Node(id=membership.node_id, description=description)
        self.local_view: LocalView = LocalView(
            known_node,
            self._worker.controllers,
            self._calls,
            self._relay,
            ContainerEventRecorder(options.state_dir),
            lambda: self._stores.records.policy.teams,
            self._group.create_task,
            self._assigned_objects,
            lambda: self.session_connected,
        )
        self._send_events_to(self.local_view.events)
        self._managers = ManagerQueue(membership.managers)
        self.awaits_network_check = False
        self.network_problems: list[objects.NetworkProblem] = []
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
            applied=self._network.sync.confirmations.applied,
            traffic=self._network.traffic,
            cpu=CpuMeter(self._runtime),
            leases=self._leases,
            firewall_changes=lambda: self._health.firewall_changes,
        )

    def _create_links(self) -> None:
        runtime_socket = self._options.runtime_root / "runtime.sock"
        network_socket = self._options.network_root / "network.sock"
        self._runtime_link = PacketLink("runtime", runtime_socket, max_request_bytes=runtime_names.MAX_MESSAGE_BYTES)
        self._network_link = PacketLink("network", network_socket, max_request_bytes=network_limits.MAX_MESSAGE_BYTES)
        self._runtime = Runtime(self._runtime_link, self._record_event)
        self._health = NodeHealth(
            self._runtime_link, self._network_link, self._options.state_dir, self._options.run_dir
        )

    def _create_pressure_monitor(self) -> ResourcePressureMonitor:
        state_dir = self._options.state_dir
        cgroups = memory_cgroups(self._options.cgroup_parent)

        def read() -> list[Capacity]:
            disks = read_disks(state_dir, self._options.ignored_disk)
            pool = self._stores.volumes.pool
            for disk in disks:
                disk.cannot_grow = disk.path == str(pool.path) and bool(pool.growth_problem)
            return [*disks, read_memory(cgroups)]

        return ResourcePressureMonitor(
            self._options.run_dir / _PRESSURE_FILE,
            lambda: asyncio.to_thread(read),
            ConsumerFinder(state_dir, self._stores.images, self._runtime, self._worker.controllers).find,
        )

    @property
    def session_connected(self) -> bool:
        """Whether the node has a session with the leader."""
        return self._session.status.connected

    @property
    def knows_all_containers(self) -> bool:
        """Whether the agent's list of this node's containers is complete, so that any other container does not exist.

        This is false while the agent starts, because a reboot erases the node's own records. See
        `Worker.knows_all_containers`.
        """
        return self._worker.knows_all_containers

    @property
    def last_error(self) -> str:
        """The reason why the node has no session with the leader. Empty while it is connected."""
        return "" if self.session_connected else self._session.status.last_error

    async def run(self) -> None:
        """Runs the session with the leader and all of the agent's background tasks, until cancelled.

        Containers keep running after the agent has stopped.
        """
        stop_metrics: Callable[[], None] | None = None
        HELPER_CGROUPS.link = self._runtime_link
        HELPER_CGROUPS.quota_group = lambda team: group_of(self._stores.records.policy.teams, team)
        try:
            async with self._group as group:
                if self._options.metrics_address:
                    stop_metrics = serve_metrics(self._collector(), self._options.metrics_address)
                group.create_task(self._runtime_link.run())
                group.create_task(self._network_link.run())
                group.create_task(self._health.run(self._session.resend_description))
                group.create_task(self._pressure_monitor.run(self._session.resend_description))
                group.create_task(self._pool_monitor.run(self._session.resend_description))
                group.create_task(self._network.sync.run())
                access_log = AccessLog(self._options.state_dir / "access.log", self._assigned_objects)
                self._network.ingress.observers.on_access = access_log.add
                group.create_task(access_log.run())
                group.create_task(self._network.ingress.run(self._session.resend_description))
                group.create_task(self._network.sync.follow_interfaces())
                group.create_task(self._network.sync.reconcile())
                group.create_task(watch_routes(self._session.resend_description))
                group.create_task(self._cdi.watch(self._session.resend_description))
                group.create_task(self._network.data_path.watch(self._session.resend_description))
                group.create_task(self.openings.run())
                sync = self._network.sync
                peers = PeerMonitor(sync.peers, sync.down_peers, sync.set_unresponsive_peers)
                group.create_task(peers.watch())
                group.create_task(peers.watch_silent(sync.set_lost_peers))
                if self._options.slirp_socket is not None:
                    forwarder = PortForwarder(
                        self._options.slirp_socket, self._network.sync.published, self._worker.record_port_problem
                    )
                    group.create_task(forwarder.run())
                group.create_task(self._run_session())
                group.create_task(RefusalReporter(self._membership.node_id, self._channel).run())
                group.create_task(self._image_jobs.builds.run())
                group.create_task(self._image_jobs.build_callbacks.run())
                group.create_task(self._image_jobs.collection.run())
                group.create_task(self._usage.run())
                group.create_task(self._stores.logs.run(lambda: self._worker.has_adopted_tasks))
                group.create_task(self.local_view.events.history.run())
                group.create_task(self._worker.sweep())
                group.create_task(self._leases.run())
                group.create_task(enforce_disk_limits(self._worker.controllers, self._stores.snapshots))
                group.create_task(self._worker.restart_while_offline())
        finally:
            if stop_metrics is not None:
                await asyncio.to_thread(stop_metrics)
            HELPER_CGROUPS.link = None
            # Otherwise systemd reports these servers as leftover processes.
            await FORK_SERVER.stop()
            await stop_pipe_server()

    async def host_summary(self) -> HostSummary:
        """Returns the host's description, with its numbers of images and of running, paused and stopped containers."""
        started = [
            controller for controller in self._worker.controllers.values() if controller.status.HasField("container")
        ]
        paused = [controller.status.paused for controller in started if not controller.is_finished]
        offered = self._options.generic_resources
        problems = self._health.problems
        return HostSummary(
            description=describe_node(self._node().hostname, "", generic_resources=offered, problems=problems),
            images=await asyncio.to_thread(lambda: sum(1 for _ in self._stores.images.scan())),
            running_containers=paused.count(False),
            paused_containers=paused.count(True),
            stopped_containers=len(started) - len(paused),
        )

    def reconnect_now(self) -> None:
        """Makes the agent retry connecting to the leader now, without waiting for its backoff to end.

        Called when a manager has become available.
        """
        self._session.reconnect_now()

    def replace_session_after(self, delay_s: float) -> None:
        """After `delay_s`, replaces the session with the leader by one that uses the node's latest certificate.

        See `SessionClient.replace_after`.
        """
        self._session.replace_after(delay_s)

    async def stop_all_tasks(self, reason: objects.NodeStopReason.ValueType, limit_s: float = math.inf) -> list[str]:
        """Takes the node out of service: drains and stops all its tasks, and closes the session with the leader.

        Returns notes for the user about anything that failed. See `NodeShutdown.run` for the arguments.
        """
        shutdown = NodeShutdown(
            self._worker,
            self._session,
            self._reporter,
            self._network.sync,
            self._network.ingress,
            node_id=self._membership.node_id,
            pool=self._stores.volumes.pool,
        )
        return await shutdown.run(reason, limit_s)

    async def announce_exit(self) -> None:
        """Tells the leader that orchd is exiting while its tasks keep running, and closes the session.

        The leader then waits for orchd to restart.
        """
        if self.session_connected:
            await self._leases.hand_back()
        await self._session.close()

    def kept_container_names(self) -> list[str]:
        """Returns the sorted names of the standalone containers, running or stopped, that have files on this node."""
        return sorted(container.name for container in list(self._stores.containers.records.values()))

    async def remove_service_logs(self) -> None:
        """Deletes the logs of all service tasks on this node. The logs of standalone containers are kept."""
        await asyncio.to_thread(self._stores.logs.remove_all_but, set(self._stores.containers.records))

    async def remove_kernel_state(self, *, force: bool) -> list[str]:
        """Shuts down the network process, the supervisor and the keeper (the container shim), and removes their state.

        Returns a message for each shutdown request that failed.
        """
        notes = []
        for link, fields in ((self._network_link, {"remove": True}), (self._runtime_link, {"force": force})):
            try:
                await link.call("shutdown", fields, timeout_s=15.0)
            except (LinkLost, LinkRefused) as error:
                notes.append(f"{link.name}: {error}")
        return notes

    async def current_volumes(self) -> Sequence[str]:
        """Returns the volumes for which this node has the data that is in use, as far as the node knows."""
        return await asyncio.to_thread(self._stores.volumes.current_names)

    async def release_pool(self) -> list[str]:
        """Unmounts the loopback image that holds the node's btrfs volumes, without deleting them.

        Returns a list with the error message if that fails, and otherwise an empty list.
        """
        try:
            await asyncio.to_thread(self._stores.volumes.pool.release)
        except OSError as error:
            return [f"cannot unmount {self._stores.volumes.pool.path}: {error}"]
        return []

    # ---- session handler ---------------------------------------------------------------------------

    def session_opened(self, opened: dispatcher.SessionOpened) -> None:
        """Applies the manager list and the Node object that arrive with a new session."""
        self.managers_changed(opened.managers)
        self.node_changed(opened.node)
        self.awaits_network_check = opened.checks_network

    def network_checked(self, checked: dispatcher.NetworkChecked) -> None:
        """Keeps the result of the session's first network check, for `orch cluster join`."""
        self.awaits_network_check = False
        self.network_problems = list(checked.problems)

    def managers_changed(self, addresses: Iterable[str]) -> None:
        """Updates the list of known managers."""
        addresses = list(addresses)
        if addresses and self._events.is_manager:
            # Right after an address change, the cluster still lists this node's manager under the old address.
            addresses.append(self._membership.advertise_address)
        if self._managers.update(addresses):
            self._events.managers_changed(self._managers.addresses)
            self.openings.assignments_changed()
            self._session.resend_description()  # A new manager may be reached from another address.

    def node_changed(self, node: objects.Node) -> None:
        """Handles an update of this node's Node object. Any effect on tasks arrives as assignments."""
        log.debug("node.changed", availability=node.spec.availability)
        self.local_view.node = node
        self._events.node_changed(node)

    def _send_events_to(self, events: ContainerEventRecorder) -> None:
        self._stores.images.on_event = self._image_jobs.workers.on_event = self._image_jobs.build_callbacks.on_event = (
            events.image_changed
        )
        self._stores.volumes.on_event = events.volume_changed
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
        # Fetch the data-path key first. A node that connected without its key would be cut off from encrypted networks
        # until it reported the key.
        await self._network.data_path.refresh_key()
        await self._network.ingress.process.check()
        await self._session.run()

    def _node(self) -> NodeFacts:
        """Returns this node's details as the cluster has recorded them.

        Its name there may differ from the host name.
        """
        return NodeFacts.of(self.local_view.node)

    def _describe(self) -> objects.NodeDescription:
        options = self._options
        description = describe_node(
            options.hostname,
            self._network.data_path_address,
            options.deny,
            self._network.data_path.local_node.key,
            options.generic_resources,
            web_ui_port=options.web_ui.address.port if options.web_ui.address else 0,
            problems=self._health.problems,
            route_problem=self._network.ingress.problem,
            cdi=self._cdi.catalogue,
        )
        description.host_findings.extend(host_findings(description.data_path_address, is_rootless=options.is_rootless))
        accounts = [options.gateway_account]
        if self._events.is_manager:
            accounts.append(options.manager_account)
        for finding in filter(None, (account.finding for account in accounts)):
            description.host_findings.add(**finding._asdict())
        sources = source_addresses(self._managers.addresses, resolves_names=False)
        description.source_addresses.extend(each for each in sources if each != description.data_path_address)
        description.btrfs_problem = self._pool_monitor.problem
        description.pool_failure = self._pool_monitor.probe.failure
        description.disk_failure = self._health.disk_probe.failure
        description.resource_pressures.extend(self._pressure_monitor.pressures)
        for pressure in description.resource_pressures:
            pressure.blocks_tasks = self._health.is_unusable(pressure.capacity.path)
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
            image_bytes_freed=lambda: self._image_jobs.collection.freed_bytes,
            routes=self._network.traffic.metrics,
        )
