"""The attribute table and the documentation generated from it."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from tools.support_matrix import PAGES, REFERENCE, SERVICE_EXAMPLES, VOLUME_EXAMPLES, regenerated

from orch_compose.attributes.from_settings import VOLUME_X_ORCH, X_ORCH
from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Shape, Support, Table
from support.compose.loading import load


def rows(table: Table, prefix: str = "") -> Iterator[tuple[str, Attribute]]:
    for key, attribute in table.items():
        yield prefix + key, attribute
        if attribute.children is not None:
            yield from rows(attribute.children, f"{prefix}{key}.")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_page_is_up_to_date(page: Path) -> None:
    """The page matches the tables. Update it with: python tools/support_matrix.py."""
    assert regenerated(page) == page.read_text()


def test_every_x_orch_key_has_an_example() -> None:
    """Only services and volumes have ``x-orch``, and tools/support_matrix.py has an example for each of their keys."""
    assert {path for path, _ in rows(TOP) if path.endswith("x-orch")} == {"services.x-orch", "volumes.x-orch"}
    assert (SERVICE_EXAMPLES.keys(), VOLUME_EXAMPLES.keys()) == (X_ORCH.keys(), VOLUME_X_ORCH.keys())


@pytest.mark.parametrize("key", [*X_ORCH, *VOLUME_X_ORCH])
def test_the_example_of_an_x_orch_key_loads(key: str) -> None:
    """The example on the page uses its key, and loads without a warning."""
    page = (REFERENCE / "x-orch.md").read_text()
    (example,) = re.findall(rf"### {key}\n.*?```yaml\n(.*?)```", page, re.DOTALL)
    assert f"{key}:" in example.partition("x-orch:")[2]
    if key in VOLUME_X_ORCH:
        example += "services: {db: {image: db, volumes: ['data:/data']}}\n"
    assert not load(example).warnings


@pytest.mark.parametrize(("path", "attribute"), list(rows(TOP)))
def test_every_row_is_complete(path: str, attribute: Attribute) -> None:
    """Ignored and rejected attributes give a reason, and nested tables list their keys."""
    if attribute.support in (Support.ACCEPTED, Support.WARNED, Support.REFUSED):
        assert attribute.note, path
    if attribute.shape & (Shape.TABLE | Shape.NAMED | Shape.ENTRIES) and attribute.support is Support.SUPPORTED:
        assert attribute.children, path
