"""The pool keeps its volumes through a full disk, a power cut and a crash, and never shows them empty."""

import asyncio
import errno
import fcntl
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest

from orch_agent.backups.snapshots.btrfs import BtrfsSnapshotter
from orch_agent.backups.snapshots.freezing import Pause, TaskFreezer
from orch_agent.backups.snapshots.rsync import RsyncSnapshotter
from orch_agent.host.capacity import read_disks
from orch_agent.observability.consumers import disk_consumers
from orch_agent.volumes.btrfs import subvolumes
from orch_agent.volumes.btrfs.pool import LOOPBACK_IMAGE, Pool, PoolOptions
from orch_agent.volumes.errors import NoSpace, VolumeError, VolumeInUse
from orch_agent.volumes.pool_monitor import PoolMonitor
from orch_agent.volumes.reading import fingerprint
from orch_agent.volumes.store import StagedData, VolumeStore
from orch_images.store import ImageStore
from orch_proto import defaults
from orch_proto.defaults import MIB
from orch_proto.node_pb2 import Progress
from orch_support import loop_devices
from support.runtime.runtime_node import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.needs("root")]
SMALL = PoolOptions(headroom_bytes=256 * MIB)
EXT4_SHUTDOWN_WITHOUT_FLUSH = (0x8004587D, struct.pack("I", 2))


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


@dataclass
class Disk:
    """A file system of the test's own, which it may fill."""

    point: Path

    @property
    def image(self) -> Path:
        return self.point.with_suffix(".img")

    def mount(self) -> None:
        self.point.mkdir(exist_ok=True)
        run("mount", "-o", "loop", self.image, self.point)

    def unmount(self) -> None:
        subprocess.run(["umount", "--recursive", "--lazy", self.point], check=False)
        wait_for(lambda: not loop_devices.is_attached(self.image), "the release of the disk")
        loop_devices.remove_unused()

    def cut_power(self) -> None:
        descriptor = os.open(self.point, os.O_RDONLY)
        fcntl.ioctl(descriptor, *EXT4_SHUTDOWN_WITHOUT_FLUSH)
        os.close(descriptor)
        self.unmount()
        self.mount()

    def fill(self) -> Path:
        filler = self.point / "filler"
        subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=1M", "status=none"], check=False)
        assert shutil.disk_usage(self.point).free < 2 * MIB
        return filler


@contextmanager
def new_disk(point: Path, kind: str, size_mib: int) -> Iterator[Disk]:
    disk = Disk(point)
    run("truncate", "-s", f"{size_mib}M", disk.image)
    run(f"mkfs.{kind}", "-q", *(["-m0"] if kind == "ext4" else []), disk.image)
    disk.mount()
    try:
        yield disk
    finally:
        disk.unmount()
        disk.image.unlink()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Disk]:
    with new_disk(tmp_path / "host", "ext4", 1024) as disk:
        yield disk


def start(host: Disk, options: PoolOptions = SMALL) -> VolumeStore:
    return VolumeStore(host.point / "volumes", options)


def create(store: VolumeStore, name: str = "db") -> Path:
    data = Path(store.ensure(name, as_subvolume=True).path)
    write(data / "rows", b"first")
    return data


def write(path: Path, content: bytes) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def subvolume_count(store: VolumeStore) -> int:
    return len(subprocess.check_output(["btrfs", "subvolume", "list", store.pool.path]).splitlines())


def device_of(store: VolumeStore) -> Path:
    return Path("/sys/block", Path(subprocess.getoutput(f"findmnt -no SOURCE {store.pool.path}")).name)


class Freezer:
    """Has no tasks to freeze."""

    async def run_frozen(self, _volumes: Sequence[str], work: Callable[[], Awaitable[None]], _limit_ms: int) -> Pause:
        await work()
        return Pause(time.monotonic(), 1)


def snapshotter(store: VolumeStore) -> BtrfsSnapshotter:
    freezer = cast("TaskFreezer", Freezer())
    return BtrfsSnapshotter(store, freezer, RsyncSnapshotter(store, freezer))


def test_the_pool_exists_only_while_it_is_needed(host: Disk) -> None:
    """A plain volume creates no pool. A restart keeps the mount, and a release removes the device but not the data."""
    store = start(host)
    store.ensure("plain")
    assert not store.pool.exists()
    data = create(store)
    device = device_of(store)
    assert (device / "loop/dio").read_text() == "1\n"
    store = start(host)
    assert device_of(store) == device
    store.pool.release()
    assert not device.exists()
    store = start(host)
    assert (data / "rows").read_bytes() == b"first"
    store.remove("db")
    assert not start(host).pool.exists()


def test_a_full_host_after_fstrim_does_not_stop_a_volume(host: Disk) -> None:
    """The pool's blocks stay reserved, so writes continue. The pool then reports that it cannot grow."""
    store = start(host)
    data = create(store)
    for point in (store.pool.path, host.point):
        subprocess.run(["fstrim", point], check=False)
    filler = host.fill()
    content = os.urandom(150 * MIB)
    write(data / "table", content)
    store.pool.grow()
    assert os.strerror(errno.ENOSPC) in store.pool.growth_problem
    with pytest.raises(NoSpace):
        store.pool.require_room(300 * MIB)
    filler.unlink()
    run("sync", "--file-system", host.point)
    store.pool.grow()
    assert not store.pool.growth_problem
    host.cut_power()
    start(host)
    assert (data / "table").read_bytes() == content


def test_a_power_cut_loses_nothing_that_was_synced(host: Disk) -> None:
    """That includes a new volume, a snapshot and the pool's growth."""
    store = start(host)
    data = create(store)
    for number in range(4):
        store.pool.require_room((150 + 100 * number) * MIB)
        asyncio.run(snapshotter(store).keep(["db"], f"s{number}"))
        write(data / "rows", b"%d" % number)
        (data / "unsynced").write_bytes(os.urandom(MIB))
        store.ensure(f"new{number}", as_subvolume=True)
        host.cut_power()
        store = start(host)
        assert (data / "rows").read_bytes() == b"%d" % number
        assert (store.pool.snapshot_path("db", f"s{number}") / "rows").exists()
        assert not store.inspect(f"new{number}").is_missing


def test_a_pool_can_be_read_without_orch(host: Disk, tmp_path: Path) -> None:
    """The guide's commands work on the disk of a host that has lost its power."""
    store = start(host)
    data = create(store)
    asyncio.run(snapshotter(store).keep(["db"], "s1"))
    write(data / "rows", b"later")
    host.cut_power()
    point = host.point / "mnt"
    point.mkdir()
    run("mount", "-o", "loop,ro,rescue=nologreplay", host.point / "volumes" / LOOPBACK_IMAGE, point)
    assert b"snapshots/db/s1" in subprocess.check_output(["btrfs", "subvolume", "list", "-s", point])
    run("cp", "-a", point / "snapshots/db/s1", tmp_path / "rescued")
    assert (tmp_path / "rescued/rows").read_bytes() == b"first"
    run("umount", point)
    run("cp", host.point / "volumes" / LOOPBACK_IMAGE, host.point / "copy.img")
    run("mount", "-o", "loop", host.point / "copy.img", point)
    assert (point / "volumes" / data.name / "rows").read_bytes() == b"later"


@pytest.mark.parametrize("host_kind", ["ext4", "btrfs"])
def test_without_its_pool_a_volume_is_missing(tmp_path: Path, host_kind: str) -> None:
    """Nothing is created below the mount point, and a removal waits for the pool. It may return at another path."""
    with new_disk(tmp_path / "host", host_kind, 300) as host, new_disk(tmp_path / "host/data", "btrfs", 200) as disk:
        options = PoolOptions(disk.point)
        store = start(host, options)
        create(store)
        create(store, "old")
        assert not store.pool.is_loopback_image()
        disk.unmount()
        store = start(host, options)
        assert store.inspect("db").is_missing
        assert not store.is_empty("db")
        assert "mount that file system" in store.pool.problem()
        for use in (lambda: store.ensure("db"), lambda: store.require("db", 0, "n"), lambda: create(store, "new")):
            with pytest.raises(VolumeError, match="missing"):
                use()
        store.remove("old")
        assert not any(disk.point.iterdir())
        disk.point = disk.point.with_suffix(".moved")
        disk.mount()
        store = start(host, PoolOptions(disk.point))
        assert Path(store.ensure("db").path, "rows").read_bytes() == b"first"
        assert subvolume_count(store) == 1


def test_volumes_on_btrfs_need_no_file(tmp_path: Path) -> None:
    """The pool is a directory among them. A named directory that is not on btrfs is refused."""
    with new_disk(tmp_path / "host", "btrfs", 300) as host:
        assert "not a directory on btrfs" in start(host, PoolOptions(Path("/proc"))).pool.problem()
        store = start(host)
        create(store)
        assert not store.pool.is_loopback_image()
        assert subvolume_count(store) == 1


def test_a_pool_that_a_task_still_uses_gets_no_second_device(host: Disk) -> None:
    """Two file systems in one file would destroy it."""
    store = start(host)
    data = create(store)
    device = device_of(store)
    with (data / "rows").open("ab", buffering=0) as held:
        run("umount", "--lazy", store.pool.path)
        assert store.inspect("db").is_missing
        store.ensure("db")
        held.write(b" second")
    assert device_of(store) == device
    assert (data / "rows").read_bytes() == b"first second"


def test_a_nested_subvolume_fails_the_snapshot_of_its_group(host: Disk) -> None:
    """No snapshot is left. The volume can still be removed, even if each subvolume is read-only."""
    store = start(host)
    create(store, "wal")
    data = create(store)
    (data / "deep").mkdir()
    subvolumes.create(data / "deep/hidden")
    subvolumes.snapshot(data / "deep/hidden", data / "deep/hidden/frozen", read_only=True)
    with pytest.raises(VolumeError, match="volume db contains the btrfs subvolume 'hidden'"):
        asyncio.run(snapshotter(store).keep(["wal", "db"], "s1"))
    assert store.pool.volumes_with_snapshots() == []
    for path in (data / "deep/hidden", data):
        run("btrfs", "property", "set", path, "ro", "true")
    store.remove("db")
    assert subvolume_count(store) == 1


def test_a_deep_leftover_does_not_stop_the_next_start(host: Disk) -> None:
    """A hostile stream can leave one in the staging directory."""
    store = start(host)
    create(store)
    run("mkdir", "-p", store.pool.path / "staging" / ("a/" * 1200))
    assert not list((start(host).pool.path / "staging").iterdir())


def test_no_pool_is_created_where_containers_could_delete_it(host: Disk, tmp_path: Path) -> None:
    """With that option, the kernel lets the owner of a subvolume delete it by its ID from any mount."""
    store = start(host)
    create(store)
    other = Pool(tmp_path, PoolOptions(directory=store.pool.path))
    assert not other.problem()
    run("mount", "-o", "remount,user_subvol_rm_allowed", store.pool.path)
    assert "without that option" in other.problem()
    assert "without that option" in store.pool.problem()


def test_a_move_tells_the_files_of_nested_subvolumes_apart(host: Disk, tmp_path: Path) -> None:
    """Their inode numbers are the same, but they are not links to one file."""
    data = create(start(host))
    for name in ("a", "b"):
        subvolumes.create(data / name)
        write(data / name / "file", name.encode())
        os.link(data / name / "file", data / name / "link")
    run("cp", "-a", data, tmp_path / "copy")
    assert fingerprint(str(data), lambda _size: None) == fingerprint(str(tmp_path / "copy"), lambda _size: None)


def test_a_mount_in_a_subvolume_is_neither_skipped_nor_emptied(host: Disk) -> None:
    """A snapshot and a removal both refuse."""
    store = start(host)
    point = create(store) / "other"
    point.mkdir()
    run("mount", "-t", "tmpfs", "none", point)
    with pytest.raises(VolumeError, match="would lack the file system"):
        asyncio.run(snapshotter(store).keep(["db"], "s1"))
    with pytest.raises(VolumeInUse):
        store.remove("db")


@pytest.mark.parametrize("group", [["db"], ["db", "plain"]], ids=["subvolumes", "mixed"])
def test_a_backup_reads_one_moment(host: Disk, group: list[str]) -> None:
    """Later writes are not in the snapshot, and nothing is left afterwards."""
    store = start(host)
    data = create(store)
    write(Path(store.ensure("plain").path, "rows"), b"first")

    async def take() -> None:
        async with snapshotter(store).take(group, max_pause_ms=0, progress=Progress()) as snapshot:
            write(data / "rows", b"later")
            assert snapshot.sizes == dict.fromkeys(group, 5)
            assert {(path / "rows").read_bytes() for path in snapshot.directories.values()} == {b"first"}
            assert subvolumes.is_btrfs(snapshot.directories["db"]) == (group == ["db"])

    asyncio.run(take())
    assert subvolume_count(store) == 1


def test_replaced_and_abandoned_subvolumes_are_removed(host: Disk) -> None:
    """A replacement changes the volume's identity, and keeps the old data if asked. A start removes leftovers."""
    store = start(host)
    data = create(store)
    identity = store.identity("db")
    asyncio.run(snapshotter(store).keep(["db"], "s1"))
    write(data / "rows", b"later")
    staged = store.stage("db", from_snapshot="s1")
    store.commit([StagedData("db", staged, {}, replace=True, keep_as="db-old")], mounting_tasks=lambda _name: ())
    store.discard(staged)
    assert store.identity("db") != identity
    assert Path(store.inspect("db").path, "rows").read_bytes() == b"first"
    assert Path(store.inspect("db-old").path, "rows").read_bytes() == b"later"
    with pytest.raises(VolumeError, match="does not have snapshot s2"):
        store.stage("db", from_snapshot="s2")
    store.stage("db", as_subvolume=True)
    subvolumes.snapshot(data, store.pool.path / "staging/cut", read_only=True)
    host.cut_power()
    assert subvolume_count(start(host)) == 3


def test_snapshots_give_way_to_tasks_but_standbys_stay(host: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """When the pool cannot grow, a task gets the space of its volume's old snapshots. The node names the consumers."""
    store = start(host)
    data = create(store)
    create(store, "diverged")
    write(data / "old", os.urandom(150 * MIB))
    asyncio.run(snapshotter(store).keep(["db", "diverged"], "s1"))
    store.pool.add_snapshot(Path(store.inspect("diverged").path), "elsewhere", "s1")
    store.mark_stale("diverged", 1, is_kept=True)
    (data / "old").unlink()
    host.fill()
    store = start(host)
    monkeypatch.setattr(defaults, "POOL_NEW_SNAPSHOT_MS", 3_600_000)
    asyncio.run(snapshotter(store).keep(["db"], "new"))
    monitor = PoolMonitor(store, lambda volume: () if volume == "elsewhere" else ("db.1",))
    for number in range(50):
        write(data / str(number), os.urandom(5 * MIB))
        monitor.check()
        wait_for(lambda: store.pool.free_bytes() > 10 * MIB, "the space of the snapshot")
    assert [store.pool.snapshots(volume) for volume in ("db", "diverged", "elsewhere")] == [["new"], ["s1"], ["s1"]]
    run("sync", "--file-system", data)
    images = ImageStore(host.image.parent / "images")
    largest = {
        Path(disk.path).name: sorted(
            asyncio.run(disk_consumers(host.point, images, disk)), key=lambda each: -each.amount
        )
        for disk in read_disks(host.point)
        if disk.resource == "space"
    }
    assert [each.kind for each in largest["host"][:2]] == ["files", "pool"]
    assert (largest[".pool"][0].name, largest[".pool"][0].amount // MIB) == ("db", 250)


def test_a_writer_at_full_speed_does_not_outrun_the_growth(tmp_path: Path) -> None:
    """10 GB fit into a pool that starts with 3 GiB, and its file has no holes."""
    if shutil.disk_usage(tmp_path).free < 25 << 30:
        pytest.skip("needs 25 GiB of free space")
    store = VolumeStore(tmp_path / "volumes")

    async def fill() -> int:
        monitor = asyncio.create_task(PoolMonitor(store, lambda _volume: ()).run(lambda: None))
        data = await asyncio.to_thread(create, store)
        writer = await asyncio.create_subprocess_exec("dd", "if=/dev/zero", f"of={data}/big", "bs=4M", "count=2500")
        await writer.wait()
        monitor.cancel()
        with suppress(asyncio.CancelledError):
            await monitor
        return await writer.wait()

    try:
        assert asyncio.run(fill()) == 0
        status = (tmp_path / "volumes" / LOOPBACK_IMAGE).stat()
        assert status.st_blocks * 512 >= status.st_size
    finally:
        store.remove("db")
        store.pool.release()
