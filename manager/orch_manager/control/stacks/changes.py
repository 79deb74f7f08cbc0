"""Compares specs to find the fields that differ and whether they require new tasks."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from orch_manager.state.volume_options import hide_passwords
from orch_proto.control_pb2 import FieldChange

#: The service fields that tasks are created from. A placement change keeps tasks whose node still qualifies, and limits
#: change in place.
_TASK_FIELDS: Final = ("task.", "endpoint.ports", "endpoint.mode")
_NO_RESTART: Final = ("task.placement", "task.resources.limits", "task.disconnect_grace_ms")
#: Fields whose values are hidden because they often contain passwords.
_HIDDEN: Final = ("task.container.env", "data", "driver_options")
_LONGEST_VALUE: Final = 200


def restarts_tasks(path: str) -> bool:
    """Returns whether changing this service field replaces the tasks."""
    return path.startswith(_TASK_FIELDS) and not path.startswith(_NO_RESTART)


def field_changes(old: Message, new: Message) -> list[FieldChange]:
    """Returns the fields that differ. Long values are truncated and sensitive ones are hidden."""
    return [
        FieldChange(
            path=path,
            old_value=_format_value(path, before),
            new_value=_format_value(path, after),
            restarts_tasks=restarts_tasks(path),
        )
        for path, before, after in _differences("", old, new)
    ]


def _format_value(path: str, value: object) -> str:
    if isinstance(value, Message):
        value = copy.deepcopy(value)
        hide_passwords(value)
    text = str(value).strip().replace("\n", " ")
    if text and path.startswith(_HIDDEN):
        return "(hidden)"
    return text if len(text) <= _LONGEST_VALUE else f"{text[:_LONGEST_VALUE]}…"


def _differences(prefix: str, old: Message, new: Message) -> Iterator[tuple[str, object, object]]:
    for field in old.DESCRIPTOR.fields:
        path = f"{prefix}{field.name}"
        before, after = getattr(old, field.name), getattr(new, field.name)
        if _is_map(field):
            yield from _map_differences(path, dict(before), dict(after))
        elif field.is_repeated:
            yield from _list_differences(path, list(before), list(after))
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            if old.HasField(field.name) or new.HasField(field.name):
                yield from _differences(f"{path}.", before, after)
        elif field.has_presence and old.HasField(field.name) != new.HasField(field.name):
            # Unset means the default, which need not be zero.
            yield (
                (path, _display_value(field, before), "")
                if old.HasField(field.name)
                else (path, "", _display_value(field, after))
            )
        elif before != after:
            yield path, _display_value(field, before), _display_value(field, after)


def _is_map(field: Any) -> bool:
    return bool(field.is_repeated and field.message_type is not None and field.message_type.GetOptions().map_entry)


def _display_value(field: Any, value: Any) -> object:
    if field.type == FieldDescriptor.TYPE_ENUM and field.enum_type is not None:
        prefix = re.sub(r"(?<=.)(?=[A-Z])", "_", field.enum_type.name).upper()
        name = field.enum_type.values_by_number[value].name.removeprefix(f"{prefix}_")
        return "" if name == "UNSPECIFIED" else name.lower().replace("_", "-")
    return value


def _map_differences(path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[tuple[str, object, object]]:
    for key in sorted(old.keys() | new.keys()):
        if old.get(key) != new.get(key):
            yield f"{path}[{key}]", old.get(key, ""), new.get(key, "")


def _list_differences(path: str, old: list[Any], new: list[Any]) -> Iterator[tuple[str, object, object]]:
    if path.endswith(".env") and _pairs(old) != _pairs(new):
        yield from _map_differences(path, _pairs(old), _pairs(new))
        return
    for index in range(max(len(old), len(new))):
        before = old[index] if index < len(old) else ""
        after = new[index] if index < len(new) else ""
        if before != after:
            yield f"{path}[{index}]", before, after


def _pairs(entries: list[str]) -> dict[str, str]:
    return {entry.partition("=")[0]: entry.partition("=")[2] for entry in entries}
