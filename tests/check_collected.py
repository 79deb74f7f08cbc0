"""Fails if pytest collects no test from a ``test_*.py`` below the current directory.

Usage: ``python tests/check_collected.py DIRECTORY...``, with the directories that ``tests/run.sh`` passes to pytest.
"""

from __future__ import annotations

import fnmatch
import os
import sys
from pathlib import Path

import pytest


class CollectedFiles:
    """A pytest plugin that records the files in which tests are found."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.paths: set[Path] = set()

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.paths.add(item.path)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        # A module that skips itself is not lost: every run reports it, with the reason.
        if report.skipped:
            self.paths.add(self.root / report.fspath)


def find_test_files(root: Path) -> set[Path]:
    """Returns every ``test_*.py`` below a directory, except those in virtual environments."""
    found: set[Path] = set()
    for directory, subdirectories, names in os.walk(root):
        if "pyvenv.cfg" in names or "conda-meta" in subdirectories:
            subdirectories.clear()
        else:
            found.update(Path(directory, name) for name in fnmatch.filter(names, "test_*.py"))
    return found


def main(directories: list[str]) -> int:
    root = Path.cwd()
    collected = CollectedFiles(root)
    status = pytest.main(["--collect-only", "-qq", f"--rootdir={root}", *directories], plugins=[collected])
    missed = sorted(find_test_files(root) - collected.paths)
    for path in missed:
        print(
            f"{path.relative_to(root)} is not collected: it must contain a test and be in a directory "
            "that tests/run.sh lists and that norecursedirs in pyproject.toml does not exclude",
            file=sys.stderr,
        )
    return 1 if missed else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
