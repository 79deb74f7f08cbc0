"""Only one orchd uses a state directory, even while its predecessor is still exiting."""

import fcntl
import os
import threading
from pathlib import Path

import pytest

from orch_agent.daemon import directories


def test_waits_for_the_lock_of_an_exiting_process(tmp_path: Path) -> None:
    """A killed process holds its lock until it has exited, and the next daemon waits for that."""
    path = tmp_path / "lock"
    assigned = os.open(path, os.O_RDWR | os.O_CREAT)
    fcntl.flock(assigned, fcntl.LOCK_EX)
    ending = threading.Timer(0.1, os.close, (assigned,))
    ending.start()
    assert directories.acquire_lock(path)
    ending.join()


def test_held_lock_is_not_acquired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second orchd on the same directory gives up."""
    monkeypatch.setattr(directories, "LOCK_WAIT_S", 0.05)
    path = tmp_path / "lock"
    assigned = os.open(path, os.O_RDWR | os.O_CREAT)
    fcntl.flock(assigned, fcntl.LOCK_EX)
    assert not directories.acquire_lock(path)
    os.close(assigned)
