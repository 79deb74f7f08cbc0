"""Keeps deployers out of services whose grants exceed what deployers may use themselves.

Such a service is protected: a deployer cannot change, remove or enter it, or tamper with its images, secrets, configs,
volumes and bind sources. Writes are judged by their result, so the rule holds for every kind of request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property, lru_cache
from typing import Any, Final

from orch_manager.control_loops.orchestrator.rolling_update import UNFINISHED
from orch_manager.state import task_states
from orch_manager.state.objects import cluster_rules, referenced_ids
from orch_manager.state.pods import pod_services, pod_tasks
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.grants import grants_of
from orch_model.access.image_scope import repository_of, tagged_name
from orch_model.access.node_policy import Policy, how_to_grant
from orch_model.access.privileges import ADMIN_SOCKET, required_by_task
from orch_model.access.shared_data import SharedData
from orch_model.images.image_mounts import all_images, image_mounts
from orch_model.images.references import can_pin
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_job, mention
from orch_model.templates.placeholders import container_key
from orch_model.volumes.drivers import ANONYMOUS_PREFIX, is_local_driver
from orch_proto.node_pb2 import NodeCall
from orch_proto.objects_pb2 import RELEASE_OUTCOME_FAILED, Config, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec, TaskSpec
from orch_rpc.callers import Caller, UserRole
from orch_rpc.errors import Denial, PermissionDenied

_CONFINED_ROLES: Final = (UserRole.READ, UserRole.DEPLOY)


def stack_label(spec: ServiceSpec) -> str:
    """Returns the stack whose grants apply to a service. Only users who may deploy that stack can set the label."""
    return spec.annotations.labels.get(NAMESPACE_LABEL, "")


def _active_specs(service: Service) -> tuple[ServiceSpec, ...]:
    # Until an update has finished, the previous version still runs and can return by an automatic rollback.
    # After a failure, it is also what the next update would roll back to.
    has_failed = service.outcome == RELEASE_OUTCOME_FAILED and not service.has_run and not is_job(service)
    is_updating = service.update_status.state in UNFINISHED or service.waits_for or has_failed
    return (service.spec, service.previous_spec) if is_updating else (service.spec,)


def mate_templates(reader: StoreReader, spec: ServiceSpec) -> Iterator[tuple[Service, TaskSpec]]:
    """Yields the other members of a spec's pod, each with every template that it runs or may return to."""
    for mate in pod_services(reader, Service(spec=spec)):
        if name_of(mate) != spec.annotations.name:
            running = {task.spec_version: task.spec for task in _unfinished(reader, mate)}
            running.pop(mate.spec_version, None)
            yield from ((mate, task) for task in (*(each.task for each in _active_specs(mate)), *running.values()))


def _unfinished(reader: StoreReader, service: Service) -> Iterator[Task]:
    return (task for task in reader.find(Task, service_id=service.id) if not task_states.is_terminal(task))


@lru_cache(maxsize=4096)
def _refused(policy: Policy, grants: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(policy.refused(grants))


class NodePolicies:
    """The policies of all nodes, and which services they protect. Most nodes have the same policy."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader

    @cached_property
    def nodes(self) -> dict[Policy, list[Node]]:
        """The nodes that have each policy."""
        rules = cluster_rules(self._reader)
        grouped: dict[Policy, list[Node]] = {}
        for node in self._reader.all(Node):
            grouped.setdefault(Policy.of_node(node, rules), []).append(node)
        return grouped

    def protected_specs(self, service: Service) -> list[tuple[ServiceSpec, set[str]]]:
        """Returns each version of a service that protects it, with the grants that deployers lack."""
        return [(spec, grants) for spec in _active_specs(service) if (grants := self._beyond_deployers(spec))]

    def missing_grants(self, caller: Caller, name: str) -> set[str]:
        """Returns the grants that protect the service with this name from a caller. There may be none."""
        services = self._reader.find(Service, name=name) if caller.user_role in _CONFINED_ROLES and name else ()
        return {grant for service in services for _, grants in self.protected_specs(service) for grant in grants}

    def _beyond_deployers(self, spec: ServiceSpec) -> set[str]:
        """Returns the grants of a service that deployers lack on one of the nodes where it can run."""
        if not spec.task.grants:
            return set()
        stack, grants = stack_label(spec), grants_of(spec.task)
        refused = {policy: _refused(policy.with_grants(stack), grants) for policy in self.nodes}
        relevant = list(refused)
        if allowing := [policy for policy in refused if not refused[policy]]:
            constraints = tuple(spec.task.placement.constraints)
            relevant = [
                policy
                for policy in refused.keys() - allowing
                if not policy.is_strict and not all(first_violated(constraints, node) for node in self.nodes[policy])
            ]
        always = {ADMIN_SOCKET}.intersection(grants)
        return always | {privilege for policy in relevant for privilege in refused[policy]}


class Protection:
    """What a caller must not touch, as of now. Nothing is protected from administrators.

    Most requests concern one service and no shared data, so each index is built only when a check needs it.
    """

    def __init__(self, reader: StoreReader, caller: Caller) -> None:
        self._reader = reader
        self._applies = caller.user_role in _CONFINED_ROLES
        self._policies = NodePolicies(reader)
        kinds: tuple[Any, ...] = (Service, Secret, Config, Volume) if self._applies else ()
        #: The objects by ID, before the request has changed any. Deployers cannot change the policies.
        self._before: dict[str, Any] = {item.id: item for kind in kinds for item in reader.all(kind)}
        self._services = reader.all(Service) if self._applies else []

    def _is_protected(self, service_id: str) -> bool:
        service = self._before.get(service_id)
        return isinstance(service, Service) and bool(self._policies.protected_specs(service))

    @cached_property
    def _protected(self) -> list[tuple[Service, ServiceSpec, set[str]]]:
        """Each protected version of a service, with the grants that deployers lack."""
        return [(each, *version) for each in self._services for version in self._policies.protected_specs(each)]

    @cached_property
    def _data(self) -> SharedData:
        data = SharedData()
        for service, spec, _ in self._protected:
            data.add(name := name_of(service), spec.task.container)
            for task in self._reader.find(Task, service_id=service.id):
                data.add_volume(name, f"{ANONYMOUS_PREFIX}{container_key(task)}{{{{")
        return data

    @cached_property
    def _guarded(self) -> list[tuple[TaskSpec, str]]:
        """The templates of protected services and of those that share their data, each with the protected service."""
        guarded = [(spec.task, name_of(service)) for service, spec, _ in self._protected]
        protected = {service.id for service, _, _ in self._protected}
        others = (service.spec.task for service in self._services if protected and service.id not in protected)
        mates = ((mate, each) for each, _, _ in self._protected for mate in pod_services(self._reader, each))
        guarded += [(mate.spec.task, name_of(each)) for mate, each in mates if mate.id != each.id]
        return guarded + [(task, shared[1]) for task in others if (shared := self._data.first_shared(task.container))]

    @cached_property
    def _inputs(self) -> dict[str, str]:
        """The IDs of the secrets and configs of those templates, each with the name of the protected service."""
        ids = ((object_id, owner) for task, owner in self._guarded for object_id in referenced_ids(task))
        return {object_id: owner for object_id, owner in ids if object_id in self._before}

    @cached_property
    def _images(self) -> list[tuple[ContainerSpec, str]]:
        return [(image, owner) for task, owner in self._guarded for image in all_images(task.container)]

    def _owner(self, item: StoreObject | None) -> str:
        """Returns the name of the protected service that a stored object is, or that uses it."""
        if isinstance(item, Service):
            return name_of(item) if self._is_protected(item.id) else ""
        return self._inputs.get(item.id, "") if isinstance(item, Secret | Config) else ""

    def is_frozen(self, service: Service) -> bool:
        """Returns whether the caller may not even run a service again as it is."""
        return any(
            self._is_protected(each.id) or self._data.first_shared(each.spec.task.container) is not None
            for each in pod_services(self._reader, service)
        )

    @property
    def image_names(self) -> set[str]:
        """The tags that the caller may not assign or remove."""
        return {tagged_name(image.image) for image, _ in self._images}

    # ---- checks: each raises PermissionDenied --------------------------------------------------------

    def check_writes(self, writes: Iterable[tuple[str, StoreObject | None]]) -> None:
        """Checks the objects that a request writes, each given by its ID and its new version or None."""
        for object_id, new in writes if self._applies else ():
            old = self._before.get(object_id)
            if isinstance(new, Stack) and new.pending_delete:
                # The control loops will delete whatever the request itself has left.
                for item in self._before.values():
                    if item.stack_id == object_id and (owner := self._owner(item)):
                        what = f"cannot remove stack {name_of(new)} with {label_of(type(item))} {name_of(item)}"
                        raise self._denial(what, owner)
            elif isinstance(new, Task) and self._is_protected(new.service_id):
                raise self._denial(f"cannot change task {name_of(new)}", new.service_name)
            elif _protected_part(old) == _protected_part(new):
                continue
            elif old is not None and (owner := self._owner(old)):
                verb = "remove" if new is None or getattr(new, "pending_delete", False) else "change"
                subject = mention(old.spec) if isinstance(old, Service) else f"{label_of(type(old))} {name_of(old)}"
                raise self._denial(f"cannot {verb} {subject}", owner, _hint(old, new))
            elif isinstance(new, Service) and not new.pending_delete:
                self._check_mounts(new.spec.task.container, f"cannot deploy {mention(new.spec)}")
            for service in (item for item in (old, new) if isinstance(item, Service)):
                self._check_pod(service, f"cannot change {mention(service.spec)}")
            if isinstance(new, Service) and new.spec.task != (old or Service()).spec.task:
                self._check_running_mates(new)
            for volume in (item for item in (old, new) if isinstance(item, Volume)):
                self.check_volume(name_of(volume), "change")

    def check_entry(self, task: Task) -> None:
        """Checks a call that enters, reads or signals a task's container."""
        if not self._applies:
            return
        what = f"cannot access task {name_of(task)}"
        self._check_task(task, what)
        if service := self._before.get(task.service_id):
            self._check_pod(service, what)
        for mate in pod_tasks(self._reader, task):
            if mate.id != task.id:
                self._check_task(mate, f"{what}, which is in a pod with task {name_of(mate)}")

    def _check_pod(self, service: Service, what: str) -> None:
        """Checks the other members of a service's pod, whose loopback interface and packets are open to it."""
        for mate in pod_services(self._reader, service):
            if mate.id != service.id:
                with_mate = f"{what}, which is in a pod with {mention(mate.spec)}"
                if self._is_protected(mate.id):
                    raise self._denial(with_mate, name_of(mate))
                self._check_mounts(mate.spec.task.container, with_mate)

    def _check_running_mates(self, service: Service) -> None:
        """Checks the tasks that a new template may join. They can be older than their specs, or than the policy."""
        for mate in (mate for mate in pod_services(self._reader, service) if mate.id != service.id):
            for task in {(task.spec_version, task.node_id): task for task in _unfinished(self._reader, mate)}.values():
                what = f"cannot deploy {mention(service.spec)}, which is in a pod with task {name_of(task)}"
                if task.node_id:
                    self._check_task(task, what)

    def _check_task(self, task: Task, what: str) -> None:
        if self._is_protected(task.service_id):
            raise self._denial(what, task.service_name)
        self._check_mounts(task.spec.container, what)
        # The task may be older than its service's spec, or than the policy.
        stack = task.service_labels.get(NAMESPACE_LABEL, "")
        policy = Policy.of_node(self._reader.get(Node, task.node_id) or Node(), cluster_rules(self._reader))
        if refused := policy.with_grants(stack).refused(required_by_task(task)):
            why = f"it has {', '.join(refused)}, which its node does not allow deployers"
            raise PermissionDenied(what, why, how_to_grant(refused, stack), denial=Denial.PRIVILEGES)

    def check_model(self, service: Service) -> None:
        """Checks the service that a new container is to be like."""
        what = f"cannot run a container like service {name_of(service)}"
        if self._is_protected(service.id):
            raise self._denial(what, name_of(service))
        self._check_mounts(service.spec.task.container, what)

    def check_node_call(self, call: NodeCall) -> None:
        """Checks a short call to the nodes."""
        if call.HasField("volume_remove"):
            self.check_volume(call.volume_remove.name, "remove")
        if call.volume_create.options or call.volume_create.holds_data:
            self.check_volume(call.volume_create.name, "define")
        if call.HasField("image_tag"):
            self.check_image(call.image_tag.target, "replace")
        if call.HasField("image_remove"):
            self.check_image(call.image_remove.reference, "remove")

    def check_image(self, reference: str, verb: str, *, only_local: bool = False) -> None:
        """Checks a change to an image name or ID. `only_local` exempts images that came from a registry."""
        name, short_id = tagged_name(reference), reference.removeprefix("sha256:")
        for image, owner in self._images:
            is_match = name == tagged_name(image.image) or image.image_digest.startswith(f"sha256:{short_id}")
            if is_match and not (only_local and "@" in image.image_digest):
                raise self._denial(f"cannot {verb} image {reference}", owner)

    def check_pins(self, container: ContainerSpec, stored: ContainerSpec) -> None:
        """Checks the pins that a deployer chose, and drops them, so that the names in the spec are resolved.

        Otherwise a name could hide any image, and an administrator's deploy that keeps the pins would run it.
        """
        chosen = _local_pins(all_images(container)) - _local_pins(all_images(stored))
        for name, _ in sorted(chosen and chosen - _local_pins(image for image, _ in self._images)):
            self.check_image(name, "replace")
        if self._applies and (_full_name(container.image), container.image_digest) in chosen:
            container.image_digest = ""
        for mount in image_mounts(container) if self._applies else ():
            if (_full_name(mount.source), mount.image.digest) in chosen:
                mount.image.digest = ""

    def check_volume(self, name: str, verb: str) -> None:
        """Checks a call that reads, changes or removes a volume."""
        if owner := self._data.volume_owner(name):
            raise self._denial(f"cannot {verb} volume {name}", owner)

    def _check_mounts(self, container: ContainerSpec, what: str) -> None:
        if container.mounts and (shared := self._data.first_shared(container)):
            raise self._denial(f"{what}, which mounts {shared[0]}", shared[1])

    def _denial(self, what: str, owner: str, hint: str = "") -> PermissionDenied:
        versions = [(stack_label(spec), more) for each, spec, more in self._protected if name_of(each) == owner]
        stack, grants = versions[0][0], {grant for _, more in versions for grant in more}
        named = next(mention(each.spec) for each, _, _ in self._protected if name_of(each) == owner)
        subject = "it" if what.endswith(named) else f"it belongs to {named}, which"
        why = f"{subject} has privileges that only an admin may use: {', '.join(sorted(grants))}"
        in_stack = (item for _, spec, more in self._protected if stack and stack_label(spec) == stack for item in more)
        advice = hint + how_to_grant({*grants, *in_stack}, stack)
        return PermissionDenied(what, why, advice, denial=Denial.PRIVILEGES)


def _local_pins(images: Iterable[ContainerSpec]) -> set[tuple[str, str]]:
    """Returns the name and the pin of each pinned image, unless the image's own registry could have given that pin."""
    return {
        (_full_name(item.image), pin)
        for item in images
        if (pin := item.image_digest)
        and not ("@" in pin and repository_of(pin) == repository_of(item.image) and can_pin(item.image, pin))
    }


def _full_name(reference: str) -> str:
    """Returns the short form of a reference with its tag, and with its digest if it has one."""
    return tagged_name(reference) + "".join(reference.partition("@")[1:])


def _protected_part(item: Any) -> object:
    """Returns the part of an object that a write must not change. Clients rewrite unchanged objects."""
    if isinstance(item, Service):
        run = item.spec_version, item.job_status.iteration  # the first run of a scheduled job keeps the version
        return item.spec, run, item.previous_spec, item.pending_delete, item.update_status
    if isinstance(item, Volume):
        # A volume without options is the same with or without a record.
        spec = item.spec
        return spec if spec.driver_options or spec.node_id or not is_local_driver(spec.driver) else None
    return item.spec if isinstance(item, Secret | Config) else None


def _hint(old: StoreObject, new: StoreObject | None) -> str:
    if isinstance(old, Service) and isinstance(new, Service):
        before, after = old.spec.task.container, new.spec.task.container
        if before.image == after.image and before.image_digest != after.image_digest:
            return "its image tag has moved: keep the pinned image with --resolve-image changed, or "
    return ""
