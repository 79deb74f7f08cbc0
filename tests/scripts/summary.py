"""Prints one summary of the groups that a script has run, and exits with 1 if any has failed.

Usage: ``python tests/scripts/summary.py DIRECTORY SECONDS``. ``tests/scripts/groups.sh`` writes the directory.
"""

import re
import sys
import xml.etree.ElementTree as ET
from dataclasses import dataclass, field
from pathlib import Path

#: pytest's status if it selected no test, for example because ``-k`` matches only another group.
_NO_TESTS = 5
#: The status of a script that lacks a program or a service, as in Automake.
_SKIPPED = 77
#: How much of each failure's message is repeated, and for how many failures.
_MESSAGE_LINES, _MESSAGE_COLUMNS, _MESSAGES = 6, 400, 10


@dataclass
class Outcome:
    """The results of some tests."""

    passed: int = 0
    skipped: int = 0
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.passed} passed, {len(self.failures)} failed, {self.skipped} skipped"


def read_report(path: Path) -> Outcome:
    """Reads a JUnit report of pytest. An error in a fixture counts as a failure of its test."""
    tags: dict[str, set[str]] = {}
    for case in ET.parse(path).iter("testcase"):
        tags.setdefault(_name(case), set()).update(child.tag for child in case)
    outcome = Outcome()
    for name, found in tags.items():
        if found & {"failure", "error"}:
            outcome.failures.append(name)
        elif "skipped" in found:
            outcome.skipped += 1
        else:
            outcome.passed += 1
    return outcome


def slowest_tests(cases: list[ET.Element]) -> list[tuple[float, str]]:
    """Returns the seconds and the names of the ten slowest tests, including their fixtures."""
    return sorted(((float(case.get("time", 0)), _name(case)) for case in cases), reverse=True)[:10]


def print_reasons(cases: list[ET.Element]) -> None:
    """Repeats why the first tests have failed, because CI services shorten a long log and keep its end."""
    failures = [(case, child) for case in cases for child in case if child.tag in ("failure", "error")]
    for case, failure in failures[:_MESSAGES]:
        print(f"\nWhy {_name(case)} failed:")
        for line in failure.get("message", "").splitlines()[:_MESSAGE_LINES]:
            print(f"  {line[:_MESSAGE_COLUMNS]}")


def _name(case: ET.Element) -> str:
    """Returns a test's name in the form that pytest accepts as an argument."""
    module = case.get("classname")
    # When a worker crashes, xdist appends the group to the name of its test.
    name = re.sub(r"@[^\]]*$", "", case.get("name", ""))
    if not module:  # The report is about a file that could not be collected.
        return name
    return f"{module.replace('.', '/')}.py::{name}"


def _duration(seconds: int) -> str:
    return f"{seconds // 60} min {seconds % 60:02} s"


def main(directory: Path, total_s: int) -> int:
    cases = [case for report in directory.glob("*.xml") for case in ET.parse(report).iter("testcase")]
    print(f"\nSlowest tests (the full reports are in {directory}):")
    for test_s, test in slowest_tests(cases):
        print(f"  {test_s:6.1f} s  {test}")
    print_reasons(cases)
    total = Outcome()
    print(f"\nSummary, after {_duration(total_s)}:")
    for line in (directory / "groups").read_text().splitlines():
        name, status, seconds = line.split("\t")
        report = directory / f"{name}.xml"
        outcome, counts, skip_status = Outcome(), "", _SKIPPED
        if report.exists():
            outcome = read_report(report)
            counts, skip_status = str(outcome), _NO_TESTS
        if int(status) not in (0, skip_status) and not outcome.failures:
            outcome.failures.append(f"{name} (exit status {status})")
        result = "FAILED" if outcome.failures else "ok"
        if int(status) == skip_status:
            result = "skipped"
        print(f"  {name:<24} {result:<7} {_duration(int(seconds)):>12}  {counts}".rstrip())
        total.passed += outcome.passed
        total.skipped += outcome.skipped
        total.failures += outcome.failures
    if not (total.passed or total.skipped or total.failures):
        total.failures.append("no test was selected")
    for failure in total.failures:
        print(f"FAILED {failure}")
    print(f"{'FAILED' if total.failures else 'OK'}: {total}")
    return 1 if total.failures else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
