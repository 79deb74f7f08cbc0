"""The scheduler's view of each node: free resources, tasks per service, used ports and recent failures."""

from collections import Counter, deque
from collections.abc import Collection, Iterable
from operator import attrgetter

from orch_manager.scheduling.volumes import VolumeIndex
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import is_replica, local_volumes
from orch_model import devices, generic_resources
from orch_model.network.published_ports import HostPort, PortIndex, host_port_of
from orch_model.nodes import disk_failure
from orch_model.services.restart import was_lost
from orch_model.services.standalone_runs import awaits_start
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Task
from orch_proto.types_pb2 import Device, DeviceRequest, GenericResource, PortConfig, PublishMode


def host_ports(ports: Iterable[PortConfig]) -> list[HostPort]:
    """Returns the host-mode ports that a task occupies on its node."""
    return [host_port_of(port) for port in ports if port.mode == PublishMode.PUBLISH_MODE_HOST and port.published_port]


def _uses_the_same(old: Task, new: Task) -> bool:
    is_plain = not (
        old.graceful_replacement_since_unix_ms or new.graceful_replacement_since_unix_ms or awaits_start(old)
    )
    return is_plain and old.endpoint == new.endpoint and old.spec.resources == new.spec.resources


class NodeInfo:
    """A node and the resources that its tasks use."""

    __slots__ = (
        "_failures",
        "_placed",
        "by_service",
        "cpu_free",
        "graceful_replacements",
        "memory_free_bytes",
        "node",
        "node_id",
        "ports",
        "staying",
        "total",
        "veto",
    )

    def __init__(self, node: Node) -> None:
        self.node = node
        self.node_id = node.id
        #: The tasks that use resources on this node, as {task ID: (task, whether it should run)}.
        self._placed: dict[str, tuple[Task, bool]] = {}
        #: The number of live tasks per service.
        self.by_service: Counter[str] = Counter()
        #: The live tasks that run only until their replacement does, by ID. Spreading does not count them.
        self.graceful_replacements: dict[str, Task] = {}
        #: The number of live tasks, with and without those in a graceful replacement.
        self.total = self.staying = 0
        self.ports = PortIndex()
        #: While a pod is being placed: why one of its sidecars cannot run here.
        self.veto = ""
        self.cpu_free = 0
        self.memory_free_bytes = 0
        self._failures: dict[str, dict[int, deque[int]]] = {}
        self.set_node(node)

    def set_node(self, node: Node) -> None:
        """Updates the node and recomputes its free capacity."""
        self.node = node
        self.cpu_free = node.description.resources.nano_cpus
        self.memory_free_bytes = node.description.resources.memory_bytes
        for task, _ in self._placed.values():
            self.cpu_free -= task.spec.resources.reservations.nano_cpus
            self.memory_free_bytes -= task.spec.resources.reservations.memory_bytes

    def put(self, task: Task) -> None:
        """Adds or updates a task on this node."""
        should_run = task_states.should_run(task)
        if task.id in self._placed and not task_states.is_terminal(task):
            old, was_live = self._placed[task.id]
            if was_live == should_run and _uses_the_same(old, task):  # most changes only report progress
                self._placed[task.id] = (task, should_run)
                return
        self.drop(task.id)
        if task_states.is_terminal(task):
            return
        self._placed[task.id] = (task, should_run)
        self.cpu_free -= task.spec.resources.reservations.nano_cpus
        self.memory_free_bytes -= task.spec.resources.reservations.memory_bytes
        if should_run:
            self.by_service[task.service_id] += 1
            self.total += 1
            if task.graceful_replacement_since_unix_ms:
                self.graceful_replacements[task.id] = task
            self.staying = self.total - len(self.graceful_replacements)
        if not awaits_start(task):  # A standalone container takes its ports only when it is started.
            for port in host_ports(task.endpoint.ports):
                self.ports.add(port, task.id)

    def drop(self, task_id: str) -> None:
        """Removes a task, if present."""
        placed = self._placed.pop(task_id, None)
        if placed is None:
            return
        task, should_run = placed
        self.cpu_free += task.spec.resources.reservations.nano_cpus
        self.memory_free_bytes += task.spec.resources.reservations.memory_bytes
        if should_run:
            self.by_service[task.service_id] -= 1
            if not self.by_service[task.service_id]:
                del self.by_service[task.service_id]
            self.total -= 1
            self.graceful_replacements.pop(task_id, None)
            self.staying = self.total - len(self.graceful_replacements)
        for port in host_ports(task.endpoint.ports):
            self.ports.discard(port, task_id)

    def load(self, service_id: str) -> tuple[int, int]:
        """Returns the numbers of live tasks on this node, as (tasks of the given service, tasks of all services).

        Tasks that run only until their replacement takes over are not counted.
        """
        own = self.by_service.get(service_id, 0)
        if own and self.graceful_replacements:
            own -= sum(task.service_id == service_id for task in self.graceful_replacements.values())
        return own, self.staying

    def free_generic(self, kind: str, count: int, names: frozenset[str] = frozenset()) -> list[GenericResource] | None:
        """Returns `count` free generic resources of a kind on this node, or None if not enough are free.

        The result must include the resources named in `names`. Nothing is reserved.
        """
        taken = (
            assigned_resource for task, _ in self._placed.values() for assigned_resource in task.assigned_resources
        )
        return generic_resources.claim(kind, count, self.node.description.resources.generic, taken, names)

    def free_devices(self, requests: Iterable[DeviceRequest]) -> tuple[list[Device], str]:
        """Returns the free devices on this node that satisfy `requests`, and the reason for a failure or ""."""
        taken = (device for task, _ in self._placed.values() for device in task.assigned_devices)
        return devices.claim(requests, self.node.description.devices, taken)

    def record_failure(self, service_id: str, spec_version: int, at_ms: int) -> None:
        """Remembers that a task of this service revision failed here."""
        since_ms = at_ms - defaults.FAULTY_NODE_WINDOW_MS
        recent = {key: times for key, times in self._failures.get(service_id, {}).items() if times[-1] >= since_ms}
        recent.setdefault(spec_version, deque(maxlen=defaults.FAULTY_NODE_FAILURES)).append(at_ms)
        self._failures[service_id] = recent

    def forget_failures(self, service_id: str) -> None:
        """Forgets the failures of a removed service."""
        self._failures.pop(service_id, None)

    def is_faulty(self, service_id: str, spec_version: int, now_ms: int) -> bool:
        """Returns whether this service revision has recently failed here so often that the node ranks last."""
        times = self._failures.get(service_id, {}).get(spec_version)
        if times is None:
            return False
        return len(times) == defaults.FAULTY_NODE_FAILURES and times[0] >= now_ms - defaults.FAULTY_NODE_WINDOW_MS

    @property
    def staying_pods(self) -> int:
        """The number of live tasks on this node, where a whole pod counts as one task.

        Tasks that run only until their replacement takes over are not counted.
        """
        live = (task for task, should_run in self._placed.values() if should_run)
        return sum(not (task.target_task_id or task.graceful_replacement_since_unix_ms) for task in live)

    @property
    def has_stopping_tasks(self) -> bool:
        """Whether any task that was told to stop still uses resources or ports on this node."""
        return len(self._placed) > self.total

    def is_stopping_slot_of(self, task: Task) -> bool:
        """Returns whether an earlier task of the same slot is still stopping here."""
        return self.has_stopping_tasks and any(
            not should_run and other.slot == task.slot and other.service_name == task.service_name
            for other, should_run in self._placed.values()
        )

    def has_predecessor_of(self, task: Task, leaving: Collection[str]) -> bool:
        """Returns whether a removed service's task in the same slot still uses one of `task`'s volumes on this node.

        `leaving` has the IDs of the services that are being removed, such as the old name of a renamed service.
        """
        if not leaving or not is_replica(task):
            return False
        for other, _ in self._placed.values():
            if other.service_id not in leaving or not is_replica(other):
                continue
            # A global task has no slot number, so it matches any replica.
            is_same_replica = other.slot == task.slot or not other.slot or not task.slot
            if is_same_replica and not set(local_volumes(task)).isdisjoint(local_volumes(other)):
                return True
        return False

    @property
    def task_ids(self) -> Iterable[str]:
        """The IDs of the tasks that hold resources here."""
        return self._placed.keys()


class NodeSet:
    """The scheduler's view of all nodes. Updates must arrive in order and are idempotent."""

    def __init__(self) -> None:
        self.infos: dict[str, NodeInfo] = {}
        self.volumes = VolumeIndex()
        self._where: dict[str, str] = {}
        self._failed: set[str] = set()
        #: The nodes that remember failures of each service.
        self._failed_on: dict[str, set[NodeInfo]] = {}
        self._by_load: list[NodeInfo] = []
        #: How many nodes have each host name.
        self.hostnames: Counter[str] = Counter()
        #: The nodes that are up and have a failed disk or btrfs pool, by ID.
        self.with_failed_disk: dict[str, Node] = {}

    def by_load(self) -> list[NodeInfo]:
        """Returns the nodes sorted by their number of live tasks (`staying`), and then by ID.

        The list is kept between calls and sorted in place, which is fast because few nodes change position.
        """
        self._by_load.sort(key=attrgetter("staying", "node_id"))
        return self._by_load

    def forget_failures(self, service_id: str) -> None:
        """Forgets the failures of a removed service."""
        for info in self._failed_on.pop(service_id, ()):
            info.forget_failures(service_id)

    def put_node(self, node: Node) -> None:
        """Adds or updates a node."""
        info = self.infos.get(node.id)
        if info is None:
            info = self.infos[node.id] = NodeInfo(node)
            self._by_load.append(info)
        else:
            self.hostnames[info.node.description.hostname] -= 1
            info.set_node(node)
        self.hostnames[node.description.hostname] += 1
        self.with_failed_disk.pop(node.id, None)
        if disk_failure(node):
            self.with_failed_disk[node.id] = node

    def drop_node(self, node_id: str) -> None:
        """Removes a node."""
        if (info := self.infos.pop(node_id, None)) is None:
            return
        self._by_load.remove(info)
        self.with_failed_disk.pop(node_id, None)
        self.hostnames -= Counter([info.node.description.hostname])
        for task_id in list(info.task_ids):
            self.volumes.drop_task(task_id)
            self._where.pop(task_id, None)

    def put_task(self, task: Task, now_ms: int) -> None:
        """Adds or updates a task in its node's resource usage and in the volume index, and records its failure."""
        before = self._where.get(task.id)
        if before is not None and before != task.node_id and before in self.infos:
            self.infos[before].drop(task.id)
        # A global task has a node ID from the start, but uses no resources until it is assigned.
        info = self.infos.get(task.node_id) if task.status.state >= task_states.ASSIGNED else None
        if info is None:
            self.volumes.drop_task(task.id)
            self._where.pop(task.id, None)
            return
        self._where[task.id] = task.node_id
        info.put(task)
        self.volumes.put_task(task)
        if task_states.has_failed(task) and not was_lost(task) and task.id not in self._failed:
            self._failed.add(task.id)
            self._failed_on.setdefault(task.service_id, set()).add(info)
            at_ms = task.status.timestamp_unix_ms or now_ms
            info.record_failure(task.service_id, task.spec_version, min(at_ms, now_ms))

    def drop_task(self, task_id: str) -> None:
        """Removes a task from its node's resource usage and from the volume index."""
        node_id = self._where.pop(task_id, None)
        self._failed.discard(task_id)
        self.volumes.drop_task(task_id)
        if node_id is not None and node_id in self.infos:
            self.infos[node_id].drop(task_id)
