"""Settings and fixtures shared by all tests."""

import gc
import os
import shutil
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from pytest_timeout import is_debugging

from support import process_state
from support.cluster.playground_driver import DATASTORE
from support.cluster.shared_playgrounds import clean, playground, trio  # noqa: F401 -- fixtures

# Tests run administration tools, which are not on an ordinary user's PATH.
os.environ["PATH"] = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])

# For an ordinary user, orchd derives the default of --run-dir from this variable, which `su` and containers do not set.
if os.geteuid() != 0:
    os.environ.setdefault("XDG_RUNTIME_DIR", f"/run/user/{os.geteuid()}")

# The tests deploy hundreds of times, so new tasks are monitored briefly. Benchmarks do not load this file.
os.environ["ORCH_MONITOR"] = "500ms"

# A cluster that a test creates never orders certificates from the default CA.
os.environ["ORCH_ACME_DIRECTORY"] = "off"

# Fixed examples make runs reproducible; the long tests use random ones. There is no deadline, because timing depends on
# the machine's load.
settings.register_profile(
    "repeatable", max_examples=40, derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("thorough", settings.get_profile("repeatable"), max_examples=200)  # tests/long.sh
settings.load_profile("repeatable")

_DESCRIPTORS = pytest.StashKey[list[int]]()


def pytest_sessionstart(session: pytest.Session) -> None:
    """Notes the descriptors that were inherited or belong to pytest."""
    session.stash[_DESCRIPTORS] = process_state.open_descriptors()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pauses the garbage collector, which would traverse the modules and the collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(autouse=True)
def _unchanged_process(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fails a test that leaves its own process changed."""
    descriptors = request.session.stash[_DESCRIPTORS]
    before = process_state.snapshot(descriptors)
    yield
    if is_debugging():  # A debugger installs its own signal handlers.
        return
    after = process_state.snapshot(descriptors)
    changed = [name for name in before | after if before.get(name) != after.get(name)]
    assert not changed, f"the test changed its own process ({', '.join(changed)}): use monkeypatch or in_child"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Groups the tests for ``--dist loadgroup``, so that a parallel run starts each shared playground only once.

    All files that use the same shared playground run in one process. Every other file is a group of its own.
    The shared playgrounds' groups take the longest, so they start first.
    """
    groups: dict[Path, str] = {}
    for fixture in ("trio", "playground"):
        for item in items:
            is_overridden = hasattr(item.module, fixture)
            if fixture in item.fixturenames and not is_overridden:
                groups.setdefault(item.path, fixture)
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.get(item.path, str(item.path))))
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path not in groups)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips the tests of the embedded datastore if the playgrounds use etcd."""
    if DATASTORE == "etcd" and item.get_closest_marker("embedded"):
        pytest.skip("the test is about the embedded datastore")


@pytest.fixture(scope="session")
def busybox() -> str:
    """A statically linked busybox: all that a container needs."""
    path = shutil.which("busybox")
    if path is None:
        pytest.skip("busybox is missing (Debian: busybox-static)")
    return path
