"""A pytest plugin that keeps a test that hangs from failing others.

pytest-timeout interrupts such a test at an arbitrary line, so its event loops, servers and threads stay behind. Its
process therefore tears down all fixtures and runs no further test. With xdist, a new worker takes over the rest.
"""

import faulthandler
import hashlib
import os
import threading
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

#: Set once a test has used up its time.
_IS_OVERDUE = pytest.StashKey[threading.Event]()
_HAS_ENDED = pytest.StashKey[threading.Event]()
_IS_DEBUGGING = pytest.StashKey[bool]()
_STDERR = pytest.StashKey[int]()
#: The watchdog must notice the end of the time before pytest-timeout interrupts the test.
_LEAD_S = 0.5


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("timeout_grace", "seconds that an interrupted test gets to clean up", default="120")


def pytest_configure(config: pytest.Config) -> None:
    # While a test runs, descriptor 2 is captured, and its output would be lost with the process.
    config.stash[_STDERR] = os.dup(2)
    config.add_cleanup(lambda: os.close(config.stash[_STDERR]))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_IS_OVERDUE], item.stash[_HAS_ENDED] = threading.Event(), threading.Event()
    try:
        return (yield)
    finally:
        item.stash[_HAS_ENDED].set()
        if item.stash[_IS_OVERDUE].is_set() and _is_worker(item):
            _exit(item)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    """Starts a watchdog beside pytest-timeout's own timer."""
    threading.Thread(target=_watch, args=(item, settings.timeout), name="watchdog", daemon=True).start()


def pytest_enter_pdb(config: pytest.Config) -> None:
    """Switches the watchdog off, because a test that waits in the debugger does not hang."""
    config.stash[_IS_DEBUGGING] = True


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test that has hung. With ``--dist loadgroup``, xdist would give it to one worker after the other."""
    if _is_worker(item) and _note_of_hang(item).exists():
        pytest.skip("the test has already failed by hanging")


def _watch(item: pytest.Item, timeout_s: float) -> None:
    has_ended = item.stash[_HAS_ENDED]
    if has_ended.wait(timeout_s - _LEAD_S) or _IS_DEBUGGING in item.config.stash:
        return
    item.stash[_IS_OVERDUE].set()
    # This makes pytest tear down the shared fixtures too.
    item.session.shouldfail = f"{item.nodeid} hung, and its leftovers could fail other tests"
    # The interruption is an exception, which the test may have caught. Or its clean-up hangs as well.
    if not has_ended.wait(float(item.config.getini("timeout_grace"))):
        faulthandler.dump_traceback(item.config.stash[_STDERR])
        _exit(item)


def _exit(item: pytest.Item) -> None:
    if _is_worker(item):
        _note_of_hang(item).touch()
    os._exit(1)


def _is_worker(item: pytest.Item) -> bool:
    return hasattr(item.config, "workerinput")


def _note_of_hang(item: pytest.Item) -> Path:
    """Returns a path in the temporary directory that all workers of this run share."""
    return Path(item.config.option.basetemp).with_name(f"hung-{hashlib.sha256(item.nodeid.encode()).hexdigest()}")
