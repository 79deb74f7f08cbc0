"""Building blocks for tables that map protobuf fields to Docker's JSON, in both directions.

A table is a tuple of `JsonField`, which `read_fields` and `write_fields` apply. In the functions that create a
`JsonField`, `key` is the JSON key and `name` is the name of the protobuf field.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from orch_docker.documents import Document, Json

NS_PER_MS: Final = 10**6


@dataclass(frozen=True, slots=True)
class JsonField:
    """The two-way conversion between one key of a Docker JSON object and the fields of a protobuf message."""

    key: str
    #: Takes a protobuf message, and returns the key's JSON value, or None to omit the key.
    write: Callable[[Any], object]
    #: Takes the JSON object and a protobuf message, and sets the message's fields from the key, which may be absent.
    read: Callable[[Document, Any], None]


type FieldTable = tuple[JsonField, ...]


def write_fields(table: FieldTable, message: Any) -> Json:
    """Converts a protobuf message to a Docker JSON object, using the field mappings in `table`."""
    document = {}
    for field in table:
        value = field.write(message)
        if value is not None:
            document[field.key] = value
    return document


def read_fields(table: FieldTable, body: Document, message: Any) -> None:
    """Sets the fields of an empty protobuf message from a Docker JSON object, using the field mappings in `table`."""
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
    """Returns a `JsonField` that maps a JSON key to a protobuf string field. An empty string is omitted from JSON."""
    return _scalar(key, name, Document.text, always=False)


def flag(key: str, name: str, *, always: bool = False) -> JsonField:
    """Returns a `JsonField` that maps a JSON key to a protobuf Boolean. False is omitted unless `always` is true."""
    return _scalar(key, name, Document.flag, always=always)


def integer(key: str, name: str, low: int = 0, high: int = 2**63 - 1, *, always: bool = False) -> JsonField:
    """Returns a `JsonField` that maps a JSON key to a protobuf integer field in which 0 means unset.

    A value that is read must be from `low` to `high`. 0 is omitted from the JSON unless `always` is true.
    """
    return _scalar(key, name, lambda body, _: body.integer(key, low, high), always=always)


def ratio(key: str, name: str) -> JsonField:
    """Returns a `JsonField` that maps a JSON key to a protobuf float from 0 to 1.

    Zero is written as ``0`` instead of ``0.0``, as Go does.
    """
    return JsonField(
        key,
        lambda message: getattr(message, name) or 0,
        lambda body, message: setattr(message, name, body.number(key, 0, 1)),
    )


def defaulted(key: str, name: str, default: int, high: int = 2**63 - 1) -> JsonField:
    """Returns a `JsonField` for an optional protobuf integer whose key Docker always includes in its JSON.

    `default` is written if the protobuf field is unset, and stored if the JSON key is absent.
    """
    return JsonField(
        key,
        lambda message: getattr(message, name) if message.HasField(name) else default,
        lambda body, message: setattr(message, name, body.integer(key, 0, high) if key in body else default),
    )


def duration(key: str, name: str, *, optional: bool = False, always: bool = False, remainder: str = "") -> JsonField:
    """Returns a `JsonField` that maps a Docker duration in nanoseconds to a protobuf field in milliseconds.

    Args:
        key: the JSON key.
        name: the protobuf field with the milliseconds.
        optional: whether the field distinguishes 0 from unset, so that an explicit 0 is kept in both directions.
        always: whether to write the key even if the duration is 0.
        remainder: the protobuf field that keeps the nanoseconds beyond the whole milliseconds. Without such a field, a
            non-zero duration is stored as at least 1 ms.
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
    """Returns a `JsonField` that maps Docker's words, such as ``on-failure``, to the values of a protobuf enum.

    The words are derived from the enum's names, and its value 0 must be ``UNSPECIFIED``. The word `default` is used for
    that value and for an absent key.
    """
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
    """Returns a `JsonField` that maps a JSON array of strings to a repeated protobuf field.

    An empty list is omitted.
    """

    def read(body: Document, message: Any) -> None:
        if values := body.texts(key):
            getattr(message, name).extend(values)

    return JsonField(key, lambda message: list(getattr(message, name)) or None, read)


def mapping(key: str, name: str) -> JsonField:
    """Returns a `JsonField` that maps a JSON object of strings, such as labels, to a protobuf map field."""
    return JsonField(
        key,
        lambda message: dict(sorted(getattr(message, name).items())) or None,
        lambda body, message: getattr(message, name).update(body.mapping(key)),
    )


def child(key: str, name: str, *table: JsonField, always: bool = False) -> JsonField:
    """Returns a `JsonField` that maps a nested JSON object to a nested protobuf message, whose fields `table` maps.

    If `always` is true, an absent object or message is treated as an empty one instead of being skipped.
    """

    def write(message: Any) -> Json | None:
        return write_fields(table, getattr(message, name)) if always or message.HasField(name) else None

    def read(body: Document, message: Any) -> None:
        if always or key in body:
            read_fields(table, body.child(key), getattr(message, name))

    return JsonField(key, write, read)


def children(key: str, name: str, *table: JsonField) -> JsonField:
    """Returns a `JsonField` that maps a JSON array of objects to repeated protobuf messages, using `table` for each."""

    def read(body: Document, message: Any) -> None:
        for item in body.children(key):
            read_fields(table, item, getattr(message, name).add())

    return JsonField(key, lambda message: [write_fields(table, item) for item in getattr(message, name)] or None, read)


def group(key: str, *table: JsonField, when: Callable[[Any], object] = lambda _message: True) -> JsonField:
    """Returns a `JsonField` for fields that Docker nests in an object, but orch keeps directly in the parent message.

    `table` maps the fields. The object is written only if `when` returns true for the message.
    """
    return JsonField(
        key,
        lambda message: write_fields(table, message) if when(message) else None,
        lambda body, message: read_fields(table, body.child(key), message),
    )


def refused(key: str, reason: str) -> JsonField:
    """Returns a `JsonField` for a Docker object that orch does not support.

    Reading raises `InvalidDocumentError` with `reason` if the object has any non-empty value. The key is never written.
    """

    def read(body: Document, _message: Any) -> None:
        if any(body.child(key).raw.values()):
            raise body.error(key, reason)

    return JsonField(key, lambda _message: None, read)
