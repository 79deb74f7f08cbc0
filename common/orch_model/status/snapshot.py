"""A read-only view of a cluster's state at one moment, from which problems and explanations are derived."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from orch_model.events import failure_text
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import is_standalone
from orch_model.services.rollouts import was_rolled_back
from orch_model.services.task_counts import down_nodes
from orch_model.services.vacancies import given_up_at_ms
from orch_model.templates.placeholders import slot_name
from orch_model.volumes.copies import restored_name
from orch_model.volumes.patterns import VolumePatterns, named_mounts
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.types_pb2 import FAILURE_REASON_OOM


@dataclass(frozen=True)
class Snapshot:
    """The state of a cluster at one moment, limited to what one user may see.

    Objects are keyed by their IDs, and may be in their abridged form (`ListRequest.brief`).
    """

    now_unix_ms: int
    info: ClusterInfoResponse = field(default_factory=ClusterInfoResponse)
    nodes: Mapping[str, Node] = field(default_factory=dict)
    stacks: Mapping[str, Stack] = field(default_factory=dict)
    services: Mapping[str, Service] = field(default_factory=dict)
    tasks: Mapping[str, Task] = field(default_factory=dict)
    #: Recent events, except those of the level "detail", oldest first. They reach further back than finished tasks do.
    events: Sequence[ClusterEvent] = ()
    #: The `tasks` by service ID and task ID, if the caller already keeps them that way. Between snapshots, replace only
    #: the groups that change.
    task_groups: Mapping[str, Mapping[str, Task]] | None = None
    #: The leader's latest reason for the replica count of an autoscaled service that is being explained, by service ID.
    autoscaling: Mapping[str, str] = field(default_factory=dict)
    #: How long a job's failed or missed run stays a problem after the next run has started, even if that run succeeds.
    run_trouble_lasts_ms: int = 0
    #: The name of a stack, if the caller needs only that stack's problems and their causes. The problems of unrelated
    #: stacks may then be left out.
    focus: str = ""

    @cached_property
    def examined_stacks(self) -> Sequence[Stack]:
        """The stacks whose problems must be found, which are all stacks unless there is a `focus`."""
        if not self.focus:
            return list(self.stacks.values())
        return [each for each in self.stacks.values() if each.annotations.name in self._stacks_in_focus]

    @cached_property
    def examined_services(self) -> Sequence[Service]:
        """The services whose problems must be found, which are all services unless there is a `focus`."""
        if not self.focus:
            return list(self.services.values())
        ids = {each.id for stack in self._stacks_in_focus for each in self.services_by_stack.get(stack, ())}
        return [each for key, each in self.services.items() if key in ids]

    @cached_property
    def _stacks_in_focus(self) -> set[str]:
        """The names of the stack `focus` and of the stacks that may cause its problems.

        A stack's problems can be caused by another stack if it depends on a service there, or shares a certificate's
        host with it. The same goes for that stack's problems in turn.
        """
        stacks = {self.focus}
        while True:
            members = [each for stack in stacks for each in self.services_by_stack.get(stack, ())]
            own_names = {each.spec.annotations.name for each in members}
            names = {dependency.service for each in members for dependency in each.spec.depends_on} - own_names
            hosts = {status.host for each in members for status in each.certificates}
            related = {
                self.stack_name(each)
                for each in self.services.values()
                if (names and each.spec.annotations.name in names)
                or (each.certificates and any(status.host in hosts for status in each.certificates))
            }
            if related <= stacks:
                return stacks
            stacks |= related

    @cached_property
    def service_names(self) -> frozenset[str]:
        """The names of all services."""
        return frozenset(service.spec.annotations.name for service in self.services.values())

    @cached_property
    def services_by_stack(self) -> Mapping[str, Sequence[Service]]:
        """The services, grouped by the name of their stack. Services without a stack are under ""."""
        found: dict[str, list[Service]] = {}
        for service in self.services.values():
            found.setdefault(self.stack_name(service), []).append(service)
        return found

    @cached_property
    def rolled_back(self) -> frozenset[str]:
        """The names of the services whose last update was rolled back."""
        found = (each for each in self.services.values() if was_rolled_back(each))
        return frozenset(each.spec.annotations.name for each in found)

    @cached_property
    def groups(self) -> Mapping[str, Mapping[str, Task]]:
        """The tasks by service ID and task ID: `task_groups` if it was given, or else computed from `tasks`.

        A service ID may be missing from `services`.
        """
        if self.task_groups is not None:
            return self.task_groups
        grouped: dict[str, dict[str, Task]] = {}
        for key, task in self.tasks.items():
            grouped.setdefault(task.service_id, {})[key] = task
        return grouped

    @cached_property
    def tasks_by_service(self) -> Mapping[str, Sequence[Task]]:
        """The tasks of each service, including finished tasks, by service ID."""
        return {key: [*self.groups.get(key, {}).values()] for key in self.services}

    @cached_property
    def down(self) -> Mapping[str, Node]:
        """The nodes that are down, by ID."""
        return down_nodes(self.nodes.values())

    @cached_property
    def containers(self) -> Sequence[tuple[Service, Sequence[Task]]]:
        """The standalone containers, each as (service, its tasks).

        Service lists omit standalone containers, so each service here is reconstructed from the container's latest
        task.
        """
        found = []
        standalone = {each.id for each in self.examined_services if is_standalone(each)}
        for service_id, group in self.groups.items():
            if service_id in self.services and service_id not in standalone:
                continue
            tasks = list(filter(is_standalone, group.values()))
            if not tasks:
                continue
            latest = max(tasks, key=lambda task: task.meta.created_at_unix_ms)
            service = Service(id=service_id, stack_id=latest.stack_id)
            service.spec.annotations.name = latest.service_name
            service.spec.task.CopyFrom(latest.spec)
            found.append((service, tasks))
        return found

    @cached_property
    def services_and_containers(self) -> Mapping[str, Service]:
        """All services by ID, including the reconstructed services that represent standalone containers."""
        return {**self.services, **{service.id: service for service, _ in self.containers}}

    @cached_property
    def memory_kills(self) -> Mapping[str, Mapping[str, int]]:
        """When each task last ran out of memory according to the events, in Unix ms, by service name and task ID."""
        found: dict[str, dict[str, int]] = {}
        for event in self.events:
            if event.failure == FAILURE_REASON_OOM or event.action == "out of memory":
                found.setdefault(event.attributes.get("service", ""), {})[event.object_id] = event.timestamp_unix_ms
        return found

    @cached_property
    def _outputs(self) -> Mapping[object, str]:
        """The last output of failed tasks, keyed both by task ID and by (service name, failure reason)."""
        outputs: dict[object, str] = {}
        for event in self.events:
            if event.action in ("failed", "rejected"):
                outputs[event.object_id] = event.output
                outputs[event.attributes.get("service"), event.reason] = event.output
        return outputs

    @cached_property
    def _mounting_services(self) -> VolumePatterns[Service]:
        services: dict[str, Service] = {}
        stacks_first = sorted(self.services.values(), key=lambda service: not self.stack_name(service))
        for service in stacks_first:
            for pattern, _ in named_mounts(service.spec):
                services.setdefault(pattern, service)
        return VolumePatterns(services)

    def mounting_service(self, volume: str) -> Service | None:
        """Returns a service that mounts a volume, or that mounted its data before a restore."""
        services = self._mounting_services.certain(volume) or self._mounting_services.certain(restored_name(volume))
        return services[0] if services else None

    def stack_of_volume(self, volume: str) -> str:
        """Returns the name of the stack of a service that mounts a volume, or an empty string."""
        service = self.mounting_service(volume)
        return self.stack_name(service) if service else ""

    def last_output(self, task: Task) -> str:
        """Returns the last output of a failed task from the events, or an empty string.

        When replicas fail together, the snapshot has an event for only one of them. The output of a task of the same
        service that failed for the same reason is then used.
        """
        return self._outputs.get(task.id, self._outputs.get((task.service_name, failure_text(task)), ""))

    def node_name(self, node_id: str) -> str:
        """Returns the name of a node, or its ID if it has none."""
        node = self.nodes.get(node_id)
        hostname = node.description.hostname if node else ""
        return hostname or node_id

    def stack_name(self, service: Service) -> str:
        """Returns the name of a service's stack, or an empty string."""
        stack = self.stacks.get(service.stack_id)
        return stack.annotations.name if stack else service.spec.annotations.labels.get(NAMESPACE_LABEL, "")

    def task_name(self, task: Task) -> str:
        """Returns a name such as ``shop_web.2``. A global task has the name of its service, without its node's ID."""
        return slot_name(task) if task.slot else task.service_name

    def replaced_at_unix_ms(self, task: Task) -> int:
        """Returns the time at which a task on a down node is given up and replaced."""
        service = self.services.get(task.service_id)
        return given_up_at_ms(self.nodes[task.node_id], service.spec.task if service else task.spec)
