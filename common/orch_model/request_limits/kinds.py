"""The kinds of request limit that a field can have, such as a numeric range or a maximum length.

Each kind can say why a value is refused, and never quotes a refused text.
"""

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
    """Formats milliseconds as a duration in a stack file, in the largest unit that needs no rounding."""
    return _in_largest_unit(value_ms, _DURATIONS, "s")


def as_size(value_bytes: float) -> str:
    """Formats a number of bytes in the largest unit that needs no rounding, such as "64 MiB"."""
    return _in_largest_unit(value_bytes, _SIZES, " bytes")


def as_cpus(nano_cpus: float) -> str:
    """Formats nano-CPUs as a decimal number of CPUs, such as "0.5"."""
    return f"{nano_cpus / 1e9:.9f}".rstrip("0").rstrip(".")


class Number(NamedTuple):
    """The limit of a numeric field: a value from `least` to `most`, inclusive."""

    least: float
    most: float
    #: Formats a value for the user.
    show: Callable[[float], str] = str
    #: Values outside the range that have a meaning of their own, such as 0 for the default.
    special: tuple[int, ...] = ()

    def refusal_reason(self, value: float) -> str:
        """Returns why a number is outside the range, or an empty string if it is allowed. NaN is always refused."""
        if self.least <= value <= self.most or value in self.special:
            return ""
        limit = f"at most {self.show(self.most)}" if value > self.most else f"at least {self.show(self.least)}"
        return f"is {self.show(value)}, but must be {limit}"


class Text(NamedTuple):
    """The limit of a string field: at most `most` characters.

    NUL characters are refused too, because the kernel would end the string there.
    """

    most: int

    def refusal_reason(self, value: str) -> str:
        """Returns why a string is refused (it is too long or contains NUL), or an empty string if it is allowed."""
        if len(value) > self.most:
            limit = self.most if self.most % (1 << 20) else as_size(self.most)
            return f"has {len(value)} characters, but the limit is {limit}"
        return "contains a NUL character" if "\0" in value else ""


class Name(NamedTuple):
    """The limit of a name field: the value must match a pattern.

    The pattern must be anchored at the end, and must limit the length.
    """

    pattern: re.Pattern[str]

    def refusal_reason(self, value: str) -> str:
        """Returns an error phrase if a name does not match the pattern, or an empty string if it does."""
        return "" if self.pattern.match(value) else "is not a valid name"


class Data(NamedTuple):
    """The limit of a field with arbitrary content: at most `most` bytes or characters."""

    most: int

    def refusal_reason(self, value: str | bytes) -> str:
        """Returns an error phrase if a value is too long, or an empty string if it is allowed."""
        if len(value) <= self.most:
            return ""
        return f"has {len(value)} {'bytes' if isinstance(value, bytes) else 'characters'}, but the limit is {self.most}"


class Choice(NamedTuple):
    """The limit of an enum field: the value must be one that the enum defines.

    Fields do not declare this limit, because it is derived from the enum's definition.
    """

    values: frozenset[int]

    def refusal_reason(self, value: int) -> str:
        """Returns an error phrase if the enum does not define a value, or an empty string if it does."""
        return "" if value in self.values else f"has the unknown value {value}"


type Scalar = Number | Text | Name | Data | Choice


class Many(NamedTuple):
    """The limit of a list or map field: at most `most` entries, with optional limits on keys and values."""

    most: int
    #: The limit of each value. Messages and enums need none.
    each: Scalar | None = None
    #: The limit of each key of a map.
    key: Scalar | None = None
    #: Returns the name of an entry. If it is set, every entry must have a unique, non-empty name.
    name_of: Callable[[Any], str] | None = None

    def refusal_reason(self, entries: Collection[Any]) -> str:
        """Returns why a list or map has too many entries or invalid names, or an empty string if it is allowed.

        The individual keys and values are not checked here.
        """
        if len(entries) > self.most:
            return f"has {len(entries)} entries, but the limit is {self.most}"
        if self.name_of and len(set(map(self.name_of, entries)) - {""}) < len(entries):
            return "has empty or repeated names"
        return ""


type FieldLimit = Scalar | Many
