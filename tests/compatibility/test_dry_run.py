"""The dry run of `orch node upgrade` opens what a manager has stored, and refuses what the manager would refuse."""

import io
import json
import lzma
import os
import subprocess
import sys
import zipfile
from base64 import b64decode
from pathlib import Path

import pytest

from compatibility.fixtures import PREVIOUS, RELEASES, Release, backup_of
from orch_cli.hosts.manager_state import ARCHIVE_SCRIPT
from orch_manager.state.autolock import format_key
from orch_proto.etcd_pb2 import KeyValue, RangeResponse

pytestmark = pytest.mark.slow


def dry_run(archive: bytes, unlock_key: str, prelude: str = "", index: int = 0) -> subprocess.CompletedProcess[bytes]:
    program = f"{prelude}\nimport runpy; runpy.run_module('orch_manager.upgrade.dry_run', run_name='__main__')"
    data = f"{unlock_key}\n".encode() + archive
    return subprocess.run([sys.executable, "-c", program, str(index)], input=data, capture_output=True, check=False)


def archive_of(directory: Path) -> bytes:
    return subprocess.check_output([sys.executable, "-I", "-c", ARCHIVE_SCRIPT], cwd=directory)


def reason(result: subprocess.CompletedProcess[bytes]) -> str:
    """Returns the line that `orch node upgrade` shows for a dry run that has failed."""
    assert result.returncode
    return result.stderr.decode().splitlines()[-1]


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_a_locked_directory_opens(release: Release, tmp_path: Path) -> None:
    """A cluster of the previous release may still have the snapshot and the log of any earlier one."""
    result = dry_run(archive_of(release.unpack("node-1", tmp_path) / "state/manager"), release.recorded["unlock_key"])
    assert result.returncode == 0, result.stderr.decode()
    assert isinstance(json.loads(result.stdout), dict)


def test_a_directory_that_the_manager_would_refuse_fails(tmp_path: Path) -> None:
    """The dry run fails on a wrong unlock key, on a step that fails, and on a damaged log."""
    directory = PREVIOUS.unpack("node-1", tmp_path) / "state/manager"
    archive, key = archive_of(directory), PREVIOUS.recorded["unlock_key"]
    assert "unlock key is incorrect" in reason(dry_run(archive, format_key(bytes(32))))
    broken_step = "from orch_manager.upgrade.schema_migration import STEPS; STEPS[max(STEPS)] += (lambda _: 1 / 0,)"
    assert "ZeroDivisionError" in reason(dry_run(archive, key, broken_step))
    segment = min(directory.glob("log/[0-9]*"))
    data = bytearray(segment.read_bytes())
    data[200] ^= 1
    segment.write_bytes(data)
    assert segment.name in reason(dry_run(archive_of(directory), key))


def test_a_log_that_has_lost_its_end_fails(tmp_path: Path) -> None:
    """It looks like a torn write, so the restart would drop writes that the running manager still has."""
    directory = PREVIOUS.unpack("node-1", tmp_path) / "state/manager"
    key, index = PREVIOUS.recorded["unlock_key"], backup_of(PREVIOUS).header.index
    assert dry_run(archive_of(directory), key, index=index).returncode == 0
    os.truncate(max(directory.glob("log/[0-9]*")), 54_000)
    assert "orch backup save" in reason(dry_run(archive_of(directory), key, index=index))


def test_a_migration_that_exceeds_one_transaction_fails(tmp_path: Path) -> None:
    """The leader could not write it."""
    archive = archive_of(RELEASES[0].unpack("node-1", tmp_path) / "state/manager")
    prelude = "from orch_manager.store import batches; batches.TRANSACTION_BYTES = 1000"
    assert "in one transaction" in reason(dry_run(archive, RELEASES[0].recorded["unlock_key"], prelude))


def test_a_missing_key_in_etcd_fails(tmp_path: Path) -> None:
    """A running manager would not notice it. tests/integration/manager/test_mixed_versions.py reads a real etcd."""
    directory = PREVIOUS.unpack("etcd-manager", tmp_path) / "state/manager"
    recorded = json.loads(lzma.decompress((PREVIOUS.directory / "etcd-keys.json.xz").read_bytes()))
    items = [KeyValue(key=b64decode(key), value=b64decode(value)) for key, value in recorded.items()]

    def run() -> subprocess.CompletedProcess[bytes]:
        with zipfile.ZipFile(stream := io.BytesIO(), "w") as archive:
            for name in ("data.key", "member.json", "datastore.json"):
                archive.write(directory / name, name)
            archive.writestr("etcd", RangeResponse(kvs=items).SerializeToString())
        return dry_run(stream.getvalue(), PREVIOUS.recorded["unlock_key"])

    assert run().returncode == 0
    last = max((item for item in items if b"_log/" in item.key), key=lambda item: item.key)
    items.remove(last)
    assert last.key.decode() in reason(run())
