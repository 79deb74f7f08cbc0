"""Compares specs, and describes the differences in the keys and values of a stack file.

A plan must show what the user edited, but the manager has only the two specs. They are compared field by field, under
the key that each field declares. Entries of lists are paired by what identifies them, such as a mount's target, so
that one new entry does not make all later ones look changed.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from orch_model.enums import enum_word
from orch_model.field_keys import INTERNAL_FIELDS, with_key
from orch_model.field_values import spelled
from orch_model.ingress.route_secrets import route_secrets
from orch_model.ingress.syntax import route_name
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.services import effects
from orch_model.services.update_defaults import as_written
from orch_model.stored_variables import HIDDEN
from orch_proto.control_pb2 import FieldChange
from orch_proto.options_pb2 import EFFECT_REPLACES
from orch_proto.specs_pb2 import ContainerSpec, ServiceMode, ServiceSpec, TaskSpec
from orch_proto.types_pb2 import (
    PORT_PROTOCOL_TCP,
    ConfigReference,
    EndpointSpec,
    Mount,
    PortProtocol,
    Route,
    SecretReference,
    SecretVariable,
)

#: How the entries of a list are identified, by message type: a function that returns the suffix for an entry's key,
#: such as `[/data]`, and the names of the fields that this suffix already shows.
_ENTRIES: Final[Mapping[str, tuple[Callable[[Any], str], tuple[str, ...]]]] = {
    "Mount": (lambda item: f"[{item.target}]", ("target",)),
    "PortConfig": (
        lambda item: f"[{item.target_port}/{enum_word(PortProtocol, item.protocol or PORT_PROTOCOL_TCP)}]",
        ("target_port", "protocol"),
    ),
    "Route": (lambda item: f"[{route_name(item)}]", ("host", "path")),
    "SecretReference": (lambda item: f".{item.secret_name}", ("secret_name",)),
    "SecretVariable": (lambda item: f".{item.variable}", ("variable",)),
    "ConfigReference": (lambda item: f".{item.config_name}", ("config_name",)),
    "NetworkAttachmentConfig": (lambda item: f".{item.target}", ("target",)),
    "Dependency": (lambda item: f".{item.service}", ("service",)),
    "Ulimit": (lambda item: f".{item.name}", ("name",)),
    "HostEntry": (lambda item: f".{item.hostname}", ("hostname",)),
    "DeviceRequest": (lambda item: f"[{item.kind or 'gpu'}]", ("kind",)),
    "DeviceMapping": (lambda item: f"[{item.container_path}]", ("container_path",)),
}
_PLAIN: Final = re.compile(r"[^\s,\[\]{}\"']+")


class _Difference(NamedTuple):
    #: The path of the field in the spec.
    path: str
    #: The field's key in a stack file.
    key: str
    before: str
    after: str


def _replacing_parts(old: Message, new: Message) -> tuple[str, ...]:
    """Returns the paths of the changed fields of a service's spec that cause all tasks to be replaced.

    Each path ends with a dot, for prefix matching. The result is empty for other kinds of spec.
    """
    if not isinstance(old, ServiceSpec) or not isinstance(new, ServiceSpec):
        return ()
    if new.HasField("schedule"):
        return ()  # A scheduled job's run in progress keeps its tasks.
    return tuple(f"{path}." for path, effect in effects.changes(old, new).items() if effect == EFFECT_REPLACES)


def field_changes(old: Message, new: Message, names: Mapping[str, str] = frozendict()) -> list[FieldChange]:
    """Returns the settings that differ between two specs, under their keys in a stack file.

    Values that often contain passwords are hidden. Pass the result through `PlanValues` before a client gets it.

    Args:
        old: the spec before the change.
        new: a spec of the same type.
        names: the names of networks, by ID.
    """
    if isinstance(old, ServiceSpec) and isinstance(new, ServiceSpec):
        old, new = as_written(old), as_written(new)
    changes = []
    replacing = _replacing_parts(old, new)
    for path, key, before, after in _differences("", "", old, new, names):
        restarts = f"{path}.".startswith(replacing)
        changes.append(FieldChange(path=key, old_value=before, new_value=after, restarts_tasks=restarts))
    # The pod's revision has no key in a stack file, so nothing else would explain why these tasks are replaced.
    if "task.pod_revision." in replacing and not any(change.restarts_tasks for change in changes):
        changes.append(
            FieldChange(path="tasks", old_value="running", new_value="replaced with their pods", restarts_tasks=True)
        )
    return changes


def route_changes(old: ServiceSpec | None, new: ServiceSpec | None) -> list[FieldChange]:
    """Returns the changes to routes that a plan shows for a service that is created or removed.

    `old` is None for a new service, and `new` is None for a removed one. The service's other settings are not worth
    listing.
    """
    before, after = (EndpointSpec(routes=spec.endpoint.routes if spec else ()) for spec in (old, new))
    return field_changes(before, after)


def _differences(path: str, key: str, old: Any, new: Any, names: Mapping[str, str]) -> Iterator[_Difference]:
    """Recursively yields the differences between two protobuf messages of the same type.

    `path` is the messages' field path in the spec, which is empty or ends with a dot. `key` is their key in a stack
    file.
    """
    if old == new:
        return
    if isinstance(old, ServiceMode) and old.WhichOneof("mode") != new.WhichOneof("mode"):
        before, after = ((mode.WhichOneof("mode") or "").replace("_", "-") for mode in (old, new))
        yield _Difference(path, f"{key}.mode", before, after)
        return
    yield from _derived_differences(path, key, old, new)
    for field in old.DESCRIPTOR.fields:
        if field.name in INTERNAL_FIELDS or (field.name == "platforms" and _has_image_platforms(old, new)):
            continue
        inner_path = path + field.name
        inner_key = with_key(key, field)
        before, after = getattr(old, field.name), getattr(new, field.name)
        if field.name == "env" or isinstance(before, Mapping):
            yield from _pair_differences(inner_path, inner_key, _pairs(before), _pairs(after))
        elif field.message_type is None:
            old_text, new_text = _value(old, field), _value(new, field)
            if old_text != new_text:
                yield _Difference(inner_path, inner_key, old_text, new_text)
        elif field.is_repeated:
            yield from _entry_differences(inner_path, inner_key, before, after, names)
        else:
            yield from _differences(f"{inner_path}.", inner_key, before, after, names)


def _has_image_platforms(old: Any, new: Any) -> bool:
    return all(placement.platforms_from_image or not placement.platforms for placement in (old, new))


def _derived_differences(path: str, key: str, old: Any, new: Any) -> Iterator[_Difference]:
    """Yields the differences that replace or change tasks although the stack file reads the same.

    Examples are a tag that now refers to another image, a forced restart, and a secret with new content.
    """
    other_image = "{} (the name now refers to another image)"
    if isinstance(old, ContainerSpec) and old.image == new.image and old.image_digest != new.image_digest:
        yield _Difference(f"{path}image_digest", "image", old.image, other_image.format(new.image))
    elif isinstance(old, Mount) and old.source == new.source and old.image.digest != new.image.digest:
        yield _Difference(path, f"{key}.source", old.source, other_image.format(new.source))
    elif isinstance(old, TaskSpec) and old.force_update != new.force_update:
        yield _Difference(f"{path}force_update", "tasks", "running", "restarted")
    elif _has_new_content(old, new):
        yield _Difference(path, key, "old content", "new content")
    elif isinstance(old, Route):
        ids = {(use.option, use.name): use.id for use in route_secrets([old])}
        for use in route_secrets([new]):
            if ids.get((use.option, use.name), use.id) != use.id:
                yield _Difference(path, f"{key}.{use.option}", "old content", "new content")


def _has_new_content(old: Any, new: Any) -> bool:
    """Returns whether a reference to a secret or config now points to another object with the same name."""
    if isinstance(old, SecretReference | SecretVariable):
        return old.secret_name == new.secret_name and old.secret_id not in ("", new.secret_id)
    return isinstance(old, ConfigReference) and old.config_id not in ("", new.config_id)


def _pairs(values: Any) -> dict[str, str]:
    if isinstance(values, Mapping):
        return {name: value for name, value in values.items() if name not in (IMAGE_LABEL, NAMESPACE_LABEL)}
    return {name: value for name, _, value in (entry.partition("=") for entry in values)}


def _pair_differences(path: str, key: str, old: dict[str, str], new: dict[str, str]) -> Iterator[_Difference]:
    for name in sorted(old.keys() | new.keys()):
        if old.get(name) != new.get(name):
            yield _Difference(path, f"{key}.{name}", _pair_value(path, name, old), _pair_value(path, name, new))


def _pair_value(path: str, name: str, pairs: dict[str, str]) -> str:
    if name not in pairs:
        return ""
    is_driver_option = path.endswith(("driver_options", "driver.options")) and name not in ("type", "device")
    if is_driver_option or f".{path}".endswith(".env"):  # These values often contain passwords.
        return HIDDEN
    return pairs[name] or '""'


def _entry_differences(path: str, key: str, old: Any, new: Any, names: Mapping[str, str]) -> Iterator[_Difference]:
    before, after = _entries(old, names), _entries(new, names)
    if before.keys() == after.keys() and list(before) != list(after):
        yield _Difference(path, key, "old order", "new order")
    for suffix in before | after:
        if suffix in before and suffix in after:
            yield from _differences(f"{path}.", key + suffix, before[suffix], after[suffix], names)
        else:
            yield _Difference(path, key + suffix, _entry(before.get(suffix)), _entry(after.get(suffix)))


def _entries(items: Any, names: Mapping[str, str]) -> dict[str, Any]:
    """Returns the entries of a list, keyed by the suffix that identifies each in a plan, such as `[/data]`."""
    entries: dict[str, Any] = {}
    for index, item in enumerate(items):
        kind = item.DESCRIPTOR.name
        if kind == "NetworkAttachmentConfig" and item.target in names:
            suffix = f".{names[item.target]}"
        elif kind in _ENTRIES:
            suffix_of, _ = _ENTRIES[kind]
            suffix = suffix_of(item)
        else:
            suffix = f"[{index}]"
        if suffix in entries:  # Two entries can have the same suffix, for example if a secret is mounted twice.
            suffix += f"[{index}]"
        entries[suffix] = item
    return entries


def _entry(item: Any) -> str:
    """Formats a list entry that was added or removed, in YAML's flow style. None gives an empty string."""
    if item is None:
        return ""
    if isinstance(item, SecretVariable):
        return item.secret_name
    _, in_suffix = _ENTRIES.get(item.DESCRIPTOR.name, (None, ()))
    settings = _differences("", "", type(item)(), item, {})
    parts = [f"{each.key}: {each.after}" for each in settings if each.path not in in_suffix]
    is_portless = isinstance(item, Route) and not item.port and not item.redirect
    if is_portless:
        parts.insert(0, "port: from the image")
    return "{" + ", ".join(parts) + "}"


def _value(message: Any, field: Any) -> str:
    """Formats a scalar field or a list of scalars as a stack file would write it. An unset field gives ""."""
    value = getattr(message, field.name)
    if field.is_repeated:
        words = (word if _PLAIN.fullmatch(word) else json.dumps(word, ensure_ascii=False) for word in map(str, value))
        # An explicitly empty command is shown, because it clears the image's command.
        is_explicit = getattr(message, f"{field.name}_set", False)
        return f"[{', '.join(words)}]" if value or is_explicit else ""
    if not _is_set(message, field):
        return ""
    if isinstance(value, bytes):
        return HIDDEN
    shown = spelled(field, value)
    return str(shown).lower() if isinstance(shown, bool) else str(shown).replace("\n", "\\n")


def _is_set(message: Any, field: Any) -> bool:
    if field.has_presence:
        return bool(message.HasField(field.name))
    value = getattr(message, field.name)
    zero_has_meaning = isinstance(value, bool) or field.name == "replicas"
    return bool(value) or zero_has_meaning
