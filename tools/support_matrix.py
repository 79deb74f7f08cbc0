"""Generates the support matrix in ``docs/reference/compose.md`` from the table in ``attributes``.

``python tools/support_matrix.py docs/reference/compose.md`` replaces the text between the two marker lines.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Final

from orch_compose.attributes.service import SERVICE
from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Support, Table
from orch_model.x_orch_settings import SETTINGS

BEGIN: Final = "<!-- generated from the loader's table: begin -->"
END: Final = "<!-- generated from the loader's table: end -->"

_MARKS: Final = {
    Support.SUPPORTED: "yes",
    Support.ACCEPTED: "accepted, no effect",
    Support.WARNED: "warning, no effect",
    Support.REFUSED: "**no**: error",
}


def render() -> str:
    """Returns the matrix as Markdown, including the marker lines."""
    lines = [BEGIN, ""]
    counts: dict[Support, int] = {}
    sections = (
        ("Top level", "", {key: value for key, value in TOP.items() if key != "services"}),
        ("Services", "services.*.", SERVICE),
    )
    for title, prefix, table in sections:
        lines += [f"### {title}", "", "| Attribute | Support | Notes |", "|---|---|---|"]
        for path, attribute in _rows(table, prefix):
            counts[attribute.support] = counts.get(attribute.support, 0) + 1
            note = attribute.note.replace("|", "\\|").replace("<", "&lt;")
            lines.append(f"| `{path}` | {_MARKS[attribute.support]} | {note} |".replace("|  |", "| |"))
        lines.append("")
    summary = "; ".join(f"{counts[support]} {support.value}" for support in Support if support in counts)
    lines += [f"Total: {summary}.", "", *_settings(), "", END]
    return "\n".join(lines)


def _settings() -> Iterator[str]:
    yield from ("### Labels and flags for x-orch", "", "| Key | Service label | Flag |", "|---|---|---|")
    for name, setting in sorted(SETTINGS.items()):
        value = setting.syntax.metavar.replace("|", "` or `")
        flags = ", ".join(f"`{flag}`" for flag in setting.flags)
        yield f"| `{name}` | `{setting.label}`: `{value}` | {flags} |"


def _rows(table: Table, prefix: str) -> Iterator[tuple[str, Attribute]]:
    for key in sorted(table, key=lambda name: (name.startswith("x-"), name)):
        attribute = table[key]
        path = f"{prefix}{key}{'*' if key == 'x-' else ''}"
        yield path, attribute
        if attribute.children is not None:
            yield from _rows(attribute.children, f"{path}.")


def replace(page: str) -> str:
    """Returns the page with its matrix regenerated.

    Raises:
        ValueError: The marker lines are missing.
    """
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"the page needs the lines {BEGIN} and {END}")
    return f"{before}{render()}{after}"


def main() -> None:
    """Rewrites the page that is named on the command line."""
    with open(sys.argv[1], encoding="utf-8") as stream:
        fresh = replace(stream.read())
    with open(sys.argv[1], "w", encoding="utf-8") as stream:
        stream.write(fresh)


if __name__ == "__main__":
    main()
