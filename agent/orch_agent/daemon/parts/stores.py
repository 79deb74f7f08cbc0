"""Opens the agent's on-disk stores, such as those for images, volumes and logs."""

from collections.abc import Callable

from orch_agent.daemon.options import DaemonOptions
from orch_agent.host.membership import NodeMembership
from orch_agent.logs.log_store import LogStore
from orch_agent.task.kept_containers import KeptContainers
from orch_agent.task.record import TaskRecords
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.volumes.store import VolumeStore
from orch_agent.worker.in_use import InUse
from orch_agent.worker.worker import Worker
from orch_images import files
from orch_images.catalog import ImageCatalog
from orch_images.layers.snapshots import Snapshots
from orch_model.templates.placeholders import NodeFacts


class NodeStores:
    """Groups the agent's on-disk stores: images, volumes, container files, task records and logs.

    Args:
        membership: the node's cluster membership.
        options: the daemon's options.
        node: returns this node's details as the cluster has recorded them.
        worker: returns the worker, which is created later.
    """

    def __init__(
        self,
        membership: NodeMembership,
        options: DaemonOptions,
        node: Callable[[], NodeFacts],
        worker: Callable[[], Worker],
    ) -> None:
        self._worker = worker
        # `ImageGarbageCollector` cleans up the store later.
        self.images = ImageCatalog(options.state_dir / "images", sweep=False)
        self.uploads = options.state_dir / "uploads"
        files.remove_tree(self.uploads)  # Left over from interrupted uploads.
        self.snapshots = Snapshots(options.state_dir / "snapshots")
        self.volumes = VolumeStore(options.state_dir / "volumes", options.pool)
        self.containers = KeptContainers(options.state_dir / "containers")
        self.mount_points = MountPoints(options.run_dir / "mounts")
        self.in_use = InUse(node, worker, self.containers, self.mount_points)
        self.records = TaskRecords(options.run_dir / "tasks")
        self.logs = LogStore(
            options.state_dir / "logs",
            options.log_retention,
            membership.cluster_id,
            lambda: self.records.policy.teams,
            self._is_log_open,
        )

    def _is_log_open(self, key: str) -> bool:
        controller = self._worker().controllers.get(key)
        return key in self.containers.records or (controller is not None and not controller.is_cleaned_up)
