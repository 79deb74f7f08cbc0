"""A restore replaces all volumes of a group or none, and keeps their data, wherever it is interrupted."""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from orch_agent.volumes.errors import VolumeError, VolumeInUse
from orch_agent.volumes.store import StagedData, VolumeStore
from orch_images import files

BEFORE = {"data": "old", "wal": "old"}
AFTER = {"data": "new", "added": "new", "wal": "new", "data-kept": "old", "wal-kept": "old"}


class Crash(BaseException):
    """Stands for the end of the process."""


def staged_group(store: VolumeStore) -> list[StagedData]:
    for name in BEFORE:
        Path(store.ensure(name).path, "rows").write_text("old")
    names = ("data", "added", "wal")
    group = [StagedData(name, store.stage(name), {}, replace=True, keep_as=f"{name}-kept") for name in names]
    for each in group:
        (each.path / "rows").write_text("new")
    return group


def contents(store: VolumeStore) -> dict[str, str]:
    return {volume.name: Path(volume.path, "rows").read_text() for volume in store.list()}


@pytest.mark.parametrize("failure", [Crash, OSError])
@pytest.mark.parametrize("step", range(6))
def test_an_interrupted_commit_is_finished_or_undone(tmp_path: Path, failure: type[BaseException], step: int) -> None:
    """The steps are three swaps, and two renames of old data."""
    store = VolumeStore(tmp_path)
    group = staged_group(store)
    steps = count()

    def failing(function: Callable[[Path, Path], Any]) -> Callable[[Path, Path], Any]:
        def call(first: Path, second: Path) -> Any:
            if first.is_dir() and next(steps) == step:
                raise failure
            return function(first, second)

        return call

    reported = BEFORE
    with pytest.MonkeyPatch.context() as patch, suppress(failure):
        patch.setattr(files, "exchange", failing(files.exchange))
        patch.setattr(Path, "rename", failing(Path.rename))
        store.commit(group, mounting_tasks=lambda _: [])
        reported = AFTER
    if failure is OSError:
        for each in group:
            store.discard(each.path)
        assert contents(store) == reported
    store = VolumeStore(tmp_path)
    assert contents(store) == (BEFORE if failure is OSError and step < 3 else AFTER)
    assert all(store.is_kept(name) == name.endswith("-kept") for name in store.names())
    assert [path.name for path in tmp_path.glob(".*")] == [".lock"]


def test_one_refusal_stops_the_whole_group(tmp_path: Path) -> None:
    """Kept data never overwrites a volume."""
    store = VolumeStore(tmp_path)
    group = staged_group(store)
    with pytest.raises(VolumeInUse):
        store.commit(group, mounting_tasks=lambda name: ["db.1"] if name == "wal" else [])
    store.ensure("wal-kept")
    with pytest.raises(VolumeError, match="wal-kept exists"):
        store.commit(group, mounting_tasks=lambda _: [])
    store.remove("wal-kept")
    assert contents(store) == BEFORE
