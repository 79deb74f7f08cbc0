"""Reads typed fields from JSON objects, with errors that name the field."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from orch_network.errors import InvalidRequest

T = TypeVar("T")

_ID = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}\Z")
_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?\Z")


class Fields:
    """A reader for one JSON object. Call ``done`` last to reject unknown keys."""

    def __init__(self, value: object, where: str) -> None:
        if not isinstance(value, Mapping):
            raise InvalidRequest(f"{where}: must be an object, got {type(value).__name__}")
        self._value: Mapping[str, Any] = value
        self._where = where
        self._seen: set[str] = set()

    def _get(self, key: str, default: object = ...) -> Any:
        self._seen.add(key)
        if key in self._value:
            return self._value[key]
        if default is ...:
            raise InvalidRequest(f"{self._where}: {key} is missing")
        return default

    def text(self, key: str, default: object = ...) -> str:
        """Reads a string of at most 4096 characters."""
        value = self._get(key, default)
        if not isinstance(value, str) or len(value) > 4096:
            raise InvalidRequest(f"{self._where}: {key} must be a string of at most 4096 characters")
        return value

    def identifier(self, key: str) -> str:
        """Reads an ID of up to 100 letters, digits and ``_ . -``.

        IDs become file names, so they must not start with a dot or a dash.
        """
        value = self.text(key)
        if not _ID.match(value):
            raise InvalidRequest(
                f"{self._where}: {key} {value[:120]!r} is not a valid ID; use 1 to 100 letters, digits, _ . -"
            )
        return value

    def optional_identifier(self, key: str) -> str:
        """Reads an ID that may be missing or empty."""
        return self.identifier(key) if self.text(key, "") else ""

    def name(self, key: str) -> str:
        """Reads a DNS name."""
        return check_name(self.text(key), f"{self._where}: {key}")

    def names(self, key: str, limit: int) -> tuple[str, ...]:
        """Reads an optional list of DNS names."""
        return tuple(
            check_name(value, f"{self._where}: {key}[{index}]")
            for index, value in enumerate(self._list(key, limit, ()))
        )

    def integer(self, key: str, low: int, high: int, default: object = ...) -> int:
        """Reads an integer in an inclusive range."""
        value = self._get(key, default)
        if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
            raise InvalidRequest(f"{self._where}: {key} must be an integer from {low} to {high}, got {value!r}"[:300])
        return value

    def boolean(self, key: str, default: object = ...) -> bool:
        """Reads a boolean."""
        value = self._get(key, default)
        if not isinstance(value, bool):
            raise InvalidRequest(f"{self._where}: {key} must be true or false")
        return value

    def objects(self, key: str, limit: int, read: Callable[[object, str], T], default: object = ...) -> tuple[T, ...]:
        """Reads a list, parsing each element with ``read(element, where)``."""
        values = self._list(key, limit, default)
        return tuple(read(value, f"{self._where}: {key}[{index}]") for index, value in enumerate(values))

    def optional_objects(self, key: str, limit: int, read: Callable[[object, str], T]) -> tuple[T, ...] | None:
        """Reads a list like ``objects``, or returns None if it is missing."""
        return self.objects(key, limit, read) if key in self._value else None

    def value(self, key: str, read: Callable[[object, str], T], default: object = ...) -> T:
        """Reads a nested value with ``read(value, where)``."""
        return read(self._get(key, default), f"{self._where}: {key}")

    def _list(self, key: str, limit: int, default: object = ...) -> list[Any]:
        value = self._get(key, default)
        if not isinstance(value, (list, tuple)):
            raise InvalidRequest(f"{self._where}: {key} must be a list")
        if len(value) > limit:
            raise InvalidRequest(f"{self._where}: {key} has {len(value)} elements; at most {limit} are allowed")
        return list(value)

    def done(self) -> None:
        """Raises InvalidRequest if the object has a key that was not read."""
        unknown = sorted(set(self._value) - self._seen)
        if unknown:
            raise InvalidRequest(f"{self._where}: unknown key {str(unknown[0])[:80]!r}")


def read_identifier(value: object, where: str) -> str:
    """Reads an ID that is an element of a list."""
    return Fields({"id": value}, where).identifier("id")


def is_name(value: str) -> bool:
    """Returns whether a string is a DNS name: at most 253 characters, in labels of at most 63.

    Underscores are allowed because stack names contain them.
    """
    return bool(_NAME.match(value)) and all(0 < len(part) < 64 for part in value.split("."))


def check_name(value: object, where: str) -> str:
    """Returns the value if it is a valid DNS name, and raises InvalidRequest otherwise."""
    if not isinstance(value, str) or not is_name(value):
        raise InvalidRequest(
            f"{where}: {str(value)[:80]!r} is not a valid DNS name (labels of 1 to 63 letters, digits, - _)"
        )
    return value
