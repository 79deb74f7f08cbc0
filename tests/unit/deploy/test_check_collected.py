"""The check that every test file is collected, and that CI checks every promise."""

import subprocess
import sys
from pathlib import Path

import check_collected
from tiers import Tier


def test_files_that_pytest_misses_are_reported(tmp_path: Path) -> None:
    """A test file fails the check if its directory is skipped or unlisted, or if it contains no test."""
    test = "def test_it(): pass\n"
    missed = {"other/test_unlisted.py": test, "unit/build/test_excluded.py": test, "unit/test_empty.py": ""}
    accepted = {
        "unit/test_found.py": test,
        "unit/test_skipped.py": "import pytest; pytest.skip('not here', allow_module_level=True)",
        "README.md": "",
        "docs/internals/promises.md": "",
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


def test_a_promise_that_leaves_ci_is_reported() -> None:
    """It leaves if its test loses the marker or its name, or if it has no row or only a simulation."""
    readme = "- **Kept.** Yes.\n- **New.** Yes.\n\n## Limits\n- **Not a promise.**"
    page = """
| Promise | Tests |
| --- | --- |
| Kept. | `cluster/a.py::test_a[1]` |
| Demoted. | `cluster/a.py` |
| Renamed. | `cluster/a.py::test` |
| Simulated. | `simulation/b.py` |
"""
    tiers = {
        "cluster/a.py::test_a[1]": Tier.PROMISE,
        "cluster/a.py::test_a[2]": Tier.LONG,
        "simulation/b.py::test_b": Tier.DEFAULT,
    }
    assert list(check_collected.unguarded_promises(readme, page, tiers)) == [
        '"New." is in the README, but has no row',
        "cluster/a.py::test_a[2] does not run in CI: mark it `promise`",
        "cluster/a.py::test does not exist",
        '"Simulated." names no test on a real cluster',
    ]
