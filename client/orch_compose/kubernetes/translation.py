"""What the parts of a translation share: names, notes, and the record of which fields have been translated.

A translation works on a copy of the specs, and clears each field that it reads with `take`. Whatever is still set at
the end was not expressed, so a new field is reported without any change here.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from orch_model.field_keys import with_key
from orch_model.ingress.syntax import wildcard_of
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_proto.specs_pb2 import StackSpec

Table = dict[str, Any]
#: The key of the content in a Secret or ConfigMap.
DATA_KEY: Final = "value"
#: A label's value, and the part of a key after its optional domain.
LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
LABEL_KEY: Final = re.compile(
    rf"([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?{LABEL_VALUE.pattern}"
)
#: The largest ID of a user or group.
LARGEST_ID: Final = 2**31 - 1
#: The longest name of a CronJob. Other objects may have 63 characters.
_LONGEST_NAME: Final = 52


def take(message: Any, name: str, default: Any = None) -> Any:
    """Returns a field's value, or `default` if that is given and the field is not set, and marks it as translated."""
    value = getattr(message, name)
    field = message.DESCRIPTOR.fields_by_name[name]
    if field.is_repeated:
        value = dict(value) if isinstance(value, Mapping) else list(value)
    is_set = message.HasField(name) if field.has_presence else bool(value)
    message.ClearField(name)
    return value if is_set or default is None else default


def untranslated(message: Any, path: str = "") -> Iterator[str]:
    """Yields the stack file's key for each field that is still set. Never a value, which may be a password."""
    for field, value in message.ListFields():
        key = with_key(path, field)
        has_inner_fields = field.message_type and field.message_type.fields and not isinstance(value, Mapping)
        if not has_inner_fields:
            yield key
        elif field.is_repeated:
            for item in value:
                yield from untranslated(item, key)
        else:
            yield from untranslated(value, key)


def compact(**fields: Any) -> Table:
    """Returns the fields that have a value. 0 and False are values."""
    return {name: value for name, value in fields.items() if value not in (None, "", [], {})}


def divide_up(amount: int, unit: int) -> int:
    """Divides, and rounds up."""
    return (amount + unit - 1) // unit


def seconds(time_ms: int) -> int:
    """Rounds up to whole seconds."""
    return divide_up(time_ms, 1000)


def dns_label(text: str) -> str:
    """Returns a name that Kubernetes accepts for any object (RFC 1035)."""
    label = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    return (label if label[:1].isalpha() else f"x-{label}")[:_LONGEST_NAME].rstrip("-")


class Translation:
    """The objects and notes for one stack, whose specs it consumes."""

    def __init__(self, stack: StackSpec) -> None:
        self.stack = stack
        self.stack_name: str = take(stack, "name")
        self.namespace = dns_label(self.stack_name)
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}}
        routes = (route for service in stack.services for route in service.endpoint.routes)
        protected = [route.host for route in routes if route.HasField("access_rules")]
        #: For each host or wildcard, a protected host that it would serve.
        self.protected_hosts = {name: host for host in protected for name in (host, wildcard_of(host))}
        #: By kind and name.
        self.objects: dict[tuple[str, str], Table] = {("Namespace", self.namespace): namespace}
        #: What could not be expressed, and what the user has to do first.
        self.notes: list[str] = []
        self.steps: list[str] = []
        self._names: dict[tuple[str, str], str] = {}

    def key(self, full_name: str) -> str:
        """Returns an object's name in the stack file."""
        return full_name.removeprefix(f"{self.stack_name}_")

    def name(self, kind: str, full_name: str) -> str:
        """Returns the name for one of the stack's objects. Different objects of a kind get different names."""
        if (kind, full_name) not in self._names:
            label = dns_label(self.key(full_name))
            taken = {name for (other_kind, _), name in self._names.items() if other_kind == kind}
            if label in taken:
                label = f"{label[: _LONGEST_NAME - 7]}-{hashlib.sha256(full_name.encode()).hexdigest()[:6]}"
            self._names[kind, full_name] = label
        return self._names[kind, full_name]

    def add(self, api_version: str, kind: str, name: str, annotations: Table | None = None, **body: Any) -> None:
        """Adds an object, unless it exists."""
        metadata = compact(name=name, namespace=self.namespace, annotations=annotations)
        item = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}
        first = self.objects.setdefault((kind, name), item)
        if first.get("spec") != item.get("spec"):
            self.notes.append(f"several services have the name {name}: it reaches only one of them")

    def note(self, full_name: str, text: str, section: str = "services") -> None:
        """Records something that differs on Kubernetes."""
        self.notes.append(f"{section}.{self.key(full_name)}: {text}")

    def secret(self, full_name: str) -> str:
        """Returns the name of a Secret, and records how to create it."""
        name = self.name("secret", full_name)
        self.steps.append(f"kubectl -n {self.namespace} create secret generic {name} --from-file={DATA_KEY}=FILE")
        return name


def take_annotations(message: Any, name: str = "labels") -> Table:
    """Takes the labels whose keys Kubernetes accepts. They become annotations, which may have any value."""
    labels = getattr(message, name)
    taken = {key: labels.pop(key) for key in sorted(labels) if LABEL_KEY.fullmatch(key)}
    return {key: value for key, value in taken.items() if key not in (IMAGE_LABEL, NAMESPACE_LABEL)}
