"""Compares specs, and describes the differences in the keys and values of a stack file."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

from google.protobuf.message import Message

from orch_model.enums import enum_word
from orch_model.field_keys import INTERNAL_FIELDS, with_key
from orch_model.field_values import spelled
from orch_model.ingress.syntax import route_name
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.services import effects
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

#: How the entries of a list are told apart: the suffix of the list's key, and the fields that the suffix already shows.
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
_HIDDEN: Final = "(hidden)"
_PLAIN: Final = re.compile(r"[^\s,\[\]{}\"']+")
#: The longest value in characters, and how many of them come before the first difference.
_LONGEST_VALUE: Final = 100
_CONTEXT: Final = 30

#: The field path, the stack file's key, and the old and the new value.
_Difference = tuple[str, str, str, str]


def _replacing_parts(old: Message, new: Message) -> tuple[str, ...]:
    """Returns the paths of the changed parts that replace all tasks, each with a final dot."""
    if not isinstance(old, ServiceSpec) or not isinstance(new, ServiceSpec):
        return ()
    if new.HasField("schedule"):
        return ()  # a run in progress keeps its tasks
    return tuple(f"{path}." for path, effect in effects.changes(old, new).items() if effect == EFFECT_REPLACES)


def field_changes(old: Message, new: Message, names: Mapping[str, str] = MappingProxyType({})) -> list[FieldChange]:
    """Returns the settings that differ. Long values are shortened, and those that often hold passwords are hidden.

    Args:
        old: a spec.
        new: a spec of the same type.
        names: the names of networks, by ID.
    """
    changes = []
    replacing = _replacing_parts(old, new)
    for path, key, *values in _differences("", "", old, new, names):
        before, after = _shortened(values)
        restarts = f"{path}.".startswith(replacing)
        changes.append(FieldChange(path=key, old_value=before, new_value=after, restarts_tasks=restarts))
    if "task.pod_version." in replacing and not any(change.restarts_tasks for change in changes):
        changes.append(
            FieldChange(path="tasks", old_value="running", new_value="replaced with their pods", restarts_tasks=True)
        )
    return changes


def route_changes(old: ServiceSpec | None, new: ServiceSpec | None) -> list[FieldChange]:
    """Returns the routes of a service that is created or removed. Its other settings are not worth listing."""
    before, after = (EndpointSpec(routes=spec.endpoint.routes if spec else ()) for spec in (old, new))
    return field_changes(before, after)


def _shortened(values: list[str]) -> list[str]:
    """Cuts long values down to the part where they begin to differ."""
    if max(map(len, values)) > _LONGEST_VALUE:
        differing = (index for index, (old, new) in enumerate(zip(*values, strict=False)) if old != new)
        start = next(differing, min(map(len, values))) - _CONTEXT
        values = [f"…{text[start:]}" if start > 0 else text for text in values]
    return [text if len(text) <= _LONGEST_VALUE else f"{text[:_LONGEST_VALUE]}…" for text in values]


def _differences(path: str, key: str, old: Any, new: Any, names: Mapping[str, str]) -> Iterator[_Difference]:
    """Compares two messages. `path` is empty or ends with a dot."""
    if old == new:
        return
    if isinstance(old, ServiceMode) and old.WhichOneof("mode") != new.WhichOneof("mode"):
        before, after = ((mode.WhichOneof("mode") or "").replace("_", "-") for mode in (old, new))
        yield path, f"{key}.mode", before, after
        return
    yield from _derived_differences(path, key, old, new)
    for field in old.DESCRIPTOR.fields:
        if field.name in INTERNAL_FIELDS or (field.name == "platforms" and _has_image_platforms(old, new)):
            continue
        inner_path, inner_key = path + field.name, with_key(key, field)
        before, after = getattr(old, field.name), getattr(new, field.name)
        if field.name == "env" or (field.message_type is not None and field.message_type.GetOptions().map_entry):
            yield from _pair_differences(inner_path, inner_key, _pairs(before), _pairs(after))
        elif field.message_type is None:
            if (shown := (_value(old, field), _value(new, field)))[0] != shown[1]:
                yield inner_path, inner_key, *shown
        elif field.is_repeated:
            yield from _entry_differences(inner_path, inner_key, before, after, names)
        else:
            yield from _differences(f"{inner_path}.", inner_key, before, after, names)


def _has_image_platforms(old: Any, new: Any) -> bool:
    return all(placement.platforms_from_image or not placement.platforms for placement in (old, new))


def _derived_differences(path: str, key: str, old: Any, new: Any) -> Iterator[_Difference]:
    """Explains why tasks change although the file reads the same."""
    other_image = "{} (the name now refers to another image)"
    if isinstance(old, ContainerSpec) and old.image == new.image and old.image_digest != new.image_digest:
        yield f"{path}image_digest", "image", old.image, other_image.format(new.image)
    elif isinstance(old, Mount) and old.source == new.source and old.image.digest != new.image.digest:
        yield path, f"{key}.source", old.source, other_image.format(new.source)
    elif isinstance(old, TaskSpec) and old.force_update != new.force_update:
        yield f"{path}force_update", "tasks", "running", "restarted"
    elif (
        isinstance(old, SecretReference | SecretVariable)
        and old.secret_name == new.secret_name
        and old.secret_id not in ("", new.secret_id)
    ) or (isinstance(old, ConfigReference) and old.config_id and old.config_id != new.config_id):
        yield path, key, "old content", "new content"
    elif isinstance(old, Route) and old.certificate == new.certificate and old.certificate_id != new.certificate_id:
        yield path, f"{key}.certificate", "old content", "new content"


def _pairs(values: Any) -> dict[str, str]:
    if isinstance(values, Mapping):
        return {name: value for name, value in values.items() if name not in (IMAGE_LABEL, NAMESPACE_LABEL)}
    return {name: value for name, _, value in (entry.partition("=") for entry in values)}


def _pair_differences(path: str, key: str, old: dict[str, str], new: dict[str, str]) -> Iterator[_Difference]:
    for name in sorted(old.keys() | new.keys()):
        if old.get(name) != new.get(name):
            is_option = path.endswith(("driver_options", "driver.options")) and name not in ("type", "device")
            before, after = (
                "" if name not in pairs else _HIDDEN if is_option or path.endswith(".env") else pairs[name] or '""'
                for pairs in (old, new)
            )
            yield path, f"{key}.{name}", before, after


def _entry_differences(path: str, key: str, old: Any, new: Any, names: Mapping[str, str]) -> Iterator[_Difference]:
    before, after = _entries(old, names), _entries(new, names)
    if before.keys() == after.keys() and list(before) != list(after):
        yield path, key, "old order", "new order"
    for suffix in before | after:
        if suffix in before and suffix in after:
            yield from _differences(f"{path}.", key + suffix, before[suffix], after[suffix], names)
        else:
            yield path, key + suffix, _entry(before.get(suffix)), _entry(after.get(suffix))


def _entries(items: Any, names: Mapping[str, str]) -> dict[str, Any]:
    """Returns the entries of a list by the suffix of their key."""
    entries: dict[str, Any] = {}
    for index, item in enumerate(items):
        rule = _ENTRIES.get(item.DESCRIPTOR.name)
        suffix = rule[0](item) if rule else f"[{index}]"
        if item.DESCRIPTOR.name == "NetworkAttachmentConfig":
            suffix = f".{names.get(item.target, item.target)}"
        entries[f"{suffix}[{index}]" if suffix in entries else suffix] = item
    return entries


def _entry(item: Any) -> str:
    """Returns a whole entry in YAML's flow style."""
    if item is None:
        return ""
    if isinstance(item, SecretVariable):
        return item.secret_name
    name = item.DESCRIPTOR.name
    shown = _ENTRIES[name][1] if name in _ENTRIES else ()
    settings = _differences("", "", type(item)(), item, {})
    parts = [f"{key}: {value}" for path, key, _, value in settings if path not in shown]
    is_portless = isinstance(item, Route) and not item.port and not item.redirect
    return f"{{{', '.join(['port: from the image'] * is_portless + parts)}}}"


def _value(message: Any, field: Any) -> str:
    """Returns a scalar or a list of scalars as a stack file has it, or an empty string if it is unset."""
    value = getattr(message, field.name)
    if field.is_repeated:
        words = (word if _PLAIN.fullmatch(word) else json.dumps(word, ensure_ascii=False) for word in map(str, value))
        return f"[{', '.join(words)}]" if value or getattr(message, f"{field.name}_set", False) else ""
    if not _is_set(message, field):
        return ""
    if isinstance(value, bytes):
        return _HIDDEN
    shown = spelled(field, value)
    return str(shown).lower() if isinstance(shown, bool) else str(shown).replace("\n", "\\n")


def _is_set(message: Any, field: Any) -> bool:
    if field.has_presence:
        return bool(message.HasField(field.name))
    value = getattr(message, field.name)
    zero_has_meaning = isinstance(value, bool) or field.name == "replicas"
    return bool(value) or zero_has_meaning
