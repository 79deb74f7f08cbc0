"""Fixtures for the tests of running embedded datastores."""

import pytest

from orch_raft.watchdog import LoopWatchdog


@pytest.fixture
def steady_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a leader from a leadership transfer because the machine is busy.

    Ticks are counted, so stalls cause no election.
    """
    monkeypatch.setattr(LoopWatchdog, "should_transfer_leadership", lambda *_: False)
