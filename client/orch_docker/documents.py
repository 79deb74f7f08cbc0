"""Reads and writes JSON the way Docker does: keys ignore case, null means absent, and times are RFC 3339."""

from __future__ import annotations

import time
from typing import Any, TypeVar

from orch_proto.types_pb2 import Meta

Json = dict[str, Any]
T = TypeVar("T")


class InvalidDocumentError(Exception):
    """A request has a field that is malformed or unsupported. The message names the field."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"invalid {path or 'request'}: {reason}")
        #: The field, such as ``TaskTemplate.ContainerSpec.Mounts[0]``. Empty for the whole request.
        self.path = path


class Document:
    """A JSON object with typed accessors. Absent fields have Go's zero values; unknown fields are ignored.

    The constructor and all accessors raise `InvalidDocumentError` for a value of the wrong type.
    """

    def __init__(self, value: object, path: str = "") -> None:
        self._path = path
        if not isinstance(value, dict | None):
            raise InvalidDocumentError(path, "expected an object")
        #: The object as it was sent.
        self.raw: Json = value or {}
        self._fields = {key.lower(): item for key, item in self.raw.items() if item is not None}

    def __contains__(self, key: str) -> bool:
        return key.lower() in self._fields

    def error(self, key: str, reason: str) -> InvalidDocumentError:
        """Returns the error for a field."""
        return InvalidDocumentError(self._path_of(key), reason)

    def text(self, key: str) -> str:
        """Returns a string."""
        return self._string(key, self._fields.get(key.lower(), ""))

    def flag(self, key: str) -> bool:
        """Returns a Boolean."""
        return self._typed(key, bool, "true or false")

    def integer(self, key: str, low: int = 0, high: int = 2**63 - 1) -> int:
        """Returns an integer from `low` to `high`, or 0 if it is absent."""
        value = self._typed(key, int, "an integer")
        if key in self and not low <= value <= high:
            raise self.error(key, f"expected an integer from {low} to {high}")
        return value

    def number(self, key: str, low: float, high: float) -> float:
        """Returns a number from `low` to `high`."""
        value = self._fields.get(key.lower(), 0)
        if type(value) not in {int, float} or not low <= value <= high:
            raise self.error(key, f"expected a number from {low} to {high}")
        return float(value)

    def texts(self, key: str) -> list[str]:
        """Returns an array of strings."""
        return [self._string(key, item) for item in self._typed(key, list, "an array")]

    def mapping(self, key: str) -> dict[str, str]:
        """Returns an object of strings, such as labels. Its keys keep their case."""
        items = self.child(key).raw.items()
        return {self._string(key, name): self._string(key, "" if item is None else item) for name, item in items}

    def child(self, key: str) -> Document:
        """Returns a nested object."""
        return Document(self._fields.get(key.lower()), self._path_of(key))

    def children(self, key: str) -> list[Document]:
        """Returns an array of objects."""
        items = enumerate(self._typed(key, list, "an array"))
        return [Document(item, f"{self._path_of(key)}[{index}]") for index, item in items]

    def _path_of(self, key: str) -> str:
        return f"{self._path}.{key}" if self._path else key

    def _typed(self, key: str, cls: type[T], expected: str) -> T:
        value: T = self._fields.get(key.lower(), cls())
        if type(value) is not cls:
            raise self.error(key, f"expected {expected}")
        return value

    def _string(self, key: str, value: object) -> str:
        if not isinstance(value, str):
            raise self.error(key, "expected a string")
        # JSON can hold lone surrogates, which protobuf rejects.
        return value.encode(errors="replace").decode()


def timestamp(unix_ns: int) -> str:
    """Formats a time as RFC 3339 in UTC with nine decimals. 0 is Go's zero time."""
    if not unix_ns:
        return "0001-01-01T00:00:00Z"
    seconds, fraction = divmod(unix_ns, 10**9)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{fraction:09d}Z"


def timestamp_ms(unix_ms: int) -> str:
    """Formats a time in milliseconds like `timestamp`."""
    return timestamp(unix_ms * 10**6)


def object_header(object_id: str, meta: Meta) -> Json:
    """Returns the fields that every Swarm object starts with."""
    return {
        "ID": object_id,
        "Version": {"Index": meta.version_index},
        "CreatedAt": timestamp_ms(meta.created_at_unix_ms),
        "UpdatedAt": timestamp_ms(meta.updated_at_unix_ms),
    }


def omit_empty(fields: Json) -> Json:
    """Drops the fields with zero values, like Go's ``omitempty``."""
    return {key: value for key, value in fields.items() if value}
