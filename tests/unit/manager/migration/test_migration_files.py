"""The swap of a manager's state directory, and the settings that each manager takes to the next datastore."""

import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from orch_manager.migration.directories import StateDirectory
from orch_manager.migration.settings import merged_spec
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_proto.raft_pb2 import MigrationTarget, StagedMigration

OLD, NEW = DatastoreAccess(state_id="old"), DatastoreAccess(state_id="new")
STAGED = StagedMigration(index=7, old_member_id=1, old_access=OLD, new_access=NEW)


class CrashError(Exception):
    """The process ends here."""


def fill(directory: Path, text: str) -> None:
    for name in ("data.key", "log/segment", f"only-{text}"):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def contents(directory: Path) -> dict[str, str]:
    files = (path for path in directory.rglob("[!.]*") if path.is_file() and path.parent.name != "obsolete")
    return {str(path.relative_to(directory)): path.read_text() for path in files}


def survives(steps: int, work: Callable[[], object]) -> bool:
    """Runs a function, but lets it make only so many changes to directories. Returns whether that was enough."""
    counter = itertools.count()

    def counted(function: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any, **options: Any) -> None:
            if next(counter) >= steps:
                raise CrashError
            function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "replace", "unlink", "rmdir", "mkdir"):
            patch.setattr(os, name, counted(getattr(os, name)))
        try:
            work()
        except CrashError:
            return False
    return True


@pytest.mark.parametrize("is_switched", [True, False])
def test_a_crash_at_any_point_leaves_one_datastore(tmp_path: Path, *, is_switched: bool) -> None:
    """After a restart the directory holds exactly the old or the new files, the audit log, and what to erase."""
    kept = "new" if is_switched else "old"
    fill(tmp_path / "expected", kept)
    for steps in range(30):
        directory = StateDirectory(tmp_path / f"manager{steps}")
        fill(directory.path, "old")
        fill(directory.path / "audit", "audit")
        audit = {f"audit/{name}": text for name, text in contents(directory.path / "audit").items()}
        directory.stage(STAGED, lambda path: fill(path, "new"))
        act = directory.switch if is_switched else directory.discard
        is_complete = survives(steps, lambda act=act: act(STAGED))  # type: ignore[misc]
        if directory.recover() is not None:
            assert not directory.retired_ids()
            assert (directory.path / "log/segment").read_text() == "old"
            act(STAGED)
        assert contents(directory.path) == contents(tmp_path / "expected") | audit
        assert directory.retired_ids() == ({1} if is_switched else set())
        assert directory.obsolete_states() == [OLD if is_switched else NEW]
        directory.mark_erased(OLD if is_switched else NEW)
        assert not list(directory.path.glob("obsolete/*"))
        if is_complete:
            assert steps > 5
            return
    pytest.fail("it never completed")


def test_a_half_staged_directory_is_removed(tmp_path: Path) -> None:
    """Staged files without a readable plan are leftovers, and a damaged note does not stop the manager."""
    fill(tmp_path / "next", "new")
    assert StateDirectory(tmp_path).recover() is None
    assert not contents(tmp_path)
    for name in ("next/plan", "obsolete/note"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(b"\xff")
    assert StateDirectory(tmp_path).recover() is None
    assert not StateDirectory(tmp_path).obsolete_states()


def test_settings_that_are_not_named_stay(tmp_path: Path) -> None:
    """Each manager keeps its prefix, files and compaction, and its own certificate if it lacks the named one."""
    current = DatastoreSpec(prefix="/a/", ca_file="/ca", cert_file="/c", key_file="/k", skip_compaction=True)

    def merged(endpoint: str = "https://new:1", **named: Any) -> DatastoreSpec:
        target = MigrationTarget(spec=DatastoreSpec(endpoints=[endpoint], **named), keep_compaction=True)
        return merged_spec(target, current, ("/own.crt", "/own.key"))

    current.endpoints.append("https://new:1")
    assert merged() == current
    assert merged("http://new:1") == DatastoreSpec(endpoints=["http://new:1"], prefix="/a/", skip_compaction=True)
    assert merged(cert_file=str(tmp_path), key_file="/named").key_file == "/named"
    assert merged(cert_file=str(tmp_path / "missing"), key_file="/named").key_file == "/own.key"
    assert merged_spec(MigrationTarget(), current, ("", "")) == DatastoreSpec()
