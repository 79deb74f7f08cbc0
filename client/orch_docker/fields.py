"""Building blocks for tables that map protobuf fields to Docker's JSON, in both directions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from orch_docker.documents import Document, Json

NS_PER_MS: Final = 10**6


@dataclass(frozen=True, slots=True)
class JsonField:
    """One key of a JSON object."""

    key: str
    #: Returns the key's value for a message, or None to omit the key.
    write: Callable[[Any], object]
    #: Sets a message's fields from the object that may contain the key.
    read: Callable[[Document, Any], None]


FieldTable = tuple[JsonField, ...]


def write_fields(table: FieldTable, message: Any) -> Json:
    """Returns the JSON object for a message."""
    document = {}
    for field in table:
        value = field.write(message)
        if value is not None:
            document[field.key] = value
    return document


def read_fields(table: FieldTable, body: Document, message: Any) -> None:
    """Fills an empty message from a JSON object."""
    for field in table:
        field.read(body, message)


def _scalar(key: str, name: str, get: Callable[[Document, str], object], *, always: bool) -> JsonField:
    def read(body: Document, message: Any) -> None:
        if value := get(body, key):
            setattr(message, name, value)

    def write(message: Any) -> object:
        value = getattr(message, name)
        return value if value or always else None

    return JsonField(key, write, read)


def text(key: str, name: str) -> JsonField:
    """Maps a string."""
    return _scalar(key, name, Document.text, always=False)


def flag(key: str, name: str, *, always: bool = False) -> JsonField:
    """Maps a Boolean. False is omitted unless `always` is set."""
    return _scalar(key, name, Document.flag, always=always)


def integer(key: str, name: str, low: int = 0, high: int = 2**63 - 1, *, always: bool = False) -> JsonField:
    """Maps an integer for which 0 means unset. It is omitted unless `always` is set."""
    return _scalar(key, name, lambda body, _: body.integer(key, low, high), always=always)


def ratio(key: str, name: str) -> JsonField:
    """Maps a number from 0 to 1. Zero is written without a fraction, as Go does."""
    return JsonField(
        key,
        lambda message: getattr(message, name) or 0,
        lambda body, message: setattr(message, name, body.number(key, 0, 1)),
    )


def defaulted(key: str, name: str, default: int, high: int = 2**63 - 1) -> JsonField:
    """Maps an optional integer that Docker always shows."""
    return JsonField(
        key,
        lambda message: getattr(message, name) if message.HasField(name) else default,
        lambda body, message: setattr(message, name, body.integer(key, 0, high) if key in body else default),
    )


def duration(key: str, name: str, *, optional: bool = False, always: bool = False, remainder: str = "") -> JsonField:
    """Maps milliseconds to Docker's nanoseconds.

    Args:
        key: the JSON key.
        name: the field with the milliseconds.
        optional: 0 differs from unset.
        always: 0 is not omitted.
        remainder: the field that keeps a fraction of a millisecond. Without one, durations are at least 1 ms.
    """

    def write(message: Any) -> int | None:
        value_ns: int = getattr(message, name) * NS_PER_MS
        if remainder:
            value_ns += getattr(message, remainder)
        shows_zero = always or (optional and message.HasField(name))
        return min(value_ns, 2**63 - 1) if value_ns or shows_zero else None

    def read(body: Document, message: Any) -> None:
        value_ns = body.integer(key)
        whole_ms, rest_ns = divmod(value_ns, NS_PER_MS)
        if value_ns and not remainder:
            whole_ms = max(whole_ms, 1)
        keeps_zero = optional and key in body
        if value_ns or keeps_zero:
            setattr(message, name, whole_ms)
        if remainder and rest_ns:
            setattr(message, remainder, rest_ns)

    return JsonField(key, write, read)


def choice(key: str, name: str, enum: Any, default: str) -> JsonField:
    """Maps an enum whose value 0 is ``UNSPECIFIED`` to words such as ``on-failure``."""
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    words = {number: word.removeprefix(prefix).lower().replace("_", "-") for word, number in enum.items() if number}
    numbers = {word: number for number, word in words.items()}

    def read(body: Document, message: Any) -> None:
        word = body.text(key).lower() or default
        if word not in numbers:
            raise body.error(key, f"{word!r} is not supported: use one of {', '.join(numbers)}")
        setattr(message, name, numbers[word])

    return JsonField(key, lambda message: words.get(getattr(message, name), default), read)


def texts(key: str, name: str) -> JsonField:
    """Maps a list of strings."""

    def read(body: Document, message: Any) -> None:
        if values := body.texts(key):
            getattr(message, name).extend(values)

    return JsonField(key, lambda message: list(getattr(message, name)) or None, read)


def mapping(key: str, name: str) -> JsonField:
    """Maps a map of strings."""
    return JsonField(
        key,
        lambda message: dict(sorted(getattr(message, name).items())) or None,
        lambda body, message: getattr(message, name).update(body.mapping(key)),
    )


def child(key: str, name: str, *table: JsonField, always: bool = False) -> JsonField:
    """Maps a nested message. With `always`, an absent one is read and written like an empty one."""

    def write(message: Any) -> Json | None:
        return write_fields(table, getattr(message, name)) if always or message.HasField(name) else None

    def read(body: Document, message: Any) -> None:
        if always or key in body:
            read_fields(table, body.child(key), getattr(message, name))

    return JsonField(key, write, read)


def children(key: str, name: str, *table: JsonField) -> JsonField:
    """Maps a list of messages."""

    def read(body: Document, message: Any) -> None:
        for item in body.children(key):
            read_fields(table, item, getattr(message, name).add())

    return JsonField(key, lambda message: [write_fields(table, item) for item in getattr(message, name)] or None, read)


def group(key: str, *table: JsonField, when: Callable[[Any], object] = lambda _message: True) -> JsonField:
    """Maps fields of one message to a nested Docker object. `when` decides whether that object is written."""
    return JsonField(
        key,
        lambda message: write_fields(table, message) if when(message) else None,
        lambda body, message: read_fields(table, body.child(key), message),
    )


def refused(key: str, reason: str) -> JsonField:
    """Refuses an object that orch cannot honour."""

    def read(body: Document, _message: Any) -> None:
        if any(body.child(key).raw.values()):
            raise body.error(key, reason)

    return JsonField(key, lambda _message: None, read)
