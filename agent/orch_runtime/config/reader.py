"""Typed access to JSON values, with errors that include the JSON path."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orch_runtime.errors import InvalidConfig

_MISSING = object()


class ConfigReader:
    """A reader for one JSON object. It tracks the keys that were read, so that `finish` can detect unknown ones."""

    def __init__(self, value: object, path: str) -> None:
        if not isinstance(value, Mapping):
            raise InvalidConfig(path or "config", f"must be an object, not {type(value).__name__}")
        self._value: Mapping[str, Any] = value
        self._path = path
        self._seen: set[str] = set()

    @property
    def raw(self) -> Mapping[str, Any]:
        """The underlying JSON object."""
        return self._value

    def where(self, key: str) -> str:
        """Returns the JSON path of a key."""
        return f"{self._path}.{key}" if self._path else key

    def fail(self, key: str, reason: str) -> InvalidConfig:
        """Returns an error for a key."""
        return InvalidConfig(self.where(key), reason)

    def has(self, key: str) -> bool:
        """Returns whether the key is present and not null."""
        self._seen.add(key)
        return self._value.get(key) is not None

    def _get(self, key: str, kind: type | tuple[type, ...], name: str, default: Any) -> Any:
        self._seen.add(key)
        value = self._value.get(key)
        if value is None:
            if default is _MISSING:
                raise self.fail(key, "is required")
            return default
        if not isinstance(value, kind) or (isinstance(value, bool) and kind is int):
            raise self.fail(key, f"must be {name}, not {type(value).__name__}")
        return value

    def text(self, key: str, default: Any = _MISSING) -> str:
        """Returns a string without NUL."""
        value: str = self._get(key, str, "a string", default)
        if "\0" in value:
            raise self.fail(key, "must not contain a NUL character")
        return value

    def integer(self, key: str, low: int, high: int, default: Any = _MISSING) -> int:
        """Returns an integer between `low` and `high`, inclusive."""
        value: int = self._get(key, int, "an integer", default)
        if value is not default and not low <= value <= high:
            raise self.fail(key, f"must be between {low} and {high}, not {value}")
        return value

    def boolean(self, key: str, *, default: bool = False) -> bool:
        """Returns a boolean."""
        return bool(self._get(key, bool, "true or false", default))

    def texts(self, key: str, limit: int = 4096) -> list[str]:
        """Returns a list of strings, empty when absent."""
        value: list[Any] = self._get(key, (list, tuple), "a list", [])
        if len(value) > limit:
            raise self.fail(key, f"has {len(value)} entries; the limit is {limit}")
        for position, entry in enumerate(value):
            if not isinstance(entry, str) or "\0" in entry:
                raise InvalidConfig(f"{self.where(key)}[{position}]", "must be a string without NUL")
        return list(value)

    def integers(self, key: str, low: int, high: int, limit: int = 65536) -> list[int]:
        """Returns a list of integers within bounds, empty when absent."""
        value: list[Any] = self._get(key, (list, tuple), "a list", [])
        if len(value) > limit:
            raise self.fail(key, f"has {len(value)} entries; the limit is {limit}")
        for position, entry in enumerate(value):
            if not isinstance(entry, int) or isinstance(entry, bool) or not low <= entry <= high:
                raise self.fail(f"{key}[{position}]", f"must be a number between {low} and {high}, not {entry!r}")
        return list(value)

    def text_map(self, key: str) -> dict[str, str]:
        """Returns a map of strings, empty when absent."""
        value: Mapping[str, Any] = self._get(key, Mapping, "an object", {})
        for name, entry in value.items():
            if not isinstance(entry, str):
                raise self.fail(f"{key}.{name}", "must be a string")
        return dict(value)

    def reader(self, key: str) -> ConfigReader:
        """Returns the object under key (empty when absent)."""
        return ConfigReader(self._get(key, Mapping, "an object", {}), self.where(key))

    def readers(self, key: str, limit: int = 1024) -> list[ConfigReader]:
        """Returns the list of objects under key (empty when absent)."""
        value: list[Any] = self._get(key, (list, tuple), "a list", [])
        if len(value) > limit:
            raise self.fail(key, f"has {len(value)} entries; the limit is {limit}")
        return [ConfigReader(entry, f"{self.where(key)}[{position}]") for position, entry in enumerate(value)]

    def ignore(self, *keys: str) -> None:
        """Accepts keys that do not apply to this runtime."""
        self._seen.update(keys)

    def finish(self) -> None:
        """Rejects every non-empty key that was not read."""
        for key, value in self._value.items():
            if key not in self._seen and value not in (None, [], {}, "", False):
                raise self.fail(key, "is not supported by this runtime")
