"""Helpers that read and write JSON as Docker does: keys ignore case, null means absent, and times are RFC 3339."""

import time
from typing import Any

from orch_proto.types_pb2 import Meta

type Json = dict[str, Any]


class InvalidDocumentError(Exception):
    """Raised when a Docker API request has a malformed or unsupported field. The message names the field."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"invalid {path or 'request'}: {reason}")
        #: The path of the invalid field, such as ``TaskTemplate.ContainerSpec.Mounts[0]``, or "" for the whole request.
        self.path = path


class Document:
    """A JSON object from a Docker API request, with typed accessors that follow the rules of Go's JSON decoder.

    Keys ignore case, an absent or null field has Go's zero value, and unknown fields are ignored. The constructor and
    all accessors raise `InvalidDocumentError` for a value of the wrong type.
    """

    def __init__(self, value: object, path: str = "") -> None:
        self._path = path
        if not isinstance(value, dict | None):
            raise InvalidDocumentError(path, "expected an object")
        #: The original dict, with its null values and the case of its keys unchanged.
        self.raw: Json = value or {}
        self._fields = {key.lower(): item for key, item in self.raw.items() if item is not None}

    def __contains__(self, key: str) -> bool:
        return key.lower() in self._fields

    def error(self, key: str, reason: str) -> InvalidDocumentError:
        """Returns, without raising it, an `InvalidDocumentError` that gives the full path of the field `key`."""
        return InvalidDocumentError(self._path_of(key), reason)

    def text(self, key: str) -> str:
        """Returns the string field `key`, or "" if it is absent."""
        return self._string(key, self._fields.get(key.lower(), ""))

    def flag(self, key: str) -> bool:
        """Returns the Boolean field `key`, or False if it is absent."""
        return self._typed(key, bool, "true or false")

    def integer(self, key: str, low: int = 0, high: int = 2**63 - 1) -> int:
        """Returns the integer field `key`, which must be from `low` to `high`, or 0 if it is absent."""
        value = self._typed(key, int, "an integer")
        if key in self and not low <= value <= high:
            raise self.error(key, f"expected an integer from {low} to {high}")
        return value

    def number(self, key: str, low: float, high: float) -> float:
        """Returns the numeric field `key` as a float, which must be from `low` to `high`.

        An absent field counts as 0.
        """
        value = self._fields.get(key.lower(), 0)
        if type(value) not in {int, float} or not low <= value <= high:
            raise self.error(key, f"expected a number from {low} to {high}")
        return float(value)

    def texts(self, key: str) -> list[str]:
        """Returns the array of strings in the field `key`, or an empty list if it is absent."""
        return [self._string(key, item) for item in self._typed(key, list, "an array")]

    def mapping(self, key: str) -> dict[str, str]:
        """Returns the field `key` as a dict of strings, such as labels. Keys keep their case, and null becomes ""."""
        items = self.child(key).raw.items()
        return {self._string(key, name): self._string(key, "" if item is None else item) for name, item in items}

    def child(self, key: str) -> Document:
        """Returns the nested object in the field `key` as a `Document`, which is empty if the field is absent."""
        return Document(self._fields.get(key.lower()), self._path_of(key))

    def children(self, key: str) -> list[Document]:
        """Returns the array of objects in the field `key` as a list of `Document`, which is empty if it is absent."""
        items = enumerate(self._typed(key, list, "an array"))
        return [Document(item, f"{self._path_of(key)}[{index}]") for index, item in items]

    def _path_of(self, key: str) -> str:
        return f"{self._path}.{key}" if self._path else key

    def _typed[T](self, key: str, cls: type[T], expected: str) -> T:
        value: T = self._fields.get(key.lower(), cls())
        if type(value) is not cls:
            raise self.error(key, f"expected {expected}")
        return value

    def _string(self, key: str, value: object) -> str:
        if not isinstance(value, str):
            raise self.error(key, "expected a string")
        # JSON strings can contain lone surrogates, which protobuf rejects, so they are replaced.
        return value.encode(errors="replace").decode()


def timestamp(unix_ns: int) -> str:
    """Formats a Unix time in nanoseconds as RFC 3339 in UTC, with nine decimals.

    0 becomes Go's zero time, ``0001-01-01T00:00:00Z``.
    """
    if not unix_ns:
        return "0001-01-01T00:00:00Z"
    seconds, fraction = divmod(unix_ns, 10**9)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{fraction:09d}Z"


def timestamp_ms(unix_ms: int) -> str:
    """Formats a Unix time in milliseconds as RFC 3339 in UTC, with nine decimals. 0 becomes Go's zero time."""
    return timestamp(unix_ms * 10**6)


def object_header(object_id: str, meta: Meta) -> Json:
    """Returns the JSON fields that all Swarm objects have: ``ID``, ``Version``, ``CreatedAt`` and ``UpdatedAt``."""
    return {
        "ID": object_id,
        "Version": {"Index": meta.version_index},
        "CreatedAt": timestamp_ms(meta.created_at_unix_ms),
        "UpdatedAt": timestamp_ms(meta.updated_at_unix_ms),
    }


def omit_empty(fields: Json) -> Json:
    """Returns a copy of a JSON object without the fields that are empty, zero or false, like Go's ``omitempty``."""
    return {key: value for key, value in fields.items() if value}
