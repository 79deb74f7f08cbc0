"""The extreme values of a field: just inside and just outside its limits, and text that is slow or hard to parse."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from orch_model.request_limits.check import rule_of
from orch_model.request_limits.kinds import Choice, Data, Many, Name, Number, Text
from orch_proto import defaults
from support.request_fields import is_map, value_field

#: Changes one field of the message that it is given.
Change = Callable[[Any], None]
#: A longer text would only exceed the limit of a whole spec or message.
_LONGEST = 1_000_000
#: The length of lists that only the size of a message limits.
_MOST_FOUND = 50_000
#: Each is repeated up to a field's limit, after the value that the field had.
_FILLERS = ("9", " ", "{", "{{.Task.Slot}}", "/..", "[", "\u0131")
_ODD_TEXTS = ("", "\0", "\n", "-1", "..", "/", ":", "\u0663", "{{.Service.Labels.a}}")
#: The fields that must differ between the entries of a list.
_IDENTIFYING = ("name", "target", "path", "kind", "hostname", "prefix", "stack", "task_id")


def changes(field: Any) -> Iterator[tuple[str, bool, Change]]:
    """Yields a description, whether the value is within the field's limits, and the change."""
    many, each, has_messages = rule_of(field)
    if many is not None:
        yield "no entries", True, lambda parent: parent.ClearField(field.name)
        if many.most < defaults.REQUEST_VALUES:
            yield "too many entries", False, partial(_fill, field, many, many.most + 1)
        count = many.most if many.most < defaults.REQUEST_VALUES else _MOST_FOUND
        yield "most entries", True, partial(_fill, field, many, count)
        if many.key is not None:
            for label, is_valid, make in _texts(many.key):
                yield f"key {label}", is_valid, partial(_put_key, field, make)
    elif has_messages:
        yield "absent", True, lambda parent: parent.ClearField(field.name)
        yield "empty", True, lambda parent: getattr(parent, field.name).CopyFrom(type(getattr(parent, field.name))())
    if not has_messages:
        for label, is_valid, make in _values(value_field(field), each):
            yield label, is_valid, partial(_put, field, make)


def _values(field: Any, limit: Any) -> Iterator[tuple[str, bool, Callable[[Any], Any]]]:
    if isinstance(limit, Text | Data):
        for label, is_valid, make in _texts(limit):
            yield label, is_valid, partial(_as_bytes, make) if field.type == field.TYPE_BYTES else make
        return
    values: list[Any] = [False, True]
    if isinstance(limit, Name):
        values = ["a1" * 127, "a1" * 128, "*", "..", "a\n"]
    elif isinstance(limit, Choice):
        values = [*sorted(limit.values), -1, 2**31 - 1]
    elif isinstance(limit, Number) and field.type == field.TYPE_DOUBLE:
        values = [limit.least, limit.most, 5e-324, -5e-324, limit.most * 1.01, math.inf, -math.inf, math.nan]
    elif isinstance(limit, Number):
        bits = 32 if field.type in (field.TYPE_INT32, field.TYPE_UINT32) else 64
        lowest = 0 if field.type in (field.TYPE_UINT32, field.TYPE_UINT64) else -(1 << bits - 1)
        highest = lowest + (1 << bits) - 1
        near = {limit.least - 1, limit.least, limit.most, limit.most + 1, *limit.special, 0, 1, lowest, highest}
        values = sorted(value for value in near if lowest <= value <= highest)
    for value in values:
        yield repr(value), limit is None or not limit.refusal_reason(value), partial(_constant, value)


def _texts(limit: Any) -> Iterator[tuple[str, bool, Callable[[Any], str]]]:
    length = min(limit.most, _LONGEST)
    if limit.most >= defaults.REQUEST_BYTES:  # what nodes quote, which managers only pass on
        yield "long", True, partial(_filled, "\0{", length)
        yield "empty", True, partial(_constant, "")
        return
    yield "too long", False, partial(_filled, "a", limit.most + 1)
    yield "longest", True, partial(_filled, "a", length)
    for text in _ODD_TEXTS:
        yield repr(text), not limit.refusal_reason(text), partial(_constant, text)
    for filler in _FILLERS:
        yield f"{filler!r} repeated", True, partial(_filled, filler, length // len(filler.encode()) * len(filler))
    yield "'a' repeated, then '!'", True, lambda old: f"{_filled('a', length - 1, old)}!"


def _constant(value: Any, _old: Any) -> Any:
    return value


def _filled(filler: str, length: int, old: str) -> str:
    return (old + filler * (length // len(filler) + 1))[:length]


def _as_bytes(make: Callable[[str], str], old: bytes) -> bytes:
    return make((old or b"").decode(errors="ignore")).encode()


def _put(field: Any, make: Callable[[Any], Any], parent: Any) -> None:
    value = getattr(parent, field.name)
    if is_map(field):
        key = min(value, default="key")
        value[key] = make(value[key])
    elif field.is_repeated and value:
        value[-1] = make(value[-1])
    elif field.is_repeated:
        value.append(make(""))
    else:
        setattr(parent, field.name, make(value))


def _put_key(field: Any, make: Callable[[str], str], parent: Any) -> None:
    entries = getattr(parent, field.name)
    entries[make(min(entries, default=""))]


def _fill(field: Any, many: Many, count: int, parent: Any) -> None:
    """Fills a list with variants of its first entry, so that the request stays valid where possible."""
    entries, kind = getattr(parent, field.name), value_field(field)
    for number in range(len(entries), count):
        if many.key is not None:
            entries[f"key{number}"]
        elif kind.message_type is not None and many.name_of:
            entries.add(name=f"name{number}")
        elif kind.message_type is not None:
            entries.append(entries[0]) if entries else entries.add()
            _distinguish(entries[-1], number)
        elif many.name_of:
            entries.append(f"name{number}")
        elif kind.type == kind.TYPE_STRING:
            entries.append(entries[0] if entries else "a")
        elif kind.type == kind.TYPE_BYTES:
            entries.append(entries[0] if entries else b"a")
        else:
            entries.append(1)


def _distinguish(message: Any, number: int) -> None:
    for field, value in message.ListFields():
        if field.name in ("annotations", "file"):
            _distinguish(value, number)
        elif field.name in _IDENTIFYING and isinstance(value, str):
            setattr(message, field.name, f"{value}{number}")
        elif field.name == "published_port":
            message.published_port = 10_000 + number
        elif field.name == "endpoint":
            message.ClearField("endpoint")
