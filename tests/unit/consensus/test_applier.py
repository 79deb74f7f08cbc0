"""Applying a backlog of entries does not block the event loop."""

from types import SimpleNamespace
from typing import Any

import pytest

from orch_consensus import applier
from orch_consensus.entries import Entry, EntryKind


def test_a_time_slice_ends_after_any_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """One entry can change hundreds of objects."""
    applied: list[int] = []
    monkeypatch.setattr(applier, "time", SimpleNamespace(monotonic=lambda: float(len(applied))))
    machine: Any = SimpleNamespace(apply=lambda index, _term, _data: applied.append(index))
    proposals: Any = SimpleNamespace(resolve=lambda _entry, _result: None)
    backlog = applier.Applier(machine, proposals, index=0, term=1)
    backlog.add(Entry(index=index, term=1, kind=EntryKind.COMMAND, data=b"") for index in (1, 2, 3))
    assert backlog.apply_some()
    assert applied == [1]
