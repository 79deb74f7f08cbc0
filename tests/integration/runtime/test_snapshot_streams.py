"""Snapshots travel between real pools, and a hostile stream reaches nothing but its own staging directory."""

import asyncio
import os
import stat
import struct
import subprocess
import uuid
from collections.abc import Iterator
from compression import zstd
from pathlib import Path

import pytest

from orch_agent.errors import RelayFailed
from orch_agent.volumes.btrfs import streams, subvolumes
from orch_agent.volumes.btrfs.pool import Pool, PoolOptions
from orch_agent.volumes.errors import NoSpace, VolumeError
from orch_proto.node_pb2 import VolumeSnapshot

pytestmark = pytest.mark.long
SUBVOL, SNAPSHOT, MKFILE, MKDIR, SYMLINK, RENAME, WRITE, CLONE, END, FALLOCATE = 1, 2, 3, 4, 8, 9, 15, 16, 21, 23
UUID, CTRANSID, INODE, PATH, PATH_TO, PATH_LINK, OFFSET, DATA = 1, 2, 3, 15, 16, 17, 18, 19
CLONE_UUID, CLONE_CTRANSID, CLONE_PATH, CLONE_OFFSET, CLONE_LENGTH = 20, 21, 22, 23, 24


@pytest.fixture(params=["top", "subvolume"])
def pools(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[tuple[Pool, Pool]]:
    """Two pools, each on a btrfs of its own: in its top directory, or deep in a subvolume as on many hosts."""
    points = [tmp_path / "a", tmp_path / "b"]
    try:
        found = []
        for point in points:
            script = "mkdir $0; truncate -s 400M $0.img; mkfs.btrfs -qm single $0.img; mount $0.img $0"
            subprocess.run(["sh", "-ec", script, point], check=True, capture_output=True)
            directory = point
            if request.param == "subvolume":
                subvolumes.create(point / "@var")
                directory = point / "@var/lib/volumes"
                directory.mkdir(parents=True)
            found.append(Pool(directory, PoolOptions(headroom_bytes=128 << 20)))
            found[-1].prepare()
        yield found[0], found[1]
    finally:
        for point in filter(Path.is_mount, points):
            subprocess.run(["umount", point], check=True)


def receive(pool: Pool, snapshot: VolumeSnapshot, compressed: bytes) -> None:
    parts = [b"", *filter(None, [compressed])]

    async def read() -> bytes:
        if not parts:
            await asyncio.Event().wait()
        return parts.pop()

    async def report(_done_bytes: int) -> None:
        pass

    asyncio.run(streams.receive(pool, snapshot, read, report))


def stream_of(pool: Pool, snapshot: VolumeSnapshot) -> bytes:
    parts: list[bytes] = []

    async def write(data: bytes) -> None:
        parts.append(data)

    asyncio.run(streams.send(pool, snapshot, write))
    return b"".join(parts)


def ship(source: Pool, target: Pool, data: Path, name: str, parent: str = "", *, volume: str = "data") -> int:
    snapshot = VolumeSnapshot(volume=volume, id=name, parent_id=parent)
    source.add_snapshot(data, volume, name)
    stream = stream_of(source, snapshot)
    receive(target, snapshot, stream)
    return len(stream)


def new_data(pool: Pool, name: str = "live") -> Path:
    data = pool.path / "volumes" / name
    subvolumes.create(data)
    (data / "file").write_bytes(os.urandom(1 << 20))
    return data


def command(kind: int, attributes: dict[int, bytes | int] | None = None) -> bytes:
    values = {
        key: struct.pack("<Q", each) if isinstance(each, int) else each for key, each in (attributes or {}).items()
    }
    body = b"".join(struct.pack("<HH", key, len(value)) + value for key, value in values.items())
    checksum = 0
    for byte in struct.pack("<IHI", len(body), kind, 0) + body:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ 0x82F63B78 * (checksum & 1)
    return struct.pack("<IHI", len(body), kind, checksum) + body


def forged(*commands: bytes) -> bytes:
    return zstd.compress(b"".join([b"btrfs-stream\0\1\0\0\0", *commands, command(END)]))


def uuid_of(path: Path) -> bytes:
    shown = subprocess.run(["btrfs", "subvolume", "show", path], check=True, capture_output=True, text=True).stdout
    return uuid.UUID(shown.partition("Received UUID:")[2].split()[0]).bytes


def test_increments_in_both_directions(pools: tuple[Pool, Pool]) -> None:
    """Only changes travel, also back to the old node after a failover. Owners, modes and clones arrive."""
    a, b = pools
    data = new_data(a)
    os.chown(data, 70, 70)
    assert ship(a, b, data, "1") > 1 << 20
    subprocess.run(["cp", "--reflink=always", data / "file", data / "clone"], check=True)
    (data / "clone").chmod(0o4755)
    os.setxattr(data / "clone", "security.capability", struct.pack("5I", 0x02000001, 1024, 0, 0, 0))
    assert ship(a, b, data, "2", "1") < 10_000
    arrived = b.snapshot_path("data", "2")
    assert (arrived / "clone").read_bytes() == (data / "file").read_bytes()
    assert (arrived.stat().st_uid, stat.S_IMODE((arrived / "clone").stat().st_mode)) == (70, 0o4755)
    assert os.listxattr(arrived / "clone") == ["security.capability"]
    assert stat.S_IMODE(b.path.stat().st_mode) == 0o700

    (data / "diverged").touch()
    promoted = b.path / "volumes/promoted"
    subvolumes.snapshot(arrived, promoted, read_only=False)
    (promoted / "new").touch()
    assert ship(b, a, promoted, "3", "2") < 10_000
    assert sorted(each.name for each in a.snapshot_path("data", "3").iterdir()) == ["clone", "file", "new"]
    assert (data / "diverged").exists()


def test_files_do_not_inherit_the_acl_of_the_top_directory(pools: tuple[Pool, Pool]) -> None:
    """Btrfs receive creates every file there, and renames it. The ACL is added, kept, changed and removed."""
    a, b = pools
    data = new_data(a)
    (data / "private").mkdir()

    def attributes(root: Path) -> dict[Path, dict[str, bytes]]:
        paths = [root, *root.rglob("*")]
        return {path.relative_to(root): {key: os.getxattr(path, key) for key in os.listxattr(path)} for path in paths}

    def let_in(user: int) -> None:
        entries = [(0x01, 7, -1), (0x02, 7, user), (0x04, 0, -1), (0x10, 7, -1), (0x20, 0, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
        os.setxattr(data, "system.posix_acl_default", acl)

    changes = [lambda: let_in(70), lambda: None, lambda: let_in(71)]
    changes += [lambda: os.removexattr(data, "system.posix_acl_default"), lambda: let_in(72)]
    for number, change in enumerate(changes, 1):
        change()
        (data / f"private/{number}").mkdir()
        (data / f"private/{number}/secret").touch()
        (data / f"shared{number}").touch()
        ship(a, b, data, str(number), str(number - 1 or ""))
        assert attributes(b.snapshot_path("data", str(number))) == attributes(data), number


def test_setuid_and_setgid_bits_survive_a_change_of_owner(pools: tuple[Pool, Pool]) -> None:
    """Btrfs sends only the new owner if the mode is the same as before, although chown clears these bits."""
    a, b = pools
    data = new_data(a)
    modes = {"setuid": 0o4755, "setgid": 0o2755, "both": 0o6711, "plain": 0o755}
    for name, mode in modes.items():
        (data / name).touch()
        (data / name).chmod(mode)
    ship(a, b, data, "1")
    modes["renamed"] = modes.pop("both")
    (data / "both").rename(data / "renamed")
    (data / "link").symlink_to("setuid")
    for name, mode in modes.items():
        os.chown(data / name, 70, 70)
        (data / name).chmod(mode)
    ship(a, b, data, "2", "1")
    arrived = {name: (b.snapshot_path("data", "2") / name).stat() for name in modes}
    assert {name: stat.S_IMODE(each.st_mode) for name, each in arrived.items()} == modes
    assert {each.st_uid for each in arrived.values()} == {70}


def test_a_file_does_not_get_the_setuid_bit_of_another(pools: tuple[Pool, Pool]) -> None:
    """The stream changes a file before it renames the file's directory, so the path then names another file."""
    a, b = pools
    data = new_data(a)
    for name in ("plain", "setuid"):
        (data / name).touch()
    for name, mode in (("plain", 0o755), ("setuid", 0o4755)):
        (data / f"{name}.d").mkdir()
        (data / name).rename(data / f"{name}.d/program").chmod(mode)
    ship(a, b, data, "1")
    os.chown(data / "plain.d/program", 70, 70)
    (data / "plain.d").rename(data / "old.d")
    (data / "setuid.d").rename(data / "plain.d")
    ship(a, b, data, "2", "1")
    assert stat.S_IMODE((b.snapshot_path("data", "2") / "old.d/program").stat().st_mode) == 0o755


def test_the_sender_lets_btrfs_finish(pools: tuple[Pool, Pool]) -> None:
    """The end of a short stream arrives before btrfs send has exited. Closing its pipe then would sometimes kill it."""
    pool, _ = pools
    data = new_data(pool)
    (data / "file").unlink()
    pool.add_snapshot(data, "data", "1")
    assert len({stream_of(pool, VolumeSnapshot(volume="data", id="1")) for _ in range(25)}) == 1


def test_a_path_that_is_too_long(pools: tuple[Pool, Pool]) -> None:
    """The error does not blame the disk."""
    data = new_data(pools[0])
    subprocess.run(["mkdir", "-p", "/".join(["x" * 200] * 21)], cwd=data, check=True)
    with pytest.raises(VolumeError, match="a path in it is longer than 4096 bytes"):
        ship(*pools, data, "1")


def test_hostile_streams(pools: tuple[Pool, Pool], tmp_path: Path) -> None:
    """None reads another volume, writes outside or to a device, or leaves anything behind. An honest forgery works."""
    a, b = pools
    data = new_data(a)
    os.mknod(data / "device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    ship(a, b, data, "1")
    ship(a, b, new_data(a, "other"), "1", volume="other")
    own, other = uuid_of(b.snapshot_path("data", "1")), uuid_of(b.snapshot_path("other", "1"))
    new: dict[int, bytes | int] = {PATH: b"2", UUID: os.urandom(16), CTRANSID: 1}
    start = command(SNAPSHOT, new | {CLONE_UUID: own, CLONE_CTRANSID: 1})
    outside = os.fsencode(tmp_path / "escaped")
    a.add_snapshot(data, "data", "2")
    snapshot = VolumeSnapshot(volume="data", id="2", parent_id="1")
    honest = zstd.decompress(stream_of(a, snapshot))

    def clone(source: bytes, path: bytes = b"file") -> bytes:
        where: dict[int, bytes | int] = {CLONE_UUID: source, CLONE_CTRANSID: 1, CLONE_PATH: path, CLONE_OFFSET: 0}
        return command(CLONE, {PATH: b"file", OFFSET: 4096, CLONE_LENGTH: 4096} | where)

    def write(path: bytes) -> bytes:
        return command(WRITE, {PATH: path, OFFSET: 0, DATA: b"x"})

    parent = os.fsencode(f"../{subvolumes.path_in_subvolume(b.snapshot_path('data', '1').parent)}1")
    hostile = {
        "another parent": forged(command(SNAPSHOT, new | {CLONE_UUID: other, CLONE_CTRANSID: 1})),
        "a clone of another volume": forged(start, clone(other)),
        "a clone by path": forged(start, clone(own, b"../../other/1/file")),
        "a file outside": forged(start, command(MKFILE, {PATH: b"../" * 30 + outside, INODE: 300})),
        "a device": forged(start, write(b"device")),
        "the parent's device": forged(start, write(parent + b"/device")),
        "the parent's file": forged(start, write(parent + b"/file")),
        "a renamed parent": forged(start, command(RENAME, {PATH: parent, PATH_TO: parent + b"x"})),
        "a link in its place": forged(
            command(SUBVOL, new | {PATH: b"x"}),
            command(SYMLINK, {PATH: b"../2", INODE: 300, PATH_LINK: os.fsencode(b.snapshot_path("other", "1"))}),
        ),
        "a second subvolume": forged(start, command(SUBVOL, new | {PATH: b"3"})),
        "space without data": forged(start, command(FALLOCATE, {PATH: b"file"})),
        "cut": zstd.compress(honest[:-10]),
        "damaged": zstd.compress(honest[:30] + b"\xff" + honest[31:]),
        "not compressed": honest,
        "empty": b"",
    }
    for name, stream in hostile.items():
        with pytest.raises(RelayFailed) as refusal:
            receive(b, snapshot, stream)
        assert refusal.value.code == "INVALID_ARGUMENT", name
        assert (b.snapshots("data"), list((b.path / "staging").iterdir())) == (["1"], []), name
    assert not (tmp_path / "escaped").exists()
    assert (b.snapshot_path("data", "1") / "file").read_bytes() == (data / "file").read_bytes()
    receive(b, snapshot, forged(start, clone(own), write(b"file")))
    assert b.snapshots("data") == ["1", "2"]


def write_zeros(path: Path, *, mebibytes: int) -> None:
    # In User Mode Linux, each page of a buffer of zeros counts against the host's vm.max_map_count.
    with path.open("wb") as file:
        for _ in range(mebibytes):
            file.write(bytes(1 << 20))


def test_a_stream_cannot_fill_the_pool(pools: tuple[Pool, Pool]) -> None:
    """It is ended while the tasks of that node still have room, however well it compresses."""
    a, b = pools
    data = new_data(a)
    write_zeros(data / "zeros", mebibytes=200)
    write_zeros(b.path / "volumes/ballast", mebibytes=150)
    with pytest.raises(NoSpace):
        ship(a, b, data, "1")
    assert not b.snapshots("data")
