"""The check that every test file is collected."""

import subprocess
import sys
from pathlib import Path

import check_collected


def test_files_that_pytest_misses_are_reported(tmp_path: Path) -> None:
    """A test file fails the check if its directory is skipped or unlisted, or if it contains no test."""
    test = "def test_it(): pass\n"
    missed = {"other/test_unlisted.py": test, "unit/build/test_excluded.py": test, "unit/test_empty.py": ""}
    accepted = {
        "unit/test_found.py": test,
        "unit/test_skipped.py": "import pytest; pytest.skip('not here', allow_module_level=True)",
        "env/pyvenv.cfg": "",
        "env/lib/test_dependency.py": test,
    }
    for name, text in (missed | accepted).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    command = [sys.executable, check_collected.__file__, "unit"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert [line.split()[0] for line in result.stderr.splitlines()] == list(missed)
