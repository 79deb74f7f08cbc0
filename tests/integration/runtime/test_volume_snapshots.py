"""A snapshot equals the volume at the moment of the freeze, whatever has changed since the live pass."""

import asyncio
import mmap
import os
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest

from orch_agent.backups.snapshots.freezing import Pause, TaskFreezer
from orch_agent.backups.snapshots.interface import VolumeSnapshot
from orch_agent.backups.snapshots.rsync import RsyncSnapshotter
from orch_agent.volumes.errors import NoSpace, VolumeError, VolumeNotFound
from orch_agent.volumes.reading import fingerprint
from orch_agent.volumes.store import StagedData, VolumeStore
from orch_proto.node_pb2 import Progress
from orch_support.waiting import run_unless
from support.runtime.runtime_node import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.guarantee("volumes are backed up")]
#: user::rw-, user:7:r--, group::r--, mask::r--, other::---
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 6, -1, 2, 4, 7, 4, 4, -1, 16, 4, -1, 32, 0, -1)
NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)


@dataclass
class ScriptedFreezer:
    """Changes the volumes between the live pass and the last one."""

    change: Callable[[], object]

    async def run_frozen(self, _volumes: Sequence[str], work: Callable[[], Awaitable[None]], _limit_ms: int) -> Pause:
        self.change()
        await work()
        return Pause(time.monotonic(), 1)


def _take(
    store: VolumeStore,
    volumes: list[str],
    *,
    change: Callable[[], object] = lambda: None,
    check: Callable[[VolumeSnapshot], None] = lambda _snapshot: None,
    max_pause_ms: int = 0,
) -> None:
    """Takes a snapshot, and compares it with the volumes."""
    snapshotter = RsyncSnapshotter(store, cast("TaskFreezer", ScriptedFreezer(change)))

    async def take() -> None:
        async with snapshotter.take(volumes, max_pause_ms=max_pause_ms, progress=Progress()) as snapshot:
            check(snapshot)
            for name in volumes:
                copied = fingerprint(str(snapshot.directories[name]), lambda _size: None)
                assert copied == fingerprint(store.inspect(name).path, lambda _size: None)

    asyncio.run(take())


def _wait_until_old(path: Path) -> None:
    """A file that has just changed is copied again in any case."""
    wait_for(lambda: time.time() > path.stat().st_ctime + 2.1, "the file to age")


@pytest.fixture
def disk() -> Iterator[Path]:
    """A directory on a file system with writeback."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        yield Path(directory)


@pytest.fixture
def small_tmpfs(tmp_path: Path) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "volumes", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_changes_that_keep_size_and_time_are_found(disk: Path) -> None:
    """Mapped pages, restored times, swapped directories and links are all copied, and an unchanged file only once."""
    store = VolumeStore(disk)
    data = Path(store.ensure("data").path)
    for name in ("a/x/version", "b/x/version", "dir/file", "backdated", "linked", "gone", "unchanged", "mapped"):
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).write_text(name)
        os.utime(data / name, (1, 1))
    os.link(data / "linked", data / "twin")
    with (data / "mapped").open("r+b") as file:
        mapped = mmap.mmap(file.fileno(), 0)
    mapped[0] = 1
    _wait_until_old(data / "mapped")
    copied_at_ns = []

    def change() -> None:
        copied_at_ns.extend(path.stat().st_ctime_ns for path in disk.glob(".staging-*/*/unchanged"))
        mapped[0] = 2
        script = """mv a c; mv b a; mv c b; rm -r gone dir; ln -s /etc dir; cp -p twin new; mv new twin
            printf BACKDATED > backdated; touch -d @1 backdated"""
        subprocess.run(["sh", "-ec", script], cwd=data, check=True)

    def check(snapshot: VolumeSnapshot) -> None:
        assert [(snapshot.directories["data"] / "unchanged").stat().st_ctime_ns] == copied_at_ns

    with mapped:
        _take(store, ["data"], change=change, check=check)
    assert not list(disk.glob(".staging-*"))


def test_metadata_is_kept(disk: Path) -> None:
    """Owners, attributes, holes, special files and odd names of a group survive several live passes."""
    store = VolumeStore(disk)
    data = Path(store.ensure("data").path)
    odd = data / os.fsdecode(b"-\xff\n* \\")
    odd.write_text("odd")
    for path in (data, odd):
        os.chown(path, 70, 70)
        os.setxattr(path, "user.note", b"\0value")
    os.setxattr(odd, "system.posix_acl_access", ACL)
    odd.chmod(0o6750)
    os.setxattr(odd, "security.capability", NET_RAW)
    os.link(odd, data / "twin")
    os.mkfifo(data / "fifo")
    (data / "link").symlink_to("/etc/shadow")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(data / "socket"))
    os.setxattr(data, "system.posix_acl_default", ACL)
    with Path(store.ensure("wal").path, "sparse").open("wb") as file:
        file.truncate(8 << 20)

    def check(snapshot: VolumeSnapshot) -> None:
        assert snapshot.sizes["wal"] == 8 << 20
        assert (snapshot.directories["wal"] / "sparse").stat().st_blocks < 100

    _take(store, ["data", "wal"], check=check, max_pause_ms=1)


def test_mapped_file_on_tmpfs(small_tmpfs: Path) -> None:
    """A write to a mapped page is found even where it changes no time."""
    store = VolumeStore(small_tmpfs)
    path = Path(store.ensure("data").path, "mapped")
    path.write_text("00")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped.write(b"1")
        _wait_until_old(path)
        _take(store, ["data"], change=lambda: mapped.write(b"2"))


def test_space_is_checked_first(small_tmpfs: Path) -> None:
    """Without room for a second copy, no task is frozen and nothing is left."""
    store = VolumeStore(small_tmpfs)
    Path(store.ensure("data").path, "big").write_bytes(b"x" * (5 << 20))
    with pytest.raises(NoSpace, match=r"room for a second copy.* MiB left"):
        _take(store, ["data"], change=lambda: pytest.fail("frozen"))
    assert not list(small_tmpfs.glob(".staging-*"))


def test_missing_or_replaced_volume_fails(disk: Path) -> None:
    """The data that a restore has replaced meanwhile never becomes the newest backup."""
    store = VolumeStore(disk)
    with pytest.raises(VolumeNotFound):
        _take(store, ["data"])
    store.ensure("data")
    staged = store.stage("data")
    with pytest.raises(VolumeError, match="replaced"):
        _take(
            store,
            ["data"],
            change=lambda: store.commit(
                [StagedData("data", staged, labels={}, replace=True)], mounting_tasks=lambda _: ()
            ),
        )


def test_interrupted_snapshot_leaves_nothing(disk: Path) -> None:
    """When the caller goes away, all of rsync's processes end and the copy is removed."""
    store = VolumeStore(disk)
    with Path(store.ensure("data").path, "endless").open("wb") as file:
        file.truncate(1 << 38)
    progress = Progress()

    async def take() -> None:
        snapshotter = RsyncSnapshotter(store, cast("TaskFreezer", None))
        async with snapshotter.take(["data"], max_pause_ms=0, progress=progress):
            pytest.fail("the copy has ended")

    asyncio.run(run_unless(take(), asyncio.to_thread(wait_for, lambda: progress.done_bytes, "the copy to begin")))
    assert progress.done_bytes
    assert not list(disk.glob(".staging-*"))
    assert subprocess.run(["pgrep", "-f", str(disk)], check=False).returncode == 1
