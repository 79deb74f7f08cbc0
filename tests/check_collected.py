"""Fails if pytest collects no test from a ``test_*.py`` below the current directory, or a promise has left CI.

Usage: ``python tests/check_collected.py DIRECTORY...``, with the directories that ``tests/run.sh`` passes to pytest.
"""

from __future__ import annotations

import fnmatch
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tiers import PROMISES, Tier, is_named, named_tests, tier_of

#: The tests in these directories run real clusters.
CLUSTER_DIRECTORIES = ("cluster/", "faults/", "gateway/", "journeys/", "web/")


class CollectedFiles:
    """A pytest plugin that records the files in which tests are found, and each test's tier."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.paths: set[Path] = set()
        self.tiers: dict[str, Tier] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.paths.add(item.path)
        self.tiers[item.nodeid] = tier_of(item)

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


def unguarded_promises(readme: str, page: str, tiers: Mapping[str, Tier]) -> Iterator[str]:
    """Yields a sentence for each promise that CI does not check on a real cluster, as the page of promises says."""
    rows = dict(re.findall(r"^\| (?!Promise |---)(.+?) \|(.*)\|$", page, re.MULTILINE))
    introduction = readme.partition("\n## ")[0]
    for bullet in re.findall(r"^- \*\*(.+?)\*\*", introduction, re.MULTILINE):
        if bullet not in rows:
            yield f'"{bullet}" is in the README, but has no row'
    for promise, cell in rows.items():
        names = named_tests(cell)
        if not any(name.startswith(CLUSTER_DIRECTORIES) for name in names):
            yield f'"{promise}" names no test on a real cluster'
        for name in names:
            tests = [test for test in tiers if is_named(test, name)]
            if not tests:
                yield f"{name} does not exist"
            for test in tests:
                if tiers[test] is Tier.LONG:
                    yield f"{test} does not run in CI: mark it `promise`"


def main(directories: list[str]) -> int:
    root = Path.cwd()
    collected = CollectedFiles(root)
    status = pytest.main(["--collect-only", "-qq", f"--rootdir={root}", *directories], plugins=[collected])
    missed = sorted(find_test_files(root) - collected.paths)
    for path in missed:
        print(
            f"{path.relative_to(root)} is not collected: it must contain a test and be in a directory "
            "that tests/groups.sh lists and that norecursedirs in pyproject.toml does not exclude",
            file=sys.stderr,
        )
    readme, page = (root / "README.md").read_text(), (root / PROMISES).read_text()
    unguarded = list(unguarded_promises(readme, page, collected.tiers))
    for problem in unguarded:
        print(f"{PROMISES}: {problem}", file=sys.stderr)
    return 1 if missed or unguarded else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
