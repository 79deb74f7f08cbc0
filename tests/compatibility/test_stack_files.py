"""The stack files of every orch release keep loading, including those of releases whose state is no longer read."""

from pathlib import Path

import pytest

import orch
from compatibility.fixtures import DIRECTORY, VARIABLES

FILES = sorted(DIRECTORY.glob("*/*.yml"))


def test_the_first_release_is_included() -> None:
    """Removing a release's other fixtures must not take its stack file along."""
    assert DIRECTORY / "0.1.0/stack.yml" in FILES


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_released_stack_file_loads(path: Path) -> None:
    """None of its keys is refused or ignored."""
    stack = orch.load_stack(path, name="shop", environment=VARIABLES)
    assert stack.spec.services
    assert not stack.warnings
