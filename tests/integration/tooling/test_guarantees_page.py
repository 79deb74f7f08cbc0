"""No test file escapes pytest, and no guarantee leaves CI unnoticed."""

import subprocess
import sys
from pathlib import Path

from support.paths import ROOT

PRINT_PROBLEMS = """
import pathlib, sys, pytest
from tools.guarantees_page import Collector
root = pathlib.Path(sys.argv[1])
collector = Collector(root)
pytest.main(["--collect-only", "--disable-plugin-autoload", f"--rootdir={root}", f"{root}/tests"], plugins=[collector])
print(*collector.problems(dict.fromkeys(sys.argv[2:])), sep="\\n", file=sys.stderr)
"""
MARKED = """
from pytest import mark, param

@mark.long
@mark.guarantee("kept")
@mark.parametrize("seed", [param(1, marks=mark.slow), 2])
def test_sampled(seed): pass

@mark.long
@mark.guarantee("kept")
def test_demoted(): pass

@mark.parametrize("page", [param("a", marks=[mark.long, mark.guarantee("kept")]), "b"])
def test_page(page): pass

@mark.guarantee("unlisted")
def test_misspelt(): pass
"""


def subjects_of_problems(root: Path, files: dict[str, str], *guarantees: str) -> list[str]:
    """Returns the first word of each problem that is found in a project with these files."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    command = [sys.executable, "-c", PRINT_PROBLEMS, root, *guarantees]
    result = subprocess.run(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, check=True)
    return [line.split()[0] for line in result.stderr.splitlines()]


def test_files_that_pytest_misses_are_reported(tmp_path: Path) -> None:
    """A test file fails the check if its directory is skipped or unlisted, or if it contains no test."""
    test = "def test_it(): pass\n"
    missed = {"other/test_unlisted.py": test, "tests/build/test_excluded.py": test, "tests/test_empty.py": ""}
    accepted = {
        "tests/test_found.py": test,
        "tests/test_skipped.py": "import pytest; pytest.skip('not here', allow_module_level=True)",
        "env/pyvenv.cfg": "",
        "env/lib/test_dependency.py": test,
    }
    assert subjects_of_problems(tmp_path, missed | accepted) == list(missed)


def test_a_guarantee_that_leaves_ci_is_reported(tmp_path: Path) -> None:
    """A guarantee leaves CI if its test becomes long or misspells its name, or if no real cluster checks it."""
    simulation = "import pytest\npytestmark = pytest.mark.guarantee('simulated')\ndef test_it(): pass\n"
    files = {"tests/e2e/test_a.py": MARKED, "tests/simulation/test_b.py": simulation}
    assert subjects_of_problems(tmp_path, files, "kept", "simulated", "untested") == [
        "e2e/test_a.py::test_demoted",
        "e2e/test_a.py::test_page[a]",
        "e2e/test_a.py::test_misspelt",
        '"simulated"',
        '"untested"',
    ]
