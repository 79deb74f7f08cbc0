"""Creates the handlers for the calls and streams that reach the node from the leader or a local client."""

from collections.abc import Callable, Mapping
from pathlib import Path

from orch_agent.assignments import AssignedObjects
from orch_agent.backups.restoring import restore_volume
from orch_agent.backups.service import BackupCalls
from orch_agent.backups.snapshots.btrfs import BtrfsSnapshotter
from orch_agent.backups.snapshots.freezing import TaskFreezer
from orch_agent.backups.snapshots.rsync import RsyncSnapshotter
from orch_agent.containers.file_calls import FileCalls
from orch_agent.containers.service import ContainerCalls
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.parts.image_jobs import ImageJobs
from orch_agent.daemon.parts.network import NodeNetwork
from orch_agent.daemon.parts.stores import NodeStores
from orch_agent.doctor.task_check import TaskDoctor
from orch_agent.observability.disk_usage import DiskMeter
from orch_agent.observability.stats import StatsReader
from orch_agent.observability.usage import UsageRecorder
from orch_agent.session.calls import NodeCallHandler
from orch_agent.session.image_calls import ImageCalls
from orch_agent.session.image_streams import ImageStreams
from orch_agent.session.log_streams import LogStreams
from orch_agent.session.relay import RelayServer
from orch_agent.session.volume_calls import VolumeCalls
from orch_agent.task.context import TaskContext
from orch_agent.volumes.snapshot_calls import SnapshotCalls
from orch_agent.volumes.transfers import VolumeTransfers
from orch_agent.worker.worker import Worker
from orch_model.templates.placeholders import NodeFacts
from orch_proto import objects_pb2 as objects


def create_relay(
    context: TaskContext,
    worker: Worker,
    *,
    stores: NodeStores,
    image_jobs: ImageJobs,
    runtime_socket: Path,
    node: Callable[[], NodeFacts],
    assigned: Callable[[], AssignedObjects],
    record_event: Callable[[str, str, Mapping[str, str]], None],
    record_file_event: Callable[[objects.Task, str], None],
) -> RelayServer:
    """Creates the node's server for streaming calls: logs, images, builds, volumes, backups and containers."""
    controllers = worker.controllers
    file_calls = FileCalls(worker, context, record_file_event)
    freezer = TaskFreezer(runtime_socket, worker, context.freezes, stores.in_use.named_volumes)
    snapshotter = BtrfsSnapshotter(stores.volumes, freezer, RsyncSnapshotter(stores.volumes, freezer))
    return RelayServer(
        node_id=context.node_id,
        logs=LogStreams(node, stores.logs, assigned, controllers),
        images=ImageStreams(
            node=node,
            images=stores.images,
            scratch=stores.uploads,
            workers=image_jobs.workers,
            peers=image_jobs.peers,
            collection=image_jobs.collection,
            files=file_calls,
        ),
        builds=image_jobs.builds,
        volumes=VolumeTransfers(stores.volumes, stores.in_use.mounting_tasks, restore_volume),
        snapshots=SnapshotCalls(stores.volumes, snapshotter.keep),
        backups=BackupCalls(snapshotter, stores.images, image_jobs.workers, stores.uploads),
        containers=ContainerCalls(runtime_socket, controllers, file_calls, record_event),
    )


def create_call_handler(
    options: DaemonOptions,
    *,
    stores: NodeStores,
    network: NodeNetwork,
    image_jobs: ImageJobs,
    stats: StatsReader,
    usage: UsageRecorder,
    node: Callable[[], NodeFacts],
    assigned: Callable[[], AssignedObjects],
) -> NodeCallHandler:
    """Creates the node's handler for unary calls, such as listing images and volumes or reading statistics."""
    return NodeCallHandler(
        images=ImageCalls(
            node=node, store=stores.images, in_use=stores.in_use, pulls=image_jobs.pulls, peers=image_jobs.peers
        ),
        volumes=VolumeCalls(node, stores.volumes, stores.in_use),
        disk=DiskMeter(options.state_dir, stores.images, stores.snapshots, stores.volumes, stores.in_use),
        stats=stats,
        usage=usage,
        doctor=network.doctor,
        task_doctor=TaskDoctor(assigned, stats, options.namespaces_dir),
        network=network.link,
        ingress=network.ingress,
        containers=stores.containers,
    )
