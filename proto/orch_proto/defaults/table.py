"""The table of defaults and limits, in which the other modules of this package register their settings."""

from typing import Final, Literal, NamedTuple

type Unit = Literal["", "ms", "s", "bytes", "count", "ratio", "prefix length", "port", "ticks", "nano CPUs", "%"]
Kind = Literal["default", "limit"]

MIB: Final = 1024 * 1024
KIB: Final = 1024


class Setting(NamedTuple):
    """One row of the table: a default or a limit, with its documented name and rationale."""

    group: str
    name: str
    value: int | float | str
    unit: Unit
    kind: Kind
    reason: str


#: All settings, in the order of their definition.
TABLE: Final[list[Setting]] = []


class SettingGroup:
    """A titled section of the table of defaults and limits, through which settings are registered."""

    def __init__(self, title: str) -> None:
        self._title = title

    def add[Value: (int, float, str)](self, name: str, value: Value, unit: Unit, kind: Kind, reason: str) -> Value:
        """Adds a default or limit to `TABLE` and returns its value, so that it can be assigned to a constant.

        `name` and `reason` are the texts that the generated documentation shows.
        """
        TABLE.append(Setting(self._title, name, value, unit, kind, reason))
        return value

    def add_text(self, name: str, value: str, reason: str) -> str:
        """Adds a default whose value is a string to `TABLE`, and returns the value."""
        return self.add(name, value, "", "default", reason)
