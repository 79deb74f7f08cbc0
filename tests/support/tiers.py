"""A pytest plugin that sorts tests into tiers by what they need and cost, and selects the tiers of a run.

Plain ``pytest`` runs the fast tier in parallel. With paths, it runs every test there that is not marked ``long``.
``--tier`` overrides both. See "Tiers" in docs/internals/development.md.

PYTEST_DONT_REWRITE, because tools/guarantees_page.py imports this module before pytest starts.
"""

import os
import shutil
from collections.abc import Generator, Iterable
from enum import StrEnum

import pytest


class Tier(StrEnum):
    """The cheapest command that runs a test."""

    FAST = "fast"  # pytest
    DEFAULT = "default"  # tests/run.sh
    SLOW = "slow"  # .ci/run
    LONG = "long"  # tests/long.sh


#: On a busy machine, these tests need more than the default time limit.
_LEAST_TIMEOUT_S = {Tier.SLOW: 400, Tier.LONG: 900}


def tier_of(item: pytest.Item) -> Tier:
    """Returns a test's tier.

    A marker on the test takes precedence over one on its file. If the test has both `slow` and `long`, it is slow, so
    that CI can run a sample of a long test's parameters.
    """
    for node in item.iter_parents():
        markers = {marker.name for marker in node.own_markers}
        if "slow" in markers:
            return Tier.SLOW
        if "long" in markers:
            return Tier.LONG
    if item.nodeid.startswith("tests/unit/") and not item.get_closest_marker("needs"):
        return Tier.FAST
    return Tier.DEFAULT


def sampled_in_ci(cases: Iterable[object], *chosen: object) -> list[object]:
    """Returns the cases of a parametrised `long` test, with the chosen cases marked `slow` so that CI runs them."""
    marked = list(cases)
    for case in chosen:
        arguments = case if isinstance(case, tuple) else (case,)
        marked[marked.index(case)] = pytest.param(*arguments, marks=pytest.mark.slow)
    return marked


def _has_paths(config: pytest.Config) -> bool:
    """Returns whether the user has chosen where to look for tests, with arguments or by changing the directory."""
    return config.args_source is not pytest.Config.ArgsSource.TESTPATHS


def _selected_tiers(config: pytest.Config) -> list[Tier]:
    if "all" in config.option.tier:
        return list(Tier)
    if config.option.tier:
        return [Tier(name) for name in config.option.tier]
    if _has_paths(config):
        return [Tier.FAST, Tier.DEFAULT, Tier.SLOW]
    return [Tier.FAST]


def pytest_addoption(parser: pytest.Parser) -> None:
    names = [*map(str, Tier), "all"]
    parser.addoption("--tier", action="append", default=[], choices=names, help="run only this tier; repeatable")
    parser.addoption(
        "--require-guarantees",
        action="store_true",
        help="fail instead of skipping a test that checks a guarantee or is marked slow",
    )


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, object, object]:
    """Makes plain ``pytest`` use all cores and keep a report. As `addopts`, these would also apply to a single test."""
    option = config.option
    if not (_has_paths(config) or option.collectonly or hasattr(config, "workerinput")):
        # Worker processes would hide the output that -s asks for, and cannot stop at a breakpoint.
        if option.numprocesses is None and option.capture != "no":
            option.numprocesses, option.dist = "auto", "worksteal"
        report = config.rootpath / "build/test-reports/pytest.xml"
        nearest_existing = next(path for path in (report, *report.parents) if path.exists())
        if option.xmlpath is None and os.access(nearest_existing, os.W_OK):
            option.xmlpath = str(report)
    return (yield)


def pytest_report_header(config: pytest.Config) -> str:
    return f"tiers: {', '.join(_selected_tiers(config))} (pass paths or --tier to run other tests)"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselects the tests of other tiers, and gives slow and long tests a longer time limit."""
    selected = _selected_tiers(config)
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in selected])
    items[:] = [item for item in items if tier_of(item) in selected]
    for item in items:
        least_s = max(_LEAST_TIMEOUT_S.get(tier_of(item), 0), config.getoption("timeout") or 0)
        limit = item.get_closest_marker("timeout")
        if least_s and (limit is None or limit.args[0] < least_s):
            item.add_marker(pytest.mark.timeout(least_s), append=False)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Skips a test if something that its `needs` markers name is missing."""
    for marker in list(item.iter_markers("needs")):
        for requirement in marker.args:
            is_met = os.geteuid() == 0 if requirement == "root" else shutil.which(requirement) is not None
            if not is_met:
                item.add_marker(pytest.mark.skip(reason=f"needs {requirement}"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keeps a guarantee from dropping out of CI unnoticed, for example because a program is missing."""
    report = yield
    if report.skipped and item.config.option.require_guarantees and _is_required(item):
        report.outcome, report.longrepr = "failed", f"CI must run this test, but it was skipped: {report.longrepr}"
    return report


def _is_required(item: pytest.Item) -> bool:
    """Returns whether CI must not skip a test. That includes slow tests, because no other script runs them."""
    return tier_of(item) is Tier.SLOW or item.get_closest_marker("guarantee") is not None
