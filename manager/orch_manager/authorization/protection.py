"""Keeps deployers out of services whose grants exceed what deployers may use themselves.

Such a service is protected: a deployer cannot change, remove or enter it, or tamper with its images, secrets, configs,
volumes and bind sources. Writes are judged by their result, so the rule holds for every kind of request.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Any, Final

from orch_manager.control_loops.orchestrator.rolling_update import UNFINISHED
from orch_manager.control_loops.scheduler.constraints import first_violated
from orch_manager.state.objects import cluster_rules, referenced_ids
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.image_scope import repository_of, tagged_name
from orch_model.access.node_policy import Policy, how_to_grant
from orch_model.access.privileges import ADMIN_SOCKET, required_by_task
from orch_model.access.shared_data import SharedData
from orch_model.images.image_mounts import all_images
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.drivers import ANONYMOUS_PREFIX, is_local_driver
from orch_proto.node_pb2 import NodeCall
from orch_proto.objects_pb2 import Config, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_rpc.callers import Caller, UserRole
from orch_rpc.errors import Denial, PermissionDenied

_CONFINED_ROLES: Final = (UserRole.READ, UserRole.DEPLOY)


def stack_label(spec: ServiceSpec) -> str:
    """Returns the stack whose grants apply to a service. Only users who may deploy that stack can set the label."""
    return spec.annotations.labels.get(NAMESPACE_LABEL, "")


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
        # Until an update has finished, the previous version still runs and can return by an automatic rollback.
        is_updating = service.update_status.state in UNFINISHED or service.waits_for
        specs = (service.spec, service.previous_spec) if is_updating else (service.spec,)
        return [(spec, grants) for spec in specs if (grants := self._beyond_deployers(spec))]

    def missing_grants(self, caller: Caller, name: str) -> set[str]:
        """Returns the grants that protect the service with this name from a caller. There may be none."""
        services = self._reader.find(Service, name=name) if caller.user_role in _CONFINED_ROLES and name else ()
        return {grant for service in services for _, grants in self.protected_specs(service) for grant in grants}

    def _beyond_deployers(self, spec: ServiceSpec) -> set[str]:
        """Returns the grants of a service that deployers lack on one of the nodes where it can run."""
        if not spec.task.grants:
            return set()
        refused = {
            policy: set(policy.with_grants(stack_label(spec)).refused(spec.task.grants)) for policy in self.nodes
        }
        relevant = list(refused)
        if allowing := [policy for policy in refused if not refused[policy]]:
            constraints = tuple(spec.task.placement.constraints)
            relevant = [
                policy
                for policy in refused.keys() - allowing
                if not policy.is_strict and not all(first_violated(constraints, node) for node in self.nodes[policy])
            ]
        always = {ADMIN_SOCKET}.intersection(spec.task.grants)
        return always | {privilege for policy in relevant for privilege in refused[policy]}


class Protection:
    """What a caller must not touch, as of now. Nothing is protected from administrators."""

    def __init__(self, reader: StoreReader, caller: Caller) -> None:
        self._reader = reader
        self._applies = caller.user_role in _CONFINED_ROLES
        #: The stack of each protected service and the grants that deployers lack, by the service's name.
        self._services: dict[str, tuple[str, set[str]]] = {}
        #: The protected services, secrets and configs by ID, each with the name of the service.
        self._objects: dict[str, tuple[Service | Secret | Config, str]] = {}
        #: The services that share data with a protected one, and the records of protected volumes, by ID.
        self._related: dict[str, Service | Volume] = {}
        self._data = SharedData()
        #: The images of protected and related services, each with the name of the protected service.
        self._images: list[tuple[ContainerSpec, str]] = []
        if self._applies:
            self._collect()

    def _collect(self) -> None:
        policies, services = NodePolicies(self._reader), self._reader.all(Service)
        for service in services:
            for spec, grants in policies.protected_specs(service):
                self._protect(service, spec, grants)
        if not self._services:
            return
        for service in services:
            container = service.spec.task.container
            if service.id not in self._objects and (shared := self._data.first_shared(container)):
                self._related[service.id] = service
                self._protect_inputs(service.spec, shared[1])
        self._related |= {item.id: item for item in self._reader.all(Volume) if self._data.volume_owner(name_of(item))}

    def _protect(self, service: Service, spec: ServiceSpec, grants: set[str]) -> None:
        name, container = name_of(service), spec.task.container
        self._services.setdefault(name, (stack_label(spec), set()))[1].update(grants)
        self._objects[service.id] = (service, name)
        self._protect_inputs(spec, name)
        self._data.add(name, container)
        for task in self._reader.find(Task, service_id=service.id):
            self._data.add_volume(name, f"{ANONYMOUS_PREFIX}{task.id}{{{{")

    def _protect_inputs(self, spec: ServiceSpec, owner: str) -> None:
        for object_id in referenced_ids(spec.task):
            if item := self._reader.get(Secret, object_id) or self._reader.get(Config, object_id):
                self._objects[object_id] = (item, owner)
        self._images += [(image, owner) for image in all_images(spec.task.container)]

    def is_frozen(self, service: Service) -> bool:
        """Returns whether the caller may not even run a service again as it is."""
        return service.id in self._objects or service.id in self._related

    @property
    def image_names(self) -> set[str]:
        """The tags that the caller may not assign or remove."""
        return {tagged_name(image.image) for image, _ in self._images}

    # ---- checks: each raises PermissionDenied --------------------------------------------------------

    def check_writes(self, writes: Iterable[tuple[str, StoreObject | None]]) -> None:
        """Checks the objects that a request writes, each given by its ID and its new version or None."""
        for object_id, new in writes if self._services else ():
            if object_id in self._objects:
                old, owner = self._objects[object_id]
                if _essence(old) != _essence(new):
                    verb = "remove" if new is None or getattr(new, "pending_delete", False) else "change"
                    raise self._denial(f"cannot {verb} {label_of(type(old))} {name_of(old)}", owner, _hint(old, new))
            elif isinstance(new, Stack) and new.pending_delete:
                # The control loops will delete whatever the request itself has left.
                for item, owner in self._objects.values():
                    if item.stack_id == object_id:
                        what = f"cannot remove stack {name_of(new)} with {label_of(type(item))} {name_of(item)}"
                        raise self._denial(what, owner)
            elif isinstance(new, Task) and new.service_id in self._objects:
                raise self._denial(f"cannot change task {name_of(new)}", new.service_name)
            elif _essence(before := self._related.get(object_id)) == _essence(new):
                continue
            elif isinstance(new, Service) and not new.pending_delete:
                self._check_mounts(new.spec.task.container, f"cannot deploy service {name_of(new)}")
            elif isinstance(volume := before or new, Volume):
                self._check_volume(name_of(volume), "change")

    def check_entry(self, task: Task) -> None:
        """Checks a call that enters, reads or signals a task's container."""
        if not self._applies:
            return
        what = f"cannot access task {name_of(task)}"
        if task.service_id in self._objects:
            raise self._denial(what, task.service_name)
        self._check_mounts(task.spec.container, what)
        # The task may be older than its service's spec, or than the policy.
        stack = task.service_labels.get(NAMESPACE_LABEL, "")
        policy = Policy.of_node(self._reader.get(Node, task.node_id) or Node(), cluster_rules(self._reader))
        if refused := policy.with_grants(stack).refused(required_by_task(task)):
            why = f"it has {', '.join(refused)}, which its node does not allow deployers"
            raise PermissionDenied(what, why, how_to_grant(refused, stack), denial=Denial.PRIVILEGES)

    def check_node_call(self, call: NodeCall) -> None:
        """Checks a short call to the nodes."""
        if call.HasField("volume_remove"):
            self._check_volume(call.volume_remove.name, "remove")
        if call.volume_create.options:
            self._check_volume(call.volume_create.name, "define")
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
        """Checks the pins that a client chose. A node that fetches a pinned image gives it the name in the spec."""
        known = {(tagged_name(item.image), item.image_digest) for item, _ in self._images}
        known |= {(tagged_name(item.image), item.image_digest) for item in all_images(stored)}
        for image in all_images(container):
            is_from_registry = "@" in image.image_digest and repository_of(image.image_digest) == repository_of(
                image.image
            )
            if (
                image.image_digest
                and not is_from_registry
                and (tagged_name(image.image), image.image_digest) not in known
            ):
                self.check_image(image.image, "replace")

    def _check_volume(self, name: str, verb: str) -> None:
        if owner := self._data.volume_owner(name):
            raise self._denial(f"cannot {verb} volume {name}", owner)

    def _check_mounts(self, container: ContainerSpec, what: str) -> None:
        if shared := self._data.first_shared(container):
            raise self._denial(f"{what}, which mounts {shared[0]}", shared[1])

    def _denial(self, what: str, owner: str, hint: str = "") -> PermissionDenied:
        stack, grants = self._services[owner]
        subject = "it" if what.endswith(f"service {owner}") else f"it belongs to service {owner}, which"
        why = f"{subject} has privileges that only an admin may use: {', '.join(sorted(grants))}"
        in_stack = (item for other, more in self._services.values() if stack and other == stack for item in more)
        advice = hint + how_to_grant({*grants, *in_stack}, stack)
        return PermissionDenied(what, why, advice, denial=Denial.PRIVILEGES)


def _essence(item: Any) -> object:
    """Returns the part of an object that a write must not change. Clients rewrite unchanged objects."""
    if isinstance(item, Service):
        return item.spec, item.spec_version, item.previous_spec, item.pending_delete, item.update_status.state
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
