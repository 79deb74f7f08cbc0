"""The types in which `orch_compose.attributes` describes each Compose attribute."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple


class Support(enum.Enum):
    """The level of support for an attribute."""

    SUPPORTED = "supported"
    ACCEPTED = "accepted, no effect"
    WARNED = "ignored with a warning"
    REFUSED = "refused"


class Shape(enum.Flag):
    """The YAML types that a value may have."""

    SCALAR = enum.auto()  # a single value
    LIST = enum.auto()  # a list of scalars
    PAIRS = enum.auto()  # a mapping from names to scalars
    TABLE = enum.auto()  # a mapping with the fixed keys in ``children``
    NAMED = enum.auto()  # a mapping from names to tables or null
    ENTRIES = enum.auto()  # a list of tables
    MULTI = enum.auto()  # with PAIRS: a name may have a list of values
    ANY = enum.auto()  # not validated


class Merge(enum.Enum):
    """The rule for merging a value with the one from an earlier file."""

    DEFAULT = "replace scalars, merge mappings by key, concatenate lists without duplicates"
    REPLACE = "the later one replaces the earlier"
    BY_TARGET = "entries with the same target replace each other"
    BY_PORT = "entries with the same address, ports and protocol replace each other"
    LOGGING = "merge options, unless the files name different drivers"


class Attribute(NamedTuple):
    """A row of the table. ``note`` appears in messages and in the documentation."""

    support: Support
    shape: Shape
    note: str = ""
    children: Mapping[str, Attribute] | None = None
    merge: Merge = Merge.DEFAULT


Table = Mapping[str, Attribute]

SCALAR: Final = Shape.SCALAR
STRING_OR_LIST: Final = Shape.SCALAR | Shape.LIST
LABELS: Final = Shape.LIST | Shape.PAIRS
ANY: Final = Shape.ANY


def supported(
    shape: Shape = SCALAR, note: str = "", children: Table | None = None, merge: Merge = Merge.DEFAULT
) -> Attribute:
    """Declares a supported attribute."""
    return Attribute(Support.SUPPORTED, shape, note, children, merge)


def accept(note: str, shape: Shape = ANY) -> Attribute:
    """Declares an attribute that is accepted but has no effect."""
    return Attribute(Support.ACCEPTED, shape, note)


def warn(note: str, shape: Shape = ANY) -> Attribute:
    """Declares an attribute that is ignored with a warning."""
    return Attribute(Support.WARNED, shape, note)


def reject(note: str) -> Attribute:
    """Declares an attribute that is rejected by design."""
    return Attribute(Support.REFUSED, ANY, note)


EXTENSION: Final = accept("extension fields are ignored")


def find(table: Table, key: str) -> Attribute | None:
    """Returns the row for ``key``. Unlisted ``x-`` keys share one row."""
    if key not in table and key.startswith("x-"):
        return table.get("x-", EXTENSION)
    return table.get(key)
