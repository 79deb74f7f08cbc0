"""The state and helpers that all parts of the Kubernetes export share: object names, notes and field tracking.

A translation works on a copy of the stack's specs, and reads each field with `take`, which also clears the field. Any
field that is still set at the end was not translated, and is reported as left out. A new field in the specs is
therefore reported without any change to this package.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from orch_model.field_keys import with_key
from orch_model.ingress.syntax import wildcard_of
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_proto.specs_pb2 import StackSpec

Table = dict[str, Any]
#: The key under which a Secret or ConfigMap stores the content of an orch secret or config.
DATA_KEY: Final = "value"
#: Matches a valid Kubernetes label value, which has the same syntax as a label key after its optional domain prefix.
LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
LABEL_KEY: Final = re.compile(
    rf"([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?{LABEL_VALUE.pattern}"
)
#: The largest user or group ID that Kubernetes accepts.
LARGEST_ID: Final = 2**31 - 1
#: The maximum length of a generated name. This is the limit for a CronJob; other objects may have 63 characters.
_LONGEST_NAME: Final = 52


def take(message: Any, name: str, default: Any = None) -> Any:
    """Returns the value of a protobuf field, and clears the field to mark it as translated.

    If the field is not set and `default` is not None, `default` is returned instead.
    """
    value = getattr(message, name)
    field = message.DESCRIPTOR.fields_by_name[name]
    if field.is_repeated:
        value = dict(value) if isinstance(value, Mapping) else list(value)
    is_set = message.HasField(name) if field.has_presence else bool(value)
    message.ClearField(name)
    return value if is_set or default is None else default


def untranslated(message: Any, path: str = "") -> Iterator[str]:
    """Yields the stack file key of each field of a message that is still set, and so was not translated.

    Only keys are yielded, because a value may be a password.
    """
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
    """Returns the keyword arguments as a dict, without those that are None or empty. 0 and False are kept."""
    return {name: value for name, value in fields.items() if value not in (None, "", [], {})}


def divide_up(amount: int, unit: int) -> int:
    """Returns `amount` divided by `unit`, rounded up."""
    return (amount + unit - 1) // unit


def seconds(time_ms: int) -> int:
    """Converts milliseconds to whole seconds, rounding up."""
    return divide_up(time_ms, 1000)


def dns_label(text: str) -> str:
    """Converts text to a DNS label (RFC 1035), which Kubernetes accepts as the name of any object."""
    label = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    return (label if label[:1].isalpha() else f"x-{label}")[:_LONGEST_NAME].rstrip("-")


class Translation:
    """The state of one stack's translation to Kubernetes: the objects, notes and manual steps produced so far.

    The stack's specs are modified, because each translated field is cleared. Pass a copy.
    """

    def __init__(self, stack: StackSpec) -> None:
        self.stack = stack
        self.stack_name: str = take(stack, "name")
        self.namespace = dns_label(self.stack_name)
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}}
        routes = (route for service in stack.services for route in service.endpoint.routes)
        protected = [route.host for route in routes if route.HasField("access_rules")]
        #: Maps each host that has access rules, and the wildcard that matches it, to that host. Routes for these names
        #: are left out, because an Ingress would serve the host without its access rules.
        self.protected_hosts = {name: host for host in protected for name in (host, wildcard_of(host))}
        #: The Kubernetes objects that have been added, by (kind, name).
        self.objects: dict[tuple[str, str], Table] = {("Namespace", self.namespace): namespace}
        #: Messages about what could not be translated (`notes`), and kubectl commands that the user must run (`steps`).
        self.notes: list[str] = []
        self.steps: list[str] = []
        self._names: dict[tuple[str, str], str] = {}

    def key(self, full_name: str) -> str:
        """Returns an object's key in the stack file, which is its full name without the stack prefix."""
        return full_name.removeprefix(f"{self.stack_name}_")

    def name(self, kind: str, full_name: str) -> str:
        """Returns the Kubernetes name for one of the stack's objects, assigning it on the first call.

        The name is the object's key in the stack file as a DNS label. If another object of the same `kind` already has
        that name, a hash is appended.
        """
        if (kind, full_name) not in self._names:
            label = dns_label(self.key(full_name))
            taken = {name for (other_kind, _), name in self._names.items() if other_kind == kind}
            if label in taken:
                label = f"{label[: _LONGEST_NAME - 7]}-{hashlib.sha256(full_name.encode()).hexdigest()[:6]}"
            self._names[kind, full_name] = label
        return self._names[kind, full_name]

    def add(self, api_version: str, kind: str, name: str, annotations: Table | None = None, **body: Any) -> None:
        """Adds a Kubernetes object in the stack's namespace. `body` has its other fields, such as ``spec``.

        If an object of that kind and name already exists, the first is kept, and a differing spec causes a note.
        """
        metadata = compact(name=name, namespace=self.namespace, annotations=annotations)
        item = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}
        first = self.objects.setdefault((kind, name), item)
        if first.get("spec") != item.get("spec"):
            self.notes.append(f"several services have the name {name}: it reaches only one of them")

    def note(self, full_name: str, text: str, section: str = "services") -> None:
        """Adds a note for the user about how a service, or another object in `section`, differs on Kubernetes."""
        self.notes.append(f"{section}.{self.key(full_name)}: {text}")

    def secret(self, full_name: str) -> str:
        """Returns the Kubernetes name of a secret, and adds the kubectl command that creates the Secret to `steps`."""
        name = self.name("secret", full_name)
        self.steps.append(f"kubectl -n {self.namespace} create secret generic {name} --from-file={DATA_KEY}=FILE")
        return name


def take_annotations(message: Any, name: str = "labels") -> Table:
    """Removes the labels with valid Kubernetes keys from a message's map field `name`, and returns them.

    They are meant to become annotations, which unlike Kubernetes labels may have any value. The stack's own namespace
    and image labels are removed but not returned.
    """
    labels = getattr(message, name)
    taken = {key: labels.pop(key) for key in sorted(labels) if LABEL_KEY.fullmatch(key)}
    return {key: value for key, value in taken.items() if key not in (IMAGE_LABEL, NAMESPACE_LABEL)}
