"""The stack files of every orch release keep loading, once their old keys have the new names."""

import shutil
from pathlib import Path

import pytest

import orch
from compatibility.fixtures import DIRECTORY, OLD_KEY, VARIABLES, with_new_names
from orch_model.old_keys import NEW_NAMES

FILES = sorted(DIRECTORY.glob("*/*.yml"))
WITH_OLD_KEYS = [DIRECTORY / "0.2.0/office.yml"]


def test_the_first_release_is_included() -> None:
    """Removing a release's other fixtures must not take its stack file along."""
    assert DIRECTORY / "0.1.0/stack.yml" in FILES


@pytest.mark.parametrize(
    "path", sorted({*FILES} - {*WITH_OLD_KEYS}), ids=lambda path: f"{path.parent.name}/{path.name}"
)
def test_a_released_stack_file_loads(path: Path) -> None:
    """None of its keys is refused or ignored."""
    stack = orch.load_stack(path, name="shop", environment=VARIABLES)
    assert stack.spec.services
    assert not stack.warnings


@pytest.mark.parametrize("path", WITH_OLD_KEYS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_file_with_old_keys_loads_once_they_are_renamed(path: Path, tmp_path: Path) -> None:
    """Until then it is refused, with the new name of each key."""
    text = path.read_text()
    with pytest.raises(orch.StackFileError) as raised:
        orch.load_stack(path, name="shop", environment=VARIABLES)
    advised = {problem.what.rpartition("write ")[2] for problem in raised.value.problems}
    assert advised == {NEW_NAMES[old] for old in OLD_KEY.findall(text)}

    renamed = shutil.copytree(path.parent, tmp_path / "copy") / path.name
    renamed.write_text(with_new_names(text))
    test_a_released_stack_file_loads(renamed)
