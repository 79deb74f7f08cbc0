"""Expands placeholders such as ``{{.Task.Slot}}`` in host names, environment values and mounts.

The names follow Swarm (``docker service create``, "Create services using templates"). Any other text in double braces
is left unchanged, since it may be meant for the application itself. The module also derives the names and container IDs
of tasks.
"""

import hashlib
import posixpath
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from orch_model.services.modes import is_standalone, slot_of
from orch_model.templates.go_template import Lookup, Templates
from orch_model.templates.syntax import TemplateError
from orch_model.volumes.anonymous import anonymous_name, mount_path
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME

#: The fields that placeholders can use, without the leading dot.
FACTS: Final = frozenset(
    {
        "Node.ID",
        "Node.Hostname",
        "Node.Platform.OS",
        "Node.Platform.Architecture",
        "Service.ID",
        "Service.Name",
        "Task.ID",
        "Task.Name",
        "Task.Slot",
    }
)
SHORT_ID_LENGTH: Final = 12
#: RFC 1035, section 2.3.4.
_DNS_LABEL_BYTES: Final = 63
#: Matches any text in double braces. Stopping at the next brace keeps the search linear.
_ANY = re.compile(r"\{\{[^{}\n]*+\}\}")
#: Matches a template action. An unclosed action takes the rest of the text, which keeps the search linear.
_ACTION = re.compile(r"\{\{(?:[^}]++|\}(?!\}))*+")
_ORCH_FIELD = re.compile(r"[{\s(]\.(?:Node|Service|Task)\b")
_PLACEHOLDER = re.compile(r"\{\{\s*\.([A-Za-z.]+)\s*\}\}")
_LABEL = re.compile(r"""\{\{\s*index\s+\.Service\.Labels\s+["']([^"']+)["']\s*\}\}""")


class NodeFacts(NamedTuple):
    """The node fields that are available to templates."""

    id: str
    hostname: str
    os: str = "linux"
    architecture: str = ""

    @staticmethod
    def of(node: objects.Node) -> NodeFacts:
        """Returns the values of a node's template fields, such as its hostname, from its description."""
        platform = node.description.platform
        return NodeFacts(node.id, node.description.hostname, platform.os, platform.architecture)


def has_placeholder(text: str) -> bool:
    """Returns whether a text contains one of orch's template placeholders, such as ``{{.Task.Slot}}``."""
    return fill_in(text, "") != text


def fill_in(text: str, value: str) -> str:
    """Replaces every template placeholder in a text with the same value."""
    return _fill(text, lambda _kind, _name: value)


def _render(text: str, lookup: Lookup) -> str | None:
    """Renders a text as a Go template if all of it is valid and it uses a Node, Service or Task field.

    Returns None for any other text.
    """
    try:
        return Templates(FACTS).render(text, lookup) if _ORCH_FIELD.search(text) else None
    except TemplateError:
        return None


def _fill(text: str, lookup: Lookup) -> str:
    """Expands the placeholders in a text, with values from `lookup`.

    If the text as a whole is not a valid template, some of its braces are meant for the application. Only simple field
    and label placeholders are then replaced.
    """
    rendered = _render(text, lookup)
    if rendered is not None:
        return rendered
    text = _LABEL.sub(lambda match: lookup("label", match[1]), text)
    return _PLACEHOLDER.sub(lambda match: lookup("fact", match[1]) if match[1] in FACTS else match[0], text)


def first_unknown_placeholder(text: str) -> str:
    """Returns the first invalid Node, Service or Task placeholder in ``text``, or an empty string.

    Other text in double braces belongs to the application and is ignored.
    """
    if _render(text, lambda _kind, _name: "") is not None:
        return ""
    for match in _ANY.finditer(text):
        if _ORCH_FIELD.search(match[0]) and not _is_simple_placeholder(match[0]):
            return match[0]
    return ""


def _is_simple_placeholder(action: str) -> bool:
    if _LABEL.fullmatch(action):
        return True
    field = _PLACEHOLDER.fullmatch(action)
    return field is not None and field[1] in FACTS


def action_length(text: str) -> int:
    """Returns the number of characters in a template's ``{{...}}`` actions, as a measure of its rendering cost."""
    return sum(map(len, _ACTION.findall(text)))


def placeholder_length(spec: ServiceSpec) -> int:
    """Returns the number of characters in a service's placeholders, as a measure of the rendering cost per task."""
    return sum(map(action_length, filter(_ORCH_FIELD.search, _expanded_texts(spec))))


def inserted_label_bytes(spec: ServiceSpec) -> int:
    """Returns an upper bound, in bytes, on the label values that a service's placeholders insert into one task.

    The bound holds whichever branches the templates take.
    """
    longest = max((len(value.encode()) for value in spec.annotations.labels.values()), default=0)
    return longest * sum(text.count(".Service.Labels") for text in _expanded_texts(spec))


def _expanded_texts(spec: ServiceSpec) -> list[str]:
    container = spec.task.container
    texts = [container.hostname, *container.env]
    for mount in container.mounts:
        texts += [mount.source, mount.target, *mount.volume.driver.options.values()]
    return texts


def short_id(task_id: str) -> str:
    """Returns the abbreviated task ID that users see."""
    return task_id[:SHORT_ID_LENGTH]


def container_key(task: objects.Task) -> str:
    """Returns the ID of the object that owns a task's container: the task, or a standalone container's service."""
    return task.service_id if is_standalone(task) else task.id


def docker_id(key: str) -> str:
    """Derives a container ID in Docker's form of 64 hexadecimal digits from a `container_key`.

    The result must differ from the task's ID, because ``docker inspect`` looks for containers before tasks.
    """
    return hashlib.sha256(key.encode()).hexdigest()


def container_id(task: objects.Task) -> str:
    """Returns the ID of a task's container. A standalone container keeps it across its runs."""
    return docker_id(container_key(task))


def slot_name(task: objects.Task) -> str:
    """Returns the task's display name, such as ``shop_web.1``. Global services use the node ID as the slot."""
    return task.service_name if is_standalone(task) else f"{task.service_name}.{slot_of(task)}"


def task_name(task: objects.Task) -> str:
    """Returns the task's full name in Swarm's format: ``shop_web.1.<id>``."""
    return task.service_name if is_standalone(task) else f"{slot_name(task)}.{task.id}"


def task_hostname(task: objects.Task, node: NodeFacts) -> str:
    """Returns the hostname of a task's container: the configured hostname with its placeholders expanded.

    As in Docker, the default is the node's name with host networking, and otherwise the short container ID.
    """
    configured = expand(task.spec.container.hostname, task, node)
    if configured:
        return configured
    return node.hostname if task.spec.container.namespaces.network == "host" else short_id(container_id(task))


def full_hostname(hostname: str, domainname: str) -> str:
    """Returns the name that ``hostname -f`` prints."""
    domain = domainname.strip(".")
    return f"{hostname}.{domain}" if domain else hostname


def facts_of(task: objects.Task, node: NodeFacts) -> dict[str, str]:
    """Returns the value of each placeholder field, such as ``Task.Slot``, for a task on a node."""
    return {
        "Node.ID": node.id,
        "Node.Hostname": node.hostname,
        "Node.Platform.OS": node.os,
        "Node.Platform.Architecture": node.architecture,
        "Service.ID": task.service_id,
        "Service.Name": task.service_name,
        "Task.ID": task.id,
        "Task.Name": task_name(task),
        "Task.Slot": str(slot_of(task)),
    }


def expand(text: str, task: objects.Task, node: NodeFacts) -> str:
    """Replaces the placeholders in ``text`` with the values for a task and its node."""
    if "{{" not in text:
        return text
    facts = facts_of(task, node)
    return _fill(text, lambda kind, name: facts[name] if kind == "fact" else task.service_labels.get(name, ""))


def volumes_by_target(task: objects.Task, declared: Iterable[str], node: NodeFacts) -> dict[str, str]:
    """Maps each path at which a task mounts a volume to the volume's name, including anonymous volumes.

    `declared` has the paths from the ``VOLUME`` instructions of the task's image.
    """
    found = dict.fromkeys(map(mount_path, declared), "")
    for mount in task.spec.container.mounts:
        target = posixpath.normpath(expand(mount.target, task, node))
        if mount.type == MOUNT_TYPE_VOLUME:
            found[target] = expand(mount.source, task, node)
        else:
            found.pop(target, None)  # Another kind of mount takes the place of the image's volume.
    return {target: name or anonymous_volume(task, target) for target, name in found.items()}


def anonymous_volume(task: objects.Task, target: str) -> str:
    """Returns the name of a task's anonymous volume at a path: the one that its replica keeps, or else a new one."""
    return task.anonymous_volumes.get(target) or anonymous_name(container_key(task), target)


def hostname_problem(name: str) -> str:
    """Returns why an expanded host name is too long for the kernel or for DNS, or "" if it fits."""
    size = len(name.encode())
    limit = defaults.HOSTNAME_BYTES
    if size > limit:
        shown = name if len(name) <= 2 * limit else f"{name[: 2 * limit]}..."
        return f"host name '{shown}' is too long ({size} bytes, Linux allows {limit})"
    if any(len(label) > _DNS_LABEL_BYTES for label in name.split(".")):
        return f"host name '{name}' is too long ({size} bytes without a dot, DNS allows {_DNS_LABEL_BYTES})"
    return ""
