"""Finds objects by ID, ID prefix, name or filter, and redacts them for clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from orch_manager.state import task_states
from orch_manager.state.objects import NAMESPACE_LABEL
from orch_manager.state.volume_options import hide_passwords
from orch_manager.store.schema import SCHEMA, Kind, StoreObject, copy_of, kind_of_number
from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import prefix_covers, prefixes_overlap
from orch_model.services.modes import is_standalone, slot_of
from orch_model.templates.placeholders import container_id, slot_name, task_name
from orch_proto.control_pb2 import Filter
from orch_proto.objects_pb2 import Cluster, Network, Node, Object, RootCa, Secret, Service, Stack, Task
from orch_proto.specs_pb2 import NodeRole
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.authorization import current_call
from orch_rpc.certificates import bundle_digest, subject_and_key
from orch_rpc.errors import InvalidArgument, NotFound

#: The list commands that do not follow the pattern `orch KIND ls`.
_LIST_COMMANDS: Final = {"task": "orch ps", "stack": "orch stack ls", "cluster": "orch cluster info"}


def kind_of(number: ObjectKind.ValueType) -> Kind:
    """Returns the message class for an `ObjectKind`.

    Raises:
        InvalidArgument: this version does not know the kind.
    """
    try:
        return kind_of_number(number)
    except KeyError as error:
        raise InvalidArgument("cannot serve the request", f"unknown object kind {number}") from error


def label_of(kind: Kind) -> str:
    """Returns the display name of a kind, such as "service"."""
    return SCHEMA[kind].label


def name_of(item: StoreObject) -> str:
    """Returns the display name of an object."""
    if isinstance(item, Task):
        return slot_name(item)
    if isinstance(item, Stack):
        return item.annotations.name
    if isinstance(item, Node):
        return item.spec.annotations.name or item.description.hostname
    return item.spec.annotations.name


def labels_of(item: StoreObject) -> dict[str, str]:
    """Returns an object's labels. A task has the labels of its service."""
    if isinstance(item, Task):
        return dict(item.service_labels)
    if isinstance(item, Stack):
        return dict(item.annotations.labels)
    return dict(item.spec.annotations.labels)


def resolve(reader: StoreReader, kind: Kind, reference: str) -> Any:
    """Resolves an ID, name or unique ID prefix to an object.

    Raises:
        NotFound: nothing matches.
        InvalidArgument: the reference is ambiguous.
    """
    label = label_of(kind)
    what = f"cannot find {label} '{reference}'"
    advice = f"list them with {_LIST_COMMANDS.get(label, f'orch {label} ls')}"
    if not reference:
        if kind is Cluster and (clusters := reader.all(Cluster)):
            return clusters[0]
        raise InvalidArgument(what, "no reference was given", advice)
    exact = reader.get(kind, reference)
    if exact is not None:
        return exact
    candidates = reader.all(kind)
    named = [item for item in candidates if name_of(item) == reference]
    if isinstance(next(iter(candidates), None), Node):
        named = named or [item for item in candidates if item.description.hostname == reference]  # type: ignore[union-attr]
    if kind is Service and not named:
        named = [*services_by_short_name(reader, reference)]
    if kind is Task and not named:
        service_name, _, host_name = reference.partition(".")
        named = [
            task
            for task in reader.all(Task)
            if (
                task.service_name == service_name
                and (host_name in _host_names(reader, task) or task_name(task) == reference)
            )
        ]
        named = named or [*_runs_of_container(reader, reference)]
    if kind is Task and named:
        # Old tasks share the slot's name. Prefer the live task, then the newest.
        newest = max(named, key=lambda item: item.meta.created_at_unix_ms)
        named = [item for item in named if task_states.should_run(item)] or [newest]  # type: ignore[arg-type]
    found = named or [item for item in candidates if item.id.startswith(reference)]
    if not found:
        raise NotFound(what, f"no {label} has this name or ID", advice)
    if len(found) > 1:
        raise InvalidArgument(what, f"{len(found)} {label}s match", f"use a longer ID prefix; {advice}")
    return found[0]


def find_for_audit(reader: StoreReader, kind: ObjectKind.ValueType, reference: str) -> StoreObject | None:
    """Returns the object that a request refers to, or None, so that its audit record can name it."""
    try:
        found: StoreObject = reader.get(kind_of(kind), reference) or resolve(reader, kind_of(kind), reference)
    except (NotFound, InvalidArgument):
        return None
    return found


def _runs_of_container(reader: StoreReader, prefix: str) -> list[Task]:
    """Returns the tasks of the standalone container that an ID prefix identifies, unless it is ambiguous."""
    tasks = [task for task in reader.all(Task) if task.id.startswith(prefix) or container_id(task).startswith(prefix)]
    identifiers = {container_id(task) for task in tasks}
    return tasks if len(identifiers) == 1 and identifiers.pop().startswith(prefix) else []


def _host_names(reader: StoreReader, task: Task) -> list[str]:
    """Returns the host name that also identifies a global task's slot. Other tasks have none."""
    node = reader.get(Node, task.node_id) if not task.slot else None
    return [node.description.hostname] if node is not None else []


def services_by_short_name(reader: StoreReader, name: str) -> list[Service]:
    """Returns the service with a short name such as ``web``, as a list of at most one.

    Raises:
        InvalidArgument: the name matches services in several stacks.
    """
    services = [
        service
        for service in reader.all(Service)
        if f"{labels_of(service).get(NAMESPACE_LABEL)}_{name}" == name_of(service)
    ]
    if len(services) > 1:
        raise InvalidArgument(
            f"cannot find '{name}'", f"{len(services)} stacks have a service {name}", f"write STACK_{name}"
        )
    return services


def tasks_by_short_name(reader: StoreReader, target: str) -> list[Task]:
    """Returns the tasks that match a short name such as ``web`` or ``web.1``.

    Raises:
        InvalidArgument: the name matches services in several stacks.
    """
    name, _, slot = target.partition(".")
    services = services_by_short_name(reader, name)
    found = [task for service in services for task in reader.find(Task, service_id=service.id)]
    return [task for task in found if slot in ("", str(slot_of(task)), *_host_names(reader, task))]


def find_target(reader: StoreReader, target: str) -> tuple[str, list[Task]]:
    """Resolves a name, ID or ID prefix to a service ID and tasks. The ID is empty if the target is a task.

    Raises:
        NotFound: nothing matches.
        InvalidArgument: the target is ambiguous.
    """
    try:
        service: Service = resolve(reader, Service, target)
    except NotFound:
        return "", tasks_by_short_name(reader, target) or [resolve(reader, Task, target)]
    return service.id, reader.find(Task, service_id=service.id)


def _summarize(root: RootCa) -> None:
    if root.certificate_digest:
        root.summary.subject_der, root.summary.public_key_der = subject_and_key(root.certificate_pem)
        root.summary.roots_digest = bundle_digest(root.certificate_pem)
        root.summary.rotating = root.HasField("rotation")


def redacted(item: StoreObject) -> Object:
    """Returns a copy of an object without secret data, keys, tokens, passwords or other users' quotas and shares."""
    view = item
    if isinstance(item, Secret):
        view = copy_of(item)
        view.spec.ClearField("data")
    elif isinstance(item, Cluster):
        copied = copy_of(item)
        _summarize(copied.root_ca)
        copied.root_ca.ClearField("key_pem")
        copied.root_ca.ClearField("join_tokens")
        copied.root_ca.ClearField("rotation")
        copied.ClearField("unlock_keys")
        copied.ClearField("network_keys")
        copied.ClearField("users")
        prefix = current_call().caller.stack_prefix
        copied.spec.ClearField("quotas")
        copied.spec.quotas.extend(quota for quota in item.spec.quotas if prefixes_overlap(prefix, quota.prefix))
        copied.spec.policy.ClearField("stack_grants")
        visible = (entry for entry in item.spec.policy.stack_grants if prefix_covers(prefix, entry.stack))
        copied.spec.policy.stack_grants.extend(visible)
        if not item.spec.HasField("policy"):
            copied.spec.ClearField("policy")
        view = copied
    elif isinstance(item, Stack):
        copied_stack = copy_of(item)
        for version in [copied_stack.current, *copied_stack.history]:
            for secret in version.spec.secrets:
                secret.ClearField("data")
        view = copied_stack
    elif isinstance(item, Network) and (item.shared_with or item.formerly_shared_with):
        view = copied_network = copy_of(item)
        prefix = current_call().caller.stack_prefix
        for prefixes in (copied_network.shared_with, copied_network.formerly_shared_with):
            prefixes[:] = [shared for shared in prefixes if prefixes_overlap(prefix, shared)]
    elif isinstance(item, Node):
        copied_node = copy_of(item)
        copied_node.certificate.ClearField("csr_pem")
        view = copied_node
    wrapper = Object()
    getattr(wrapper, label_of(type(item))).CopyFrom(view)
    hide_passwords(getattr(wrapper, label_of(type(item))))
    return wrapper


# ---- filters -----------------------------------------------------------------------------------------

Predicate = Callable[[StoreObject], bool]
#: The filters that take true or false, and their fields.
_FLAGS: Final = {"removing": "pending_delete", "faulted": "fault"}


def _label_matches(labels: dict[str, str], desired: str) -> bool:
    key, equals, value = desired.partition("=")
    return key in labels and (not equals or labels[key] == value)


def _stack_names(reader: StoreReader, item: StoreObject) -> set[str]:
    if isinstance(item, Stack):
        return {item.id, item.annotations.name}
    names = {labels_of(item).get(NAMESPACE_LABEL, "")}
    stack_id = getattr(item, "stack_id", "")
    if stack_id:
        stack = reader.get(Stack, stack_id)
        names |= {stack_id, stack.annotations.name if stack is not None else ""}
    return names - {""}


def _service_mode(item: StoreObject) -> set[str]:
    if not isinstance(item, Service):
        return set()
    mode = item.spec.mode.WhichOneof("mode") or "replicated"
    return {mode, mode.replace("_", "-")}


def _desired(item: StoreObject) -> set[str]:
    if not isinstance(item, Task):
        return set()
    name = task_states.state_name(item.desired_state)
    # Docker's filter values are running, shutdown and accepted.
    return {name, "running"} if task_states.should_run(item) else {name, "shutdown"}


def _role(item: StoreObject) -> set[str]:
    if not isinstance(item, Node):
        return set()
    return {"manager" if item.role == NodeRole.NODE_ROLE_MANAGER else "worker"}


def _matches(reader: StoreReader, key: str, value: str, item: StoreObject) -> bool:  # noqa: PLR0911 - one return per key
    """Returns whether an object matches one filter value."""
    if key == "id":
        return item.id.startswith(value)
    if key == "name":
        return value in name_of(item) or (isinstance(item, Task) and item.service_name.startswith(value))
    if key in ("label", "node.label"):
        return _label_matches(labels_of(item), value)
    if key == "stack":
        return value in _stack_names(reader, item)
    if key == "service":
        if isinstance(item, Service):
            return item.id.startswith(value) or item.spec.annotations.name == value
        return isinstance(item, Task) and (item.service_id.startswith(value) or item.service_name == value)
    if key == "node":
        return isinstance(item, Task) and _on_node(reader, item, value)
    if key == "desired-state":
        return value in _desired(item)
    if key == "mode":
        return value in _service_mode(item)
    if key == "role":
        return value in _role(item)
    if key in _FLAGS:
        return value == ("true" if getattr(item, _FLAGS[key], False) else "false")
    if key == "membership":
        return isinstance(item, Node) and value == "accepted"
    return isinstance(item, Network) and value == (item.spec.driver or "overlay")


def _on_node(reader: StoreReader, task: Task, value: str) -> bool:
    node = reader.get(Node, task.node_id)
    names = (node.spec.annotations.name, node.description.hostname) if node is not None else ()
    return task.node_id.startswith(value) if task.node_id and value not in names else bool(value in names)


_KEYS: Final = (
    "id", "name", "label", "node.label", "stack", "service", "node", "desired-state", "mode", "role",
    "membership", "driver", "removing", "faulted",
)  # fmt: skip


def predicate(reader: StoreReader, filters: Iterable[Filter]) -> Predicate:
    """Builds a predicate from filters. Values of one key are ORed, and keys are ANDed.

    The service that stores a standalone container matches only if the filter ``service`` or ``faulted`` selects it.

    Raises:
        InvalidArgument: a key is unknown.
    """
    desired: dict[str, list[str]] = {}
    for condition in filters:
        if condition.key not in _KEYS:
            raise InvalidArgument(
                "cannot filter", f"there is no filter '{condition.key}'", f"the filters are {', '.join(_KEYS)}"
            )
        desired.setdefault(condition.key, []).extend(condition.values)

    def matches(item: StoreObject) -> bool:
        if isinstance(item, Service) and is_standalone(item) and desired.keys().isdisjoint(("service", "faulted")):
            return False
        return all(any(_matches(reader, key, value, item) for value in values) for key, values in desired.items())

    return matches
