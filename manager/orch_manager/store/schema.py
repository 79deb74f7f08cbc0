"""Defines the kinds of stored objects and their indexes."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

from orch_proto.objects_pb2 import (
    Cluster,
    Config,
    HostCertificate,
    IssuerKeys,
    Network,
    Node,
    Notifications,
    Object,
    Secret,
    Service,
    Stack,
    Task,
    Volume,
    VolumeCopy,
)
from orch_proto.types_pb2 import ObjectKind

#: The objects that the API does not serve.
InternalObject = VolumeCopy | Notifications | HostCertificate | IssuerKeys
StoreObject = Cluster | Node | Stack | Service | Task | Network | Secret | Config | Volume | InternalObject
#: A kind is named by its message class, one of those in `SCHEMA`: `store.get(Task, task_id)`.
Kind = type[StoreObject]
#: A kind used as a mapping key. mypy does not accept `type[T]` where `Kind` is expected.
AnyKind = type[Message]
T = TypeVar("T", bound=StoreObject)

#: The unique index of a kind, where it has one.
NAME = "name"
#: An object's keys in one index. There may be any number.
Keys = tuple[object, ...]


@dataclass(frozen=True, slots=True)
class KindSchema:
    """The identifiers and indexes of one kind of object."""

    #: The enum value on the wire.
    number: ObjectKind.ValueType
    #: The display name, which is also the field name in `Object`.
    label: str
    #: The key function of each index.
    indexes: dict[str, Callable[[Any], Keys]] = field(default_factory=dict)
    #: The names of the unique indexes.
    unique: frozenset[str] = frozenset()


def _present(key: str) -> Keys:
    return (key,) if key else ()


def _spec_name(item: Cluster | Service | Network | Secret | Config | Volume) -> Keys:
    return _present(item.spec.annotations.name)


def _stack_name(stack: Stack) -> Keys:
    return _present(stack.annotations.name)


def _stack_id(item: Service | Task | Network | Secret | Config | Volume) -> Keys:
    return _present(item.stack_id)


def _hosts(service: Service) -> Keys:
    return tuple(dict.fromkeys(route.host for route in service.spec.endpoint.routes))


def _certified(service: Service) -> Keys:
    return tuple(status.host for status in service.certificates)


def _kept(certificate: HostCertificate) -> Keys:
    return (True,) if certificate.pem and not certificate.HasField("status") else ()


def _hostname(node: Node) -> Keys:
    return _present(node.description.hostname)


def _role(node: Node) -> Keys:
    return (node.role,)


def _service_id(task: Task) -> Keys:
    return _present(task.service_id)


def _node_id(item: Task | VolumeCopy) -> Keys:
    return _present(item.node_id)


def _slot(task: Task) -> Keys:
    return ((task.service_id, task.slot),) if task.service_id else ()


def _desired_state(task: Task) -> Keys:
    return (task.desired_state,)


_NAMED: dict[str, Callable[[Any], Keys]] = {NAME: _spec_name}
_OWNED: dict[str, Callable[[Any], Keys]] = {NAME: _spec_name, "stack_id": _stack_id}
_BY_NAME = frozenset({NAME})

SCHEMA: dict[AnyKind, KindSchema] = {
    Cluster: KindSchema(ObjectKind.OBJECT_KIND_CLUSTER, "cluster", _NAMED, _BY_NAME),
    Node: KindSchema(ObjectKind.OBJECT_KIND_NODE, "node", {"hostname": _hostname, "role": _role}),
    Stack: KindSchema(ObjectKind.OBJECT_KIND_STACK, "stack", {NAME: _stack_name}, _BY_NAME),
    Service: KindSchema(
        ObjectKind.OBJECT_KIND_SERVICE, "service", {**_OWNED, "host": _hosts, "certificate": _certified}, _BY_NAME
    ),
    Task: KindSchema(
        ObjectKind.OBJECT_KIND_TASK,
        "task",
        {
            "service_id": _service_id,
            "node_id": _node_id,
            "slot": _slot,
            "desired_state": _desired_state,
            "stack_id": _stack_id,
        },
    ),
    Network: KindSchema(ObjectKind.OBJECT_KIND_NETWORK, "network", _OWNED, _BY_NAME),
    Secret: KindSchema(ObjectKind.OBJECT_KIND_SECRET, "secret", _OWNED, _BY_NAME),
    Config: KindSchema(ObjectKind.OBJECT_KIND_CONFIG, "config", _OWNED, _BY_NAME),
    Volume: KindSchema(ObjectKind.OBJECT_KIND_VOLUME, "volume", _OWNED, _BY_NAME),
    VolumeCopy: KindSchema(
        ObjectKind.OBJECT_KIND_VOLUME_COPY,
        "volume_copy",
        {
            "volume": lambda copy: (copy.volume,),
            "node_id": _node_id,
            "service_name": lambda copy: tuple(entry.service_name for entry in copy.replicas),
            "held": lambda copy: (True,) if copy.HasField("hold") else (),
        },
    ),
    Notifications: KindSchema(ObjectKind.OBJECT_KIND_NOTIFICATIONS, "notifications"),
    HostCertificate: KindSchema(ObjectKind.OBJECT_KIND_HOST_CERTIFICATE, "host_certificate", {"kept": _kept}),
    IssuerKeys: KindSchema(ObjectKind.OBJECT_KIND_ISSUER_KEYS, "issuer_keys"),
}

#: The kinds that clients can get, list and watch.
API_KINDS: tuple[Kind, ...] = (Cluster, Node, Stack, Service, Task, Network, Secret, Config, Volume)
KINDS: tuple[Kind, ...] = (*API_KINDS, VolumeCopy, Notifications, HostCertificate, IssuerKeys)
assert tuple(SCHEMA) == KINDS
_BY_NUMBER: dict[int, Kind] = {SCHEMA[kind].number: kind for kind in KINDS}


def label(kind: AnyKind) -> str:
    """Returns the display name of a kind."""
    return SCHEMA[kind].label


def kind_of_number(number: int) -> Kind:
    """Returns the message class for an `ObjectKind`. Raises KeyError if it is unknown."""
    return _BY_NUMBER[number]


def wrap(item: StoreObject, into: Object) -> None:
    """Copies an object into the generic `Object` wrapper."""
    getattr(into, SCHEMA[type(item)].label).CopyFrom(item)


def unwrap(wrapper: Object) -> StoreObject:
    """Returns a copy of the wrapped object, so that the wrapper's memory can be freed.

    Raises:
        ValueError: the wrapper is empty or holds an unknown kind.
    """
    name = wrapper.WhichOneof("object")
    if name is None:
        raise ValueError("it holds an object of an unknown kind")
    return copy_of(cast("StoreObject", getattr(wrapper, name)))


def copy_of(item: T) -> T:
    """Returns an editable copy."""
    duplicate = type(item)()
    duplicate.CopyFrom(item)  # type: ignore[arg-type]  # both are of type T, which mypy sees as the whole union
    return duplicate
