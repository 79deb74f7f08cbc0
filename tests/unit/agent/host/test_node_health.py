"""When a node counts as unable to start tasks."""

import os

import pytest

from orch_agent.host.node_problems import ProcessHealth, storage_problem


@pytest.mark.parametrize(
    ("checks", "problem"),
    [
        ("xx.x.x.", ""),
        ("xxx.x..x", "supervisor keeps crashing"),
        ("xxx.x..x.......", "supervisor keeps crashing"),
        ("xxx.x..x........", ""),
        ("xxx........xxx", ""),
        ("xxx----x----x", "supervisor keeps crashing"),
        ("----.----", ""),
        ("-----", "supervisor does not respond"),
        ("-----.", ""),
    ],
)
def test_process_health(checks: str, problem: str) -> None:
    """Repeated crashes (x) and long silence (-) are problems until the process answers (.) steadily."""
    health = ProcessHealth("supervisor")
    found = [health.observe(2.0 * n, answered=check != "-", crashed=check == "x") for n, check in enumerate(checks)]
    assert found[-1] == problem


def _problem(
    *, total: int = 10**6, free: int = 500, inodes: int = 500, flags: int = 0, recovering: bool = False
) -> str:
    usage = os.statvfs_result((4096, 4096, total, free, free, total, inodes, inodes, flags, 255))
    return storage_problem(usage, 100 * 4096, recovering=recovering)


def test_storage_problems() -> None:
    """A file system must be writable and have blocks and inodes left. Recovery needs a margin."""
    assert _problem(free=99) == "is full"
    assert _problem(inodes=3) == "is out of inodes"
    assert _problem(flags=os.ST_RDONLY) == "is read-only"
    assert _problem(free=150) == ""
    assert _problem(free=150, recovering=True) == "is full"


def test_small_and_unlimited_file_systems_are_not_full() -> None:
    """A file system that is smaller than the reserve, or reports no size, is usable."""
    assert _problem(total=80, free=40, inodes=40) == ""
    assert _problem(total=0, free=0, inodes=0) == ""
