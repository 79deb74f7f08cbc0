"""The kinds of limit that a field can have. Each says why a value is outside it, without quoting text."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

_DURATIONS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms"))
_SIZES: Final = ((1 << 50, " PiB"), (1 << 40, " TiB"), (1 << 30, " GiB"), (1 << 20, " MiB"), (1 << 10, " KiB"))


def _in_largest_unit(value: float, units: tuple[tuple[int, str], ...], smallest: str) -> str:
    for size, unit in units:
        if value and value % size == 0:
            return f"{value // size}{unit}"
    return f"{value}{smallest}"


def as_duration(value_ms: float) -> str:
    """Formats a duration as in a stack file, without rounding."""
    return _in_largest_unit(value_ms, _DURATIONS, "s")


def as_size(value_bytes: float) -> str:
    """Returns a size without rounding."""
    return _in_largest_unit(value_bytes, _SIZES, " bytes")


def as_cpus(nano_cpus: float) -> str:
    """Returns a number of CPUs."""
    return f"{nano_cpus / 1e9:.9f}".rstrip("0").rstrip(".")


class Number(NamedTuple):
    """A number from `least` to `most`, both included."""

    least: float
    most: float
    #: Formats a value for the user.
    show: Callable[[float], str] = str
    #: Values outside the range that have a meaning of their own, such as 0 for the default.
    special: tuple[int, ...] = ()

    def refusal_reason(self, value: float) -> str:
        """Returns why a value is refused, or an empty string. NaN is in no range."""
        if self.least <= value <= self.most or value in self.special:
            return ""
        limit = f"at most {self.show(self.most)}" if value > self.most else f"at least {self.show(self.least)}"
        return f"is {self.show(value)}, but must be {limit}"


class Text(NamedTuple):
    """A string of up to `most` characters. NUL is refused, because the kernel would end the string there."""

    most: int

    def refusal_reason(self, value: str) -> str:
        """Returns why a value is refused, or an empty string."""
        if len(value) > self.most:
            limit = self.most if self.most % (1 << 20) else as_size(self.most)
            return f"has {len(value)} characters, but the limit is {limit}"
        return "contains a NUL character" if "\0" in value else ""


class Name(NamedTuple):
    """A name that has a syntax. The pattern must match to the end, and limit the length."""

    pattern: re.Pattern[str]

    def refusal_reason(self, value: str) -> str:
        """Returns why a value is refused, or an empty string."""
        return "" if self.pattern.match(value) else "is not a valid name"


class Data(NamedTuple):
    """Up to `most` bytes or characters of any kind."""

    most: int

    def refusal_reason(self, value: str | bytes) -> str:
        """Returns why a value is refused, or an empty string."""
        if len(value) <= self.most:
            return ""
        return f"has {len(value)} {'bytes' if isinstance(value, bytes) else 'characters'}, but the limit is {self.most}"


class Choice(NamedTuple):
    """The values of an enum. A field does not declare these, because the enum's definition does."""

    values: frozenset[int]

    def refusal_reason(self, value: int) -> str:
        """Returns why a value is refused, or an empty string."""
        return "" if value in self.values else f"has the unknown value {value}"


Scalar = Number | Text | Name | Data | Choice


class Many(NamedTuple):
    """A list or map of up to `most` entries."""

    most: int
    #: The limit of each value. Messages and enums need none.
    each: Scalar | None = None
    #: The limit of each key of a map.
    key: Scalar | None = None
    #: Returns the name of an entry, if each must have one of its own.
    name_of: Callable[[Any], str] | None = None

    def refusal_reason(self, entries: Collection[Any]) -> str:
        """Returns why a list or map is refused as a whole, or an empty string."""
        if len(entries) > self.most:
            return f"has {len(entries)} entries, but the limit is {self.most}"
        if self.name_of and len(set(map(self.name_of, entries)) - {""}) < len(entries):
            return "has empty or repeated names"
        return ""


FieldLimit = Scalar | Many
