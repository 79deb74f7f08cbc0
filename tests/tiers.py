"""A pytest plugin that puts each test in one tier, and selects a tier with ``--tier``.

See docs/internals/development.md.

PYTEST_DONT_REWRITE, because check_collected.py imports it before pytest starts.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable
from enum import StrEnum

import pytest

PROMISES = "docs/internals/promises.md"


class Tier(StrEnum):
    """Says which script runs a test."""

    DEFAULT = "default"  # tests/run.sh
    PROMISE = "promise"  # .ci/run
    LONG = "long"  # tests/long.sh


#: On a busy machine, these tests need more than the default time limit.
_LEAST_TIMEOUT_S = {Tier.PROMISE: 400, Tier.LONG: 900}


def tier_of(item: pytest.Item) -> Tier:
    """Returns a test's tier. `promise` takes precedence, so that it can pick tests from a file that is `long`."""
    if item.get_closest_marker("promise"):
        return Tier.PROMISE
    return Tier.LONG if item.get_closest_marker("long") else Tier.DEFAULT


def named_tests(text: str) -> list[str]:
    """Returns the files, tests and cases that a part of the page of promises names."""
    return re.findall(r"`(.+?)`", text)


def is_named(test_id: str, name: str) -> bool:
    """Returns whether a name on the page of promises stands for a test."""
    test_id = test_id.removeprefix("tests/")
    return test_id == name or test_id.startswith((f"{name}::", f"{name}["))


def _guards_a_promise(item: pytest.Item) -> bool:
    names = named_tests((item.config.rootpath / PROMISES).read_text())
    return tier_of(item) is Tier.PROMISE or any(is_named(item.nodeid, name) for name in names)


def promised(cases: Iterable[object], *chosen: object) -> list[object]:
    """Returns the cases of a parametrised test, with the chosen ones marked `promise`."""
    marked = list(cases)
    for case in chosen:
        arguments = case if isinstance(case, tuple) else (case,)
        marked[marked.index(case)] = pytest.param(*arguments, marks=pytest.mark.promise)
    return marked


def pytest_addoption(parser: pytest.Parser) -> None:
    names = [tier.value for tier in Tier]
    parser.addoption("--tier", action="append", choices=names, help="run only the tests of this tier; repeatable")
    parser.addoption("--require-promises", action="store_true", help="fail if the test of a promise is skipped")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = config.getoption("tier") or list(Tier)
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in wanted])
    items[:] = [item for item in items if tier_of(item) in wanted]
    for item in items:
        least_s = max(_LEAST_TIMEOUT_S.get(tier_of(item), 0), config.getoption("timeout") or 0)
        limit = item.get_closest_marker("timeout")
        if least_s and (limit is None or limit.args[0] < least_s):
            item.add_marker(pytest.mark.timeout(least_s), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keeps a promise from dropping out of CI unnoticed, for example because a program is missing."""
    report = yield
    if report.skipped and item.config.getoption("require_promises") and _guards_a_promise(item):
        report.outcome, report.longrepr = "failed", f"this test guards a promise, but was skipped: {report.longrepr}"
    return report
