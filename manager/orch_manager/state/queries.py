"""Helpers for the API's queries: objects' display names, list filters, and redaction for clients."""

from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any, Final

from orch_manager.state import task_states
from orch_manager.state.volumes.options import hide_passwords
from orch_manager.store.schema import API_KINDS, SCHEMA, InternalObject, Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.prune_filters import has_label
from orch_model.reconcile_errors import RECONCILE_ERROR_FILTER
from orch_model.resource_pressure import hide_consumers
from orch_model.services.modes import is_standalone
from orch_model.status.blocked_traffic import hide_port_owners
from orch_model.templates.placeholders import slot_name
from orch_proto import defaults
from orch_proto.control_pb2 import Filter
from orch_proto.objects_pb2 import (
    Cluster,
    Network,
    Node,
    Object,
    RootCa,
    Secret,
    Service,
    Stack,
    Task,
    VolumeCopy,
)
from orch_proto.specs_pb2 import NodeRole
from orch_proto.types_pb2 import ObjectKind, TaskState
from orch_rpc.authorization import current_call
from orch_rpc.certificates import bundle_digest, subject_and_key
from orch_rpc.errors import InvalidArgument


def kind_of(number: ObjectKind.ValueType) -> Kind:
    """Returns the message class for an `ObjectKind`.

    Raises:
        InvalidArgument: this version does not know the kind.
    """
    for kind in API_KINDS:
        if SCHEMA[kind].number == number:
            return kind
    raise InvalidArgument("cannot serve the request", f"unknown object kind {number}")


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
    if isinstance(item, VolumeCopy):
        return item.volume
    return item.id if isinstance(item, InternalObject) else item.spec.annotations.name


def labels_of(item: StoreObject) -> Mapping[str, str]:
    """Returns an object's labels. A task has the labels of its service."""
    if isinstance(item, Task):
        return item.service_labels
    if isinstance(item, InternalObject):
        return {}
    return item.annotations.labels if isinstance(item, Stack) else item.spec.annotations.labels


def services(reader: StoreReader) -> list[Service]:
    """Returns the services, without those that store a standalone container."""
    return reader.find(Service, standalone=False)


def containers(reader: StoreReader) -> list[Service]:
    """Returns the standalone containers. Each is stored as a service with one slot."""
    return reader.find(Service, standalone=True)


def _summarize(root: RootCa) -> None:
    if root.certificate_digest:
        root.summary.subject_der, root.summary.public_key_der = subject_and_key(root.certificate_pem)
        root.summary.roots_digest = bundle_digest(root.certificate_pem)
        root.summary.rotating = root.HasField("rotation")


def redacted(item: StoreObject) -> Object:
    """Returns a copy of a stored object that is safe to send to a client, wrapped in an `Object` message.

    The copy has no secret data, stack sources, keys, tokens, passwords, users, teams or names that belong to other
    teams.
    """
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
        copied.ClearField("unlock_key")
        copied.ClearField("users")
        copied.ClearField("expired_users")
        copied.ClearField("event_key")
        copied.ClearField("web_ui_sessions")
        copied.ClearField("teams")
        copied.ClearField("migration_notes")
        copied.ClearField("former_teams")
        view = copied
    elif isinstance(item, Network) and item.formerly_shared_with:
        view = copy_of(item)
        view.ClearField("formerly_shared_with")
    elif isinstance(item, Stack):
        copied_stack = copy_of(item)
        for release in [copied_stack.current, *copied_stack.history]:
            release.ClearField("source")
            for secret in release.spec.secrets:
                secret.ClearField("data")
        view = copied_stack
    wrapper = Object()
    shown = getattr(wrapper, label_of(type(item)))
    shown.CopyFrom(view)
    if not isinstance(shown, Task):
        shown.DiscardUnknownFields()  # Until the schema migration, old fields may hold stack files and passwords.
    if isinstance(shown, Node):
        shown.certificate.ClearField("csr_pem")
        hide_consumers(shown, current_call().caller.may_see)
        if current_call().caller.team:
            hide_port_owners(shown)
    elif not isinstance(shown, Task) or shown.spec.container.mounts:
        hide_passwords(shown)
    return wrapper


# ---- filters -----------------------------------------------------------------------------------------

type Predicate = Callable[[StoreObject], bool]
#: The filters that take true or false, each with the field that it tests.
_FLAGS: Final = {"removing": "pending_delete", RECONCILE_ERROR_FILTER: "reconcile_error"}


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


def _prefixes(object_id: str) -> set[str]:
    return set(accumulate(object_id, initial=""))


def _selectors(reader: StoreReader, key: str, item: StoreObject) -> set[str]:  # noqa: PLR0911 - one return per key
    """Returns every value of the filter `key` that would select an object, such as all prefixes of its ID.

    Matching is then a set intersection, so a watch costs the same however many filter values it has.
    """
    if key == "id":
        return _prefixes(item.id)
    if key == "stack":
        stack_id = item.id if isinstance(item, Stack) else getattr(item, "stack_id", "")
        # If this stack's name is also another stack's ID, the value selects that other stack.
        return {name for name in _stack_names(reader, item) if name == stack_id or reader.get(Stack, name) is None}
    if key == "service":
        return _service_names(reader, item) if isinstance(item, Service | Task) else set()
    if key == "node":
        return _node_names(reader, item) if isinstance(item, Task) and item.node_id else set()
    if key == "desired-state":
        return _desired(item)
    if key == "mode":
        return _service_mode(item)
    if key == "role":
        return _role(item)
    if key in _FLAGS:
        return {"true" if getattr(item, _FLAGS[key], False) else "false"}
    if key == "membership":
        return {"accepted"} if isinstance(item, Node) else set()
    return {item.spec.driver or "overlay"} if isinstance(item, Network) else set()


def _service_names(reader: StoreReader, item: Service | Task) -> set[str]:
    service_id, name = (item.id, name_of(item)) if isinstance(item, Service) else (item.service_id, item.service_name)
    names = _prefixes(service_id)
    # If the name is also another service's ID, the value selects that other service.
    if reader.get(Service, name) is None:
        names.add(name)
    return names


def _node_names(reader: StoreReader, task: Task) -> set[str]:
    node = reader.get(Node, task.node_id)
    return _prefixes(task.node_id).union((node.spec.annotations.name, node.description.hostname) if node else ())


def _matches(reader: StoreReader, key: str, values: set[str], item: StoreObject) -> bool:
    """Returns whether an object matches any of the values of a filter."""
    if key == "name":
        name = name_of(item)
        return any(value in name for value in values)
    if key in _SEARCHES:
        return any(has_label(labels_of(item), value) for value in values)
    return not values.isdisjoint(_selectors(reader, key, item))


#: The filters whose values must be tested one by one, instead of by a set intersection.
_SEARCHES: Final = ("name", "label", "node.label")
#: The filters that can also select standalone containers, which are stored as services.
_CONTAINER_FILTERS: Final = ("service", RECONCILE_ERROR_FILTER)
_KEYS: Final = (
    "id", "name", "label", "node.label", "stack", "service", "node", "desired-state", "mode", "role",
    "membership", "driver", "removing", RECONCILE_ERROR_FILTER,
)  # fmt: skip


def _values_by_key(filters: Iterable[Filter]) -> dict[str, set[str]]:
    desired: dict[str, set[str]] = {}
    for condition in filters:
        if condition.key not in _KEYS:
            raise InvalidArgument(
                "cannot filter", f"there is no filter '{condition.key}'", f"the filters are {', '.join(_KEYS)}"
            )
        desired.setdefault(condition.key, set()).update(condition.values)
    if sum(len(desired.get(key, ())) for key in _SEARCHES) > defaults.FILTER_SEARCHES:
        raise InvalidArgument("cannot filter", f"the limit is {defaults.FILTER_SEARCHES} names and labels")
    return desired


def candidates(reader: StoreReader, kind: Kind, filters: Iterable[Filter]) -> list[Any]:
    """Returns the objects that might match the filters, which the caller must still test with `predicate`.

    If an index covers one of the filters, the result is not much larger than the set of matches.
    """
    desired = _values_by_key(filters)
    id_filters = ("id", "service") if kind is Service else ("id",)
    for key in id_filters:
        if key in desired:
            found = [reader.get(kind, value) for value in desired[key]]
            if all(found):  # A value that is not a full ID may be a name or an ID prefix, which requires a scan.
                return found
    if kind is Service and desired.keys().isdisjoint(_CONTAINER_FILTERS):
        return services(reader)
    return _task_candidates(reader, desired) if kind is Task else reader.all(kind)


def _task_candidates(reader: StoreReader, desired: Mapping[str, set[str]]) -> list[Task]:
    for key, owner, index in (("service", Service, "service_id"), ("node", Node, "node_id")):
        if key in desired and (ids := _owner_ids(reader, owner, desired[key])) is not None:
            return [task for each in ids for task in reader.find(Task, **{index: each})]
    if values := desired.get("stack"):
        # A service can belong to a stack by its label alone.
        service_ids = [each.id for each in reader.all(Service) if _matches(reader, "stack", values, each)]
        lists = [reader.find(Task, service_id=key) for key in service_ids]
        lists += [reader.find(Task, stack_id=key) for key in values]
        return list({task.id: task for tasks in lists for task in tasks}.values())
    if desired.get("desired-state") == {"running"}:
        states = (state for state in TaskState.values() if state <= task_states.RUNNING)
        return [task for state in states for task in reader.find(Task, desired_state=state)]
    return reader.all(Task)


def _owner_ids(reader: StoreReader, kind: Kind, values: set[str]) -> set[str] | None:
    """Resolves the values of a service or node filter (IDs, ID prefixes or names) to object IDs.

    Returns None if a value matches nothing, because it may refer to a deleted service or node whose tasks still exist.
    """
    ids = {value for value in values if reader.get(kind, value)}
    if others := values - ids:
        known: set[str] = set()
        for item in reader.all(kind):
            names = {name_of(item), item.description.hostname} if isinstance(item, Node) else {name_of(item)}
            if found := others & (names | _prefixes(item.id)):
                ids.add(item.id)
                known |= found
        if known != others:
            return None
    return ids


def predicate(reader: StoreReader, filters: Iterable[Filter]) -> Predicate:
    """Returns a function that tests whether an object matches list filters.

    The values of one key are ORed, and different keys are ANDed. A standalone container, which is stored as a service,
    matches only if one of the `_CONTAINER_FILTERS` is given.

    Raises:
        InvalidArgument: a key is unknown, or there are too many names and labels.
    """
    desired = _values_by_key(filters)

    def matches(item: StoreObject) -> bool:
        if isinstance(item, Service) and is_standalone(item) and desired.keys().isdisjoint(_CONTAINER_FILTERS):
            return False
        return all(_matches(reader, key, values, item) for key, values in desired.items())

    return matches
