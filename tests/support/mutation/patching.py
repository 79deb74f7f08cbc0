"""Injects a bug into a copy of the datastores, and runs tests against the copy."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import orch_raft
from support.mutation.variants import Variant
from support.paths import TESTS

RULES = sorted(str(path) for path in (TESTS / "unit/raft/core").glob("test_rules_*.py"))
SIMULATION = [str(TESTS / "simulation/raft")]
TRANSACTIONS = [str(TESTS / "integration/etcd/test_transactions.py")]
_PACKAGES = ("orch_raft", "orch_etcd", "orch_consensus")
_SOURCE = Path(orch_raft.__path__[0]).parent


class PatchError(Exception):
    """A variant no longer matches the source."""


def patched_source(variant: Variant) -> dict[str, str]:
    """Returns the patched files, keyed by their path in `manager/`.

    Raises:
        PatchError: A fragment does not occur exactly once in its file.
    """
    files: dict[str, str] = {}
    for edit in variant.edits:
        text = files.get(edit.file) or (_SOURCE / edit.file).read_text()
        if text.count(edit.old) != 1:
            raise PatchError(f"{variant.name}: {edit.old!r} occurs {text.count(edit.old)} times in {edit.file}")
        files[edit.file] = text.replace(edit.old, edit.new)
    return files


def first_failure(variant: Variant, directory: Path, tests: list[str], *, timeout_s: float) -> str | None:
    """Runs tests against a variant and returns the first failing test, or None if all pass.

    Raises:
        PatchError: The variant does not apply, or the tests could not be run.
    """
    for package in _PACKAGES:
        shutil.copytree(_SOURCE / package, directory / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, text in patched_source(variant).items():
        (directory / name).write_text(text)
    try:
        done = subprocess.run(
            [
                *(sys.executable, "-m", "pytest", "-x", "-q", "--no-header", "-p", "no:cacheprovider"),
                *("--tier", "fast", "--tier", "default", "--timeout", "60", *tests),
            ],
            cwd=TESTS.parent,
            env={**os.environ, "PYTHONPATH": str(directory), "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return "timeout"
    if done.returncode == 0:
        return None
    found = re.search(r"^(?:FAILED|ERROR) (.+?)(?: - |$)", done.stdout, re.MULTILINE)
    if done.returncode != 1 or found is None:
        raise PatchError(f"{variant.name}: the tests did not run:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return found[1].rsplit("::", 1)[-1]
