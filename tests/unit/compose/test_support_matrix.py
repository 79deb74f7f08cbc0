"""The attribute table and the documentation generated from it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tools.support_matrix import replace

from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Shape, Support, Table
from support.paths import ROOT

PAGE = ROOT / "docs/reference/compose.md"


def rows(table: Table, prefix: str = "") -> Iterator[tuple[str, Attribute]]:
    for key, attribute in table.items():
        yield prefix + key, attribute
        if attribute.children is not None:
            yield from rows(attribute.children, f"{prefix}{key}.")


def test_page_is_up_to_date() -> None:
    """The page matches the table. Update it with: python tools/support_matrix.py docs/reference/compose.md."""
    page = PAGE.read_text()
    assert replace(page) == page


@pytest.mark.parametrize(("path", "attribute"), list(rows(TOP)))
def test_every_row_is_complete(path: str, attribute: Attribute) -> None:
    """Ignored and rejected attributes give a reason, and nested tables list their keys."""
    if attribute.support in (Support.ACCEPTED, Support.WARNED, Support.REFUSED):
        assert attribute.note, path
    if attribute.shape & (Shape.TABLE | Shape.NAMED | Shape.ENTRIES) and attribute.support is Support.SUPPORTED:
        assert attribute.children, path
