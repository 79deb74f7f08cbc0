"""The generated page of defaults matches the table."""

import pytest
from tools.defaults_page import format_value, page

from orch_proto.defaults import TABLE, Setting, Unit


def test_every_entry_is_on_the_page_once() -> None:
    """Every setting is on the page, and names are unique within a group."""
    assert len({(entry.group, entry.name) for entry in TABLE}) == len(TABLE)
    text = page()
    for entry in TABLE:
        assert f"| {entry.name} | {format_value(entry)} | {entry.kind} | {entry.reason} |" in text


@pytest.mark.parametrize(
    ("value", "unit", "formatted"),
    [
        (5000, "ms", "5 s"),
        (1500, "ms", "1,500 ms"),
        (0, "ms", "0 ms"),
        (2_592_000_000, "ms", "30 days"),
        (1 << 50, "bytes", "1 PiB"),
        (10 * 1024 * 1024, "bytes", "10 MiB"),
        (4096, "bytes", "4 KiB"),
        (1450, "bytes", "1,450 bytes"),
        (1_000_000, "nano CPUs", "0.001 CPU"),
        (24, "prefix length", "/24"),
        (9323, "port", "9323"),
        (5, "s", "5 s"),
        (10_000, "count", "10,000"),
        ("json-file", "", "`json-file`"),
    ],
)
def test_values_are_formatted_in_readable_units(value: int | str, unit: Unit, formatted: str) -> None:
    """Durations, sizes and CPU amounts are formatted in readable units."""
    assert format_value(Setting("g", "n", value, unit, "default", "r")) == formatted


def test_every_setting_has_a_rationale() -> None:
    """Every setting has a rationale."""
    assert all(entry.reason for entry in TABLE)
