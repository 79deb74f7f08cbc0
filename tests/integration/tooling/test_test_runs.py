"""A run of the tests reports what happened: hangs stay alone, and the summary hides no failure."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.summary import main as summarise
from support.paths import ROOT

HANGING = """
import contextlib, pathlib, time, pytest

pytestmark = pytest.mark.xdist_group("shared")
leftovers = []

@pytest.fixture(scope="session")
def shared():
    yield
    pathlib.Path(__file__).with_name("torn-down").touch()

@pytest.mark.timeout(2, func_only=True)
def test_hangs(shared):
    leftovers.append(1)
    with contextlib.suppress({caught}):
        time.sleep(100)
    time.sleep(100)

def test_next():
    assert not leftovers

def test_last():
    pass
"""


def run_groups(directory: Path, tests: str, script: str) -> tuple[int, list[str]]:
    """Runs groups on a file of tests, which is $1. Returns the status, and the lines after the summary's table."""
    plugins = "-p support.hangs -p support.tiers -p xdist.plugin -p pytest_timeout"
    (directory / "pytest.ini").write_text(f"[pytest]\naddopts = {plugins}\n")
    (directory / "test_it.py").write_text(tests)
    env = {
        "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
        "PYTHONPATH": str(ROOT / "tests"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "ORCH_TEST_REPORTS": str(directory),
        "TMPDIR": str(directory),
    }
    command = [
        "bash",
        "-euc",
        f"source tests/scripts/groups.sh; {script}; summarise",
        "bash",
        str(directory / "test_it.py"),
    ]
    result = subprocess.run(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=False)
    print(result.stdout)
    summary = result.stdout.rpartition("Summary, after")[2].splitlines()[1:]
    return result.returncode, [line for line in summary if line.startswith(("OK", "FAILED"))]


@pytest.mark.slow
@pytest.mark.parametrize("distribution", ["loadgroup", "worksteal"])
def test_a_hang_fails_only_its_own_test(tmp_path: Path, distribution: str) -> None:
    """Its shared fixtures are torn down, and the other tests run in a new process."""
    result = run_groups(tmp_path, HANGING.format(caught=""), f"test_group one $1 -n 1 --dist {distribution}")
    assert result == (1, ["FAILED test_it.py::test_hangs", "FAILED: 2 passed, 1 failed, 0 skipped"])
    assert (tmp_path / "torn-down").exists()


@pytest.mark.slow
def test_a_hang_that_survives_its_interruption_ends_too(tmp_path: Path) -> None:
    """An event loop can swallow the exception with which pytest-timeout interrupts a test."""
    result = run_groups(tmp_path, HANGING.format(caught="BaseException"), "test_group one $1 -n 1 -o timeout_grace=1")
    assert result == (1, ["FAILED test_it.py::test_hangs", "FAILED: 2 passed, 1 failed, 0 skipped"])


def test_the_last_line_counts_every_group(tmp_path: Path) -> None:
    """That includes a command without tests, a group in the background, and a guarantee that was skipped."""
    tests = """import pytest
def test_good(): pass
@pytest.mark.guarantee("it works")
@pytest.mark.needs("no-such-browser")
def test_skipped(): pass
"""
    script = """
        group lint false
        on_spare_cores test_group one $1 --require-guarantees
        test_group two $1
        finish_background"""
    assert run_groups(tmp_path, tests, script) == (
        1,
        ["FAILED lint (exit status 1)", "FAILED test_it.py::test_skipped", "FAILED: 2 passed, 2 failed, 1 skipped"],
    )


def test_the_summary_says_why_a_test_has_failed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The end of the log is then enough to start on a failure in CI."""
    run_groups(tmp_path, "def test_bad(): raise OSError('the disk is full')", "test_group one $1")
    end = capsys.readouterr().out.rpartition("Slowest tests")[2]
    assert "Why test_it.py::test_bad failed:\n  OSError: the disk is full\n" in end


def test_a_group_that_ran_nothing_is_not_called_ok(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A script says so with the status 77, and pytest with 5."""
    (tmp_path / "groups").write_text("audit\t77\t0\nunit\t5\t0\nlint\t5\t0\n")
    (tmp_path / "unit.xml").write_text("<testsuites/>")
    summarise(tmp_path, 0)
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if line.startswith(" ")]
    assert [row[1] for row in rows] == ["skipped", "skipped", "FAILED"]
