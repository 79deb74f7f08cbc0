"""Each way of calling pytest selects the tiers that the documentation says."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import TESTS

pytestmark = pytest.mark.slow

FILES = {
    "pytest.ini": f"[pytest]\ntestpaths = tests/unit\npythonpath = '{TESTS}'\naddopts = -p support.tiers\n",
    "tests/unit/test_unit.py": """
from pytest import mark
def test_fast(): pass
@mark.needs("sh")
def test_program(): pass
""",
    "tests/e2e/test_e2e.py": """
from pytest import mark, param
pytestmark = mark.slow
def test_slow(): pass
@mark.long
@mark.parametrize("seed", [param(1, marks=mark.slow), 2])
def test_seed(seed): pass
""",
}


@pytest.mark.parametrize(
    ("directory", "arguments", "expected"),
    [
        (".", [], {"fast"}),
        (".", ["tests", "--tier=default"], {"program"}),
        (".", ["tests", "--tier=long"], {"seed[2]"}),
        ("tests", [], {"fast", "program", "slow", "seed[1]"}),
    ],
)
def test_the_selected_tests(tmp_path: Path, directory: str, arguments: list[str], expected: set[str]) -> None:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    output = subprocess.check_output(command, cwd=tmp_path / directory, text=True)
    assert set(re.findall(r"::test_(\S+)", output)) == expected
