"""Invariants that must hold after every write."""

import ipaddress
from collections import Counter

from orch_manager.state import task_states
from orch_manager.store.changes import Event
from orch_manager.store.tables import StoreReader
from orch_manager.store.watch import Resync, Watch
from orch_model.devices import hardware_of
from orch_model.ingress.routes_and_ports import served_ports
from orch_model.services.autoscale import was_autoscaled
from orch_model.services.modes import slot_of
from orch_model.services.pods import sidecar_target
from orch_model.services.rebalance_moves import LEAVING, is_moving
from orch_model.services.task_counts import is_on_node
from orch_proto.objects_pb2 import Network, Node, Service, Task
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, UpdateOrder


class Invariants:
    """A checker that collects descriptions of violated invariants."""

    def __init__(self) -> None:
        self.broken: list[str] = []
        #: A error hides an exception, so a test must say that it expects one.
        self.allows_reconcile_errors = False
        self._moved: list[Task] = []

    def follow(self, watch: Watch, reader: StoreReader) -> None:
        """Checks the current state and every change since the last call."""
        for event in watch.drain():
            if isinstance(event, Resync):
                continue
            self._change(event)
        self._moves(reader)
        self._slots(reader)
        self._addresses(reader)
        self._ports(reader)
        self._resources(reader)
        self._devices(reader)
        self._pods(reader)

    def _change(self, event: Event) -> None:
        old, new = event.old, event.new
        if (error := getattr(new, "reconcile_error", "")) and not self.allows_reconcile_errors:
            self.broken.append(f"{event.object_id}: {error}")
        if isinstance(old, Service) and isinstance(new, Service) and was_autoscaled(old, new):
            config, count = new.spec.autoscale, new.spec.mode.replicated.replicas
            if not config.min_replicas <= count <= config.max_replicas or not new.autoscale.reason:
                self.broken.append(f"service {new.id}: autoscaled to {count}, because {new.autoscale.reason!r}")
        if not isinstance(old, Task) or not isinstance(new, Task):
            return
        if new.status.state < old.status.state:
            self.broken.append(f"task {new.id}: observed state fell from {old.status.state} to {new.status.state}")
        # A node that was down may keep a task. The agents check that they never see this.
        is_kept = (old.desired_state, new.desired_state) == (task_states.SHUTDOWN, task_states.RUNNING)
        if new.desired_state < old.desired_state and not (is_kept and not task_states.is_terminal(new)):
            self.broken.append(f"task {new.id}: desired state fell from {old.desired_state} to {new.desired_state}")
        if old.move.state == LEAVING and task_states.is_serving(old) and new.desired_state == task_states.SHUTDOWN:
            self._moved.append(new)
        if old.node_id and old.node_id != new.node_id:
            self.broken.append(f"task {new.id}: moved from {old.node_id} to {new.node_id}")
        if task_states.is_terminal(old) and new.status.state != old.status.state:
            self.broken.append(f"task {new.id}: ended twice, {old.status.state} and {new.status.state}")

    def _moves(self, reader: StoreReader) -> None:
        """A rebalance stops a task only after its replacement has run on the planned node."""
        while self._moved:
            old = self._moved.pop()
            if task_states.unschedulable_reason(reader.get(Node, old.node_id) or Node()):
                continue  # it had to leave anyway
            slot = reader.find(Task, slot=(old.service_id, old.slot))
            if slot and not any(task.node_id == old.move.node_id and task.running_since_unix_ms for task in slot):
                self.broken.append(f"task {old.id}: stopped before its replacement ran")

    def _slots(self, reader: StoreReader) -> None:
        moving = {(task.service_id, slot_of(task)) for task in reader.all(Task) if is_moving(task)}
        tasks = filter(task_states.should_run, reader.all(Task))
        live = Counter((task.service_id, slot_of(task), task.target_task_id) for task in tasks)
        for (service_id, slot, target_id), count in live.items():
            service = reader.get(Service, service_id)
            orders = (service.spec.update.order, service.spec.rollback.order) if service else ()
            start_first = UpdateOrder.UPDATE_ORDER_START_FIRST in orders or (service_id, slot) in moving
            has_canary = service and (service.spec.HasField("canary") or service.previous.spec.HasField("canary"))
            if count > (2 if start_first and not target_id else 1) * (2 if has_canary else 1):
                self.broken.append(f"service {service_id}: {count} live tasks in slot {slot}")

    def _addresses(self, reader: StoreReader) -> None:
        taken: dict[tuple[str, str], str] = {}
        subnets: dict[ipaddress.IPv4Network | ipaddress.IPv6Network, str] = {}
        for network in reader.all(Network):
            for pool in network.ipam.pools:
                subnet = ipaddress.ip_network(pool.subnet)
                for theirs, other in subnets.items():
                    if theirs.overlaps(subnet):
                        self.broken.append(f"networks {other} and {network.id} overlap: {theirs}, {subnet}")
                subnets[subnet] = network.id
                taken[(network.id, pool.gateway)] = "gateway"
        owners = [
            (vip.network_id, vip.address, f"service {service.id}")
            for service in reader.all(Service)
            for vip in service.endpoint.virtual_ips
        ]
        owners += [
            (attachment.network_id, address.partition("/")[0], f"task {task.id}")
            for task in reader.all(Task)
            if not task_states.is_terminal(task)
            for attachment in task.networks
            for address in attachment.addresses
        ]
        for network_id, address, owner in owners:
            before = taken.setdefault((network_id, address), owner)
            if before != owner:
                self.broken.append(f"{before} and {owner} both have {address}")

    def _ports(self, reader: StoreReader) -> None:
        taken: dict[tuple[int, int], str] = {}
        for service in reader.all(Service):
            for port in served_ports(service):
                if service.pending_delete and port.mode == PUBLISH_MODE_HOST:
                    continue  # the scheduler keeps its last tasks apart from those of its successor
                before = taken.setdefault((port.protocol, port.published_port), service.id)
                if before != service.id:
                    self.broken.append(f"services {before} and {service.id} both publish {port.published_port}")

    def _devices(self, reader: StoreReader) -> None:
        holders: dict[tuple[str, str], str] = {}
        for task in reader.all(Task):
            for hardware in hardware_of(task.assigned_devices) if is_on_node(task) else ():
                if (other := holders.setdefault((task.node_id, hardware), task.id)) != task.id:
                    self.broken.append(f"tasks {other} and {task.id} both have {hardware}")

    def _pods(self, reader: StoreReader) -> None:
        for task in reader.all(Task):
            target = reader.get(Task, task.target_task_id) if is_on_node(task) else None
            if target and (target.node_id, target.slot) != (task.node_id, task.slot):
                self.broken.append(f"task {task.id} is not beside its target {target.id}")
            if bool(sidecar_target(task.spec)) != bool(task.target_task_id):
                self.broken.append(f"task {task.id}: its target {task.target_task_id!r} does not match its spec")

    def _resources(self, reader: StoreReader) -> None:
        used: Counter[str] = Counter()
        for task in reader.all(Task):
            if is_on_node(task):
                used[task.node_id] += task.spec.resources.reservations.memory_bytes
        for node in reader.all(Node):
            if used[node.id] > node.description.resources.memory_bytes:
                self.broken.append(f"node {node.id}: {used[node.id]} bytes reserved, more than it has")
