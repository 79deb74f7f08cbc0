"""The types and constructors that `orch_compose.attributes` uses to describe each Compose attribute."""

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple


class Support(enum.Enum):
    """How orch treats a Compose attribute: it is supported, silently ignored, ignored with a warning, or refused."""

    SUPPORTED = "supported"
    ACCEPTED = "accepted, no effect"
    WARNED = "ignored with a warning"
    REFUSED = "refused"


class Shape(enum.Flag):
    """The YAML types that an attribute's value may have. Flags are combined to allow several types."""

    SCALAR = enum.auto()  # a single value
    LIST = enum.auto()  # a list of scalars
    PAIRS = enum.auto()  # a mapping from names to scalars
    TABLE = enum.auto()  # a mapping with the fixed keys in ``children``
    NAMED = enum.auto()  # a mapping from names to tables or null
    ENTRIES = enum.auto()  # a list of tables
    MULTI = enum.auto()  # with PAIRS: a name may have a list of values
    ANY = enum.auto()  # not validated


class Merge(enum.Enum):
    """The rule for merging an attribute's value in a later stack file with its value in an earlier file."""

    DEFAULT = "replace scalars, merge mappings by key, concatenate lists without duplicates"
    REPLACE = "the later one replaces the earlier"
    BY_TARGET = "entries with the same target replace each other"
    BY_PORT = "entries with the same address, ports and protocol replace each other"
    LOGGING = "merge options, unless the files name different drivers"


class Attribute(NamedTuple):
    """The description of one Compose attribute: its level of support, allowed YAML types and merge rule.

    ``note`` appears in messages and in the documentation. ``children`` describes the attribute's nested keys.
    """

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
    """Returns the table entry for a Compose attribute that orch supports."""
    return Attribute(Support.SUPPORTED, shape, note, children, merge)


def accept(note: str, shape: Shape = ANY) -> Attribute:
    """Returns the table entry for a Compose attribute that orch accepts and silently ignores."""
    return Attribute(Support.ACCEPTED, shape, note)


def warn(note: str, shape: Shape = ANY) -> Attribute:
    """Returns the table entry for a Compose attribute that orch ignores with a warning. `note` gives the reason."""
    return Attribute(Support.WARNED, shape, note)


def reject(note: str) -> Attribute:
    """Returns the table entry for a Compose attribute that orch deliberately refuses. `note` is the error's hint."""
    return Attribute(Support.REFUSED, ANY, note)


EXTENSION: Final = accept("extension fields are ignored")


def find(table: Table, key: str) -> Attribute | None:
    """Looks up a key in a table of attributes, and returns None if the key is unknown.

    Any ``x-`` key that the table does not list is accepted as an extension field.
    """
    if key not in table and key.startswith("x-"):
        return table.get("x-", EXTENSION)
    return table.get(key)
