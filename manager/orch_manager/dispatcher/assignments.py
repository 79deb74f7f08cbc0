"""Computes incremental assignments for one node: its tasks and only the objects that they need.

A task stays assigned until it is deleted, so that its logs and exit status remain available. Its secrets, configs and
networks are withdrawn as soon as it finishes. A node that serves routes also gets their services, networks and
certificates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from orch_manager.dispatcher.endpoints import EndpointCache, routing_mesh_network
from orch_manager.dispatcher.routes import ingress_settings, takes_requests
from orch_manager.state import task_states
from orch_manager.state.objects import cluster_rules
from orch_manager.state.quotas import all_quotas, owner_name
from orch_manager.state.registry_credentials import credentials_secret, stack_name
from orch_manager.state.routes import is_ingress
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.images.image_mounts import all_images
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import (
    AssignedPolicy,
    Assignment,
    AssignmentAction,
    AssignmentChange,
    AssignmentSet,
    AssignmentSetType,
    ClusterSubnets,
    ServiceEndpoints,
)
from orch_proto.objects_pb2 import Cluster, Config, HostCertificate, Network, Node, Secret, Service, Task

_UPDATE: Final = AssignmentAction.ASSIGNMENT_ACTION_UPDATE
_REMOVE: Final = AssignmentAction.ASSIGNMENT_ACTION_REMOVE
#: A kind and an ID.
Key = tuple[Kind, str]
#: Configs can be large, so stay well below the message size limit.
_MESSAGE_BYTES: Final = defaults.MESSAGE_BYTES // 2


def _needs(reader: StoreReader, task: Task) -> frozenset[Key]:
    if task_states.is_terminal(task):
        return frozenset()
    container = task.spec.container
    keys: set[Key] = {(Network, attachment.network_id) for attachment in task.networks}
    keys |= {(Secret, secret.secret_id) for secret in container.secrets}
    keys |= {(Config, config.config_id) for config in container.configs}
    if not task_states.should_run(task):
        # A stopping task pulls no images. Its node must not obtain new credentials by delaying the final status.
        return frozenset(keys)
    for source in all_images(container):
        if login := credentials_secret(reader, source.image, stack_name(reader, task.stack_id) or task.service_name):
            keys.add((Secret, login.id))
    return frozenset(keys)


def _orders(task: Task) -> tuple[int, ...]:
    """Returns the fields that the leader changes in an assigned task and that its node acts on."""
    return task.desired_state, task.limits_version, bool(task.handover_since_unix_ms)


class NodeAssignments:
    """The assignments sent during one session, and the changes that are still pending.

    Args:
        node_id: the session's node.
        reader: the cluster state.
        endpoints: the shared cache of service endpoints.
    """

    def __init__(self, node_id: str, reader: StoreReader, endpoints: EndpointCache) -> None:
        self._node_id = node_id
        self._reader = reader
        self._endpoints = endpoints
        #: The orders last sent for each task.
        self._tasks: dict[str, tuple[int, ...]] = {}
        self._needs: dict[str, frozenset[Key]] = {}
        self._users: Counter[Key] = Counter()
        self._objects: dict[Key, int] = {}
        self._services: dict[str, ServiceEndpoints] = {}
        #: What this node needs for the published ports and routes of each service.
        self._service_needs: dict[str, frozenset[Key]] = {}
        self._serves_routes = False
        self._subnets: ClusterSubnets | None = None
        self._policy: AssignedPolicy | None = None
        self._dirty_tasks: dict[str, None] = {}
        self._dirty_objects: dict[Key, None] = {}
        self._dirty_services: dict[str, None] = {}

    def mark_everything(self) -> None:
        """Marks everything as changed, at the start of a session or after lost events."""
        self._dirty_tasks.update(dict.fromkeys(task.id for task in self._reader.find(Task, node_id=self._node_id)))
        self._dirty_tasks.update(dict.fromkeys(self._tasks))
        self._dirty_objects.update(dict.fromkeys([*self._objects, *self._users]))
        self._mark_services()

    def _mark_services(self) -> None:
        self._dirty_services.update(dict.fromkeys(service.id for service in self._reader.all(Service)))
        self._dirty_services.update(dict.fromkeys(self._services))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> bool:
        """Records a change and returns whether it may affect this node."""
        task = new if isinstance(new, Task) else old
        if isinstance(task, Task):
            if task.node_id != self._node_id or not self._concerns_agent(old, new):
                return False
            self._dirty_tasks[object_id] = None
            return True
        if (kind, object_id) in self._objects or (kind is HostCertificate and (kind, object_id) in self._users):
            self._dirty_objects[(kind, object_id)] = None
            return True
        return kind is Network  # every node needs the subnets of all networks

    def changed_subnets(self) -> ClusterSubnets | None:
        """Returns the cluster's subnets, or None if they have not changed since the last call."""
        before, self._subnets = self._subnets, self._endpoints.subnets()
        return None if before == self._subnets else self._subnets

    def changed_policy(self) -> AssignedPolicy | None:
        """Returns the node's policy rules, or None if they have not changed since the last call."""
        node = self._reader.get(Node, self._node_id) or Node()
        port = next((cluster.spec.network.data_path_port for cluster in self._reader.all(Cluster)), 0)
        ingress = ingress_settings(self._reader, self._node_id)
        policy = AssignedPolicy(
            cluster=cluster_rules(self._reader), node=node.spec.policy, data_path_port=port, ingress=ingress
        )
        policy.quotas.extend(all_quotas(self._reader))
        before, self._policy = self._policy, policy
        return None if before == self._policy else self._policy

    @staticmethod
    def _concerns_agent(old: StoreObject | None, new: StoreObject | None) -> bool:
        """Returns whether a change affects the assignments. Status reports do only if the task has finished."""
        if not isinstance(old, Task) or not isinstance(new, Task):
            return True
        return (
            _orders(old) != _orders(new)
            or (old.status.state < task_states.ASSIGNED) != (new.status.state < task_states.ASSIGNED)
            or task_states.is_terminal(old) != task_states.is_terminal(new)
        )

    def refuse(self, task_id: str) -> None:
        """Queues the removal of a task that the agent should not have."""
        self._tasks.setdefault(task_id, ())
        self._dirty_tasks[task_id] = None

    def service_changed(self, service_id: str) -> bool:
        """Records a change to a service's endpoints and returns whether this node may need it."""
        # For a service that the node already has, defer the costly rebuild until the change is sent.
        if service_id not in self._services:
            endpoints = self._endpoints.get(service_id)
            if endpoints is None or not self._interested(endpoints):
                return False
        self._dirty_services[service_id] = None
        return True

    @property
    def has_pending_services(self) -> bool:
        """Whether any service changes are still unsent."""
        return bool(self._dirty_services)

    async def prepare(self, *, with_services: bool) -> None:
        """Does the costly part of `changes` ahead, in several turns of the event loop. It takes the same argument."""
        if with_services or self._dirty_tasks:
            await self._endpoints.fill(list(self._dirty_services))

    def _interested(self, endpoints: ServiceEndpoints) -> bool:
        return bool(endpoints.ports or (endpoints.routes and self._serves_routes)) or any(
            self._users[(Network, on_network.network_id)] > 0 for on_network in endpoints.networks
        )

    def changes(self, *, with_services: bool = True) -> list[AssignmentChange]:
        """Returns the changes since the last call, in the order in which the agent must apply them.

        Args:
            with_services: if False, service changes are deferred unless the node's networks have changed. A task must
                be able to find its peers when it starts.
        """
        if self._serves_routes != is_ingress(self._reader, self._node_id):
            self._serves_routes, with_services = not self._serves_routes, True
            self._mark_services()
        # Sharing a network changes the names of its services.
        touched: dict[Key, None] = {key: None for key in self._dirty_objects if key[0] is Network}
        tasks = [change for task_id in self._dirty_tasks if (change := self._task_change(task_id, touched))]
        self._dirty_tasks.clear()
        with_services = with_services or any(kind is Network for kind, _ in touched)
        if with_services:
            self._touch_service_needs(touched)
        updated_objects, removed_objects = self._object_changes(touched)
        services = self._service_changes(touched) if with_services else []
        return [*updated_objects, *tasks, *services, *removed_objects]

    def _touch_service_needs(self, touched: dict[Key, None]) -> None:
        """Assigns what ingress ports and routes need, even if the node has no tasks of their services."""
        for service_id in self._dirty_services:
            endpoints = self._endpoints.get(service_id)
            needs = self._needs_of_service(endpoints) if endpoints is not None else frozenset()
            self._count_users(self._service_needs.pop(service_id, frozenset()), needs, touched)
            if needs:
                self._service_needs[service_id] = needs

    def _needs_of_service(self, endpoints: ServiceEndpoints) -> frozenset[Key]:
        network_ids = {routing_mesh_network(endpoints)} - {""}
        keys: set[Key] = set()
        if self._serves_routes:
            network_ids.update(on.network_id for on in endpoints.networks if on.carries_routes)
            keys.update((HostCertificate, route.host) for route in endpoints.routes)
        networks = (self._reader.get(Network, network_id) for network_id in network_ids)
        keys.update((Network, network.id) for network in networks if network is not None and network.ipam.pools)
        return frozenset(keys)

    def _count_users(self, before: frozenset[Key], after: frozenset[Key], touched: dict[Key, None]) -> None:
        for key in before ^ after:
            self._users[key] += 1 if key in after else -1
            touched[key] = None

    def _task_change(self, task_id: str, touched: dict[Key, None]) -> AssignmentChange | None:
        task = self._reader.get(Task, task_id)
        own = task is not None and task.node_id == self._node_id and task.status.state >= task_states.ASSIGNED
        needs = self._endpoints.tolerate(task, _needs, self._reader, task) if own else frozenset()
        before = self._needs.pop(task_id, frozenset())
        if needs is None:
            needs = before  # the task is still sent, because its node would otherwise stop it
        if needs:
            self._needs[task_id] = needs
        self._count_users(before, needs, touched)
        if task is None or not own:
            if self._tasks.pop(task_id, None) is None:
                return None
            return AssignmentChange(action=_REMOVE, assignment=Assignment(task=Task(id=task_id)))
        if self._tasks.get(task_id) == _orders(task):
            return None
        self._tasks[task_id] = _orders(task)
        change = AssignmentChange(action=_UPDATE, assignment=Assignment(task=task))
        change.assignment.task.owner_name = owner_name(self._reader, task)
        if not task_states.should_run(task):
            change.assignment.task.finishes_requests = takes_requests(self._reader.get(Service, task.service_id))
        return change

    def _object_changes(self, touched: dict[Key, None]) -> tuple[list[AssignmentChange], list[AssignmentChange]]:
        updated_objects, removed_objects = [], []
        for key in [*touched, *self._dirty_objects]:
            kind, object_id = key
            item = self._reader.get(kind, object_id)
            if self._users[key] > 0 and item is not None and (version := _version(item)) is not None:
                if self._objects.get(key) != version:
                    self._objects[key] = version
                    updated_objects.append(AssignmentChange(action=_UPDATE, assignment=_wrap(item)))
            elif self._objects.pop(key, None) is not None:
                removed_objects.append(AssignmentChange(action=_REMOVE, assignment=_wrap(kind(id=object_id))))
            if self._users[key] <= 0:
                del self._users[key]
        self._dirty_objects.clear()
        return updated_objects, removed_objects

    def _service_changes(self, touched: dict[Key, None]) -> list[AssignmentChange]:
        networks = {object_id for kind, object_id in touched if kind is Network}
        if networks:
            for service in self._reader.all(Service):
                known = self._endpoints.get(service.id)
                if known is not None and any(on_network.network_id in networks for on_network in known.networks):
                    self._dirty_services[service.id] = None
        result = []
        for service_id in self._dirty_services:
            endpoints = self._endpoints.get(service_id)
            if endpoints is not None and self._interested(endpoints):
                if self._services.get(service_id) != endpoints:
                    self._services[service_id] = endpoints
                    result.append(AssignmentChange(action=_UPDATE, assignment=Assignment(service=endpoints)))
            elif self._services.pop(service_id, None) is not None:
                gone = Assignment(service=ServiceEndpoints(service_id=service_id))
                result.append(AssignmentChange(action=_REMOVE, assignment=gone))
        self._dirty_services.clear()
        return result


def _version(item: StoreObject) -> int | None:
    """Returns a number that changes whenever nodes need the object again, or None if it has nothing for them."""
    if isinstance(item, HostCertificate):
        return hash(item.pem) if item.pem else None
    return item.meta.version_index


def _wrap(item: StoreObject) -> Assignment:
    if isinstance(item, HostCertificate):
        return Assignment(certificate=HostCertificate(id=item.id, pem=item.pem))
    if isinstance(item, Network):
        return Assignment(network=item)
    if isinstance(item, Secret):
        return Assignment(secret=item)
    assert isinstance(item, Config)
    return Assignment(config=item)


def split_into_messages(
    changes: list[AssignmentChange], *, complete: bool, applies_to: str, results_in: str
) -> Iterator[AssignmentSet]:
    """Splits changes into size-limited messages. All but the last have `more` set."""
    kind = (
        AssignmentSetType.ASSIGNMENT_SET_TYPE_COMPLETE
        if complete
        else AssignmentSetType.ASSIGNMENT_SET_TYPE_INCREMENTAL
    )
    part: list[AssignmentChange] = []
    size = 0
    for change in changes:
        bytes_now = change.ByteSize()
        if part and (len(part) >= defaults.ASSIGNMENT_BATCH_CHANGES or size + bytes_now > _MESSAGE_BYTES):
            yield AssignmentSet(type=kind, applies_to=applies_to, results_in=results_in, changes=part, more=True)
            part, size = [], 0
        part.append(change)
        size += bytes_now
    yield AssignmentSet(type=kind, applies_to=applies_to, results_in=results_in, changes=part)
