"""Generates docs/reference/defaults.md from the table of defaults and limits.

Usage: ``python tools/defaults_page.py [--check]``. With ``--check``, nothing is written, and the exit status
is 1 if the page is out of date.
"""

import sys
from itertools import groupby
from pathlib import Path

from orch_proto.defaults import KIB, MIB, TABLE, Setting

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/defaults.md"

_DAY_MS = 86_400_000
HEAD = """\
# Defaults and limits

Generated from `proto/orch_proto/defaults/` by `python tools/defaults_page.py`; do not edit it manually.
A *default* applies when no stack file or option sets a value. A *limit* cannot be exceeded.
Where orch differs from Docker Swarm, the last column says why.
"""


def _format_bytes(value: float) -> str:
    for size, name in ((MIB << 30, "PiB"), (MIB << 10, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if value >= size and value % size == 0:
            return f"{value / size:,g} {name}"
    return f"{value:,} bytes"


def format_value(entry: Setting) -> str:
    """Formats a value in a readable unit, such as ``5 s`` or ``10 MiB``."""
    value = entry.value
    if isinstance(value, str):
        return f"`{value}`"
    formatted = f"{value:,g}" if isinstance(value, float) else f"{value:,}"
    match entry.unit:
        case "ms" if value > _DAY_MS and value % _DAY_MS == 0:
            formatted = f"{value // _DAY_MS:,} days"
        case "ms" if value and value % 1000 == 0:
            formatted = f"{value / 1000:,g} s"
        case "bytes":
            formatted = _format_bytes(value)
        case "nano CPUs":
            formatted = f"{value / 1e9:g} CPU"
        case "prefix length":
            formatted = f"/{value}"
        case "port":
            formatted = str(value)
        case "ms" | "s" | "ticks" | "%":
            formatted = f"{formatted} {entry.unit}"
        case _:
            pass
    return formatted


def page() -> str:
    """Returns the page as Markdown, in the order of the table."""
    lines = [HEAD]
    for group, entries in groupby(TABLE, key=lambda entry: entry.group):
        lines += [f"## {group}", "", "| Setting | Value | Kind | Rationale |", "| --- | --- | --- | --- |"]
        lines += [f"| {entry.name} | {format_value(entry)} | {entry.kind} | {entry.reason} |" for entry in entries]
        lines.append("")
    return "\n".join(lines).rstrip() + "\n"


def main() -> None:
    """Writes the page, or verifies it with --check."""
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(f"defaults_page: unknown arguments {sys.argv[1:]}: the only option is --check")
    generated = page()
    if sys.argv[1:] == ["--check"]:
        if not PAGE.exists() or PAGE.read_text(encoding="utf-8") != generated:
            sys.exit("defaults_page: docs/reference/defaults.md is out of date; run python tools/defaults_page.py")
        return
    PAGE.write_text(generated, encoding="utf-8")


if __name__ == "__main__":
    main()
