"""Tests for locking and rotating the data encryption keys."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.datastore import Member, Observer
from orch_consensus.errors import StateLocked
from orch_consensus.key_file import create_key_file, read_key_file, write_key_file
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, check_unlock_key, is_locked, open_storage
from support.raft.counting_machine import CountingMachine
from support.raft.simulated_disk import PowerLossError, SimulatedDisk

DIRECTORY = Path("/keys")
MEMBER = Member(3, "node-3")
UNLOCK = random.Random(1).randbytes(32)
OTHER = random.Random(2).randbytes(32)
TIMEOUT_S = 20.0


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


def test_locked_directory_needs_unlock_key(tmp_path: Path) -> None:
    """A locked directory opens only with its current unlock key, until autolock is turned off."""

    async def body() -> None:
        directory = tmp_path / "raft"
        bootstrap_cluster(directory, MEMBER)
        datastore = EmbeddedDatastore(directory, CountingMachine())
        await datastore.start()
        await datastore.propose(b"one", timeout_s=TIMEOUT_S)
        plain = (directory / "data.key").read_text()
        await datastore.set_unlock_key(UNLOCK)
        await datastore.propose(b"two", timeout_s=TIMEOUT_S)
        await datastore.stop()
        assert is_locked(directory)
        encrypted = (directory / "data.key").read_text()
        assert plain.split()[1] not in encrypted
        assert (directory / "data.key").stat().st_mode & 0o777 == 0o600
        for wrong, reason in ((None, "requires the unlock key"), (OTHER, "is incorrect")):
            with pytest.raises(StateLocked, match=reason):
                await EmbeddedDatastore(directory, CountingMachine(), unlock_key=wrong).start()
        with pytest.raises(StateLocked):
            check_unlock_key(directory, OTHER)
        check_unlock_key(directory, UNLOCK)
        machine = CountingMachine()
        datastore = EmbeddedDatastore(directory, machine, unlock_key=UNLOCK)
        await datastore.start()
        assert machine.commands == [b"one", b"two"]
        await datastore.set_unlock_key(OTHER)
        await datastore.stop()
        with pytest.raises(StateLocked):
            await EmbeddedDatastore(directory, CountingMachine(), unlock_key=UNLOCK).start()
        datastore = EmbeddedDatastore(directory, CountingMachine(), unlock_key=OTHER)
        await datastore.start()
        await datastore.set_unlock_key(None)
        await datastore.stop()
        assert not is_locked(directory)

    run(body)


def test_rotation_retires_old_key(tmp_path: Path) -> None:
    """After a rotation, no file uses the old key and no data is lost."""

    async def body() -> None:
        directory = tmp_path / "raft"
        bootstrap_cluster(directory, MEMBER, unlock_key=UNLOCK)
        datastore = EmbeddedDatastore(directory, CountingMachine(), unlock_key=UNLOCK)
        await datastore.start()
        old = datastore._opened()[0].keyring
        for number in range(50):
            await datastore.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        writes = [asyncio.create_task(datastore.propose(b"more %d" % n, timeout_s=TIMEOUT_S)) for n in range(100)]
        await datastore.rotate_encryption_key()
        await asyncio.gather(*writes)
        new = datastore._opened()[0].keyring
        assert len(new.key_ids) == 1
        assert new.key_ids != old.key_ids
        await datastore.stop()
        (old_id,) = old.key_ids
        for path in (*(directory / "log").iterdir(), *(directory / "snapshots").iterdir()):
            assert old_id not in path.read_bytes()
        machine = CountingMachine()
        datastore = EmbeddedDatastore(directory, machine, unlock_key=UNLOCK)
        await datastore.start()
        assert len(machine.commands) == 150
        await datastore.stop()

    run(body)


def test_interrupted_rotation_resumes(tmp_path: Path) -> None:
    """A rotation interrupted before its snapshot completes after a restart."""

    async def body() -> None:
        directory = tmp_path / "raft"
        bootstrap_cluster(directory, MEMBER)
        datastore = EmbeddedDatastore(directory, CountingMachine())
        await datastore.start()
        await datastore.propose(b"one", timeout_s=TIMEOUT_S)
        await datastore.stop()
        storage, _ = open_storage(directory, options=RaftOptions(), observer=Observer())
        storage.rotate_encryption_key()
        assert storage.has_old_keys
        storage.close()
        machine = CountingMachine()
        datastore = EmbeddedDatastore(directory, machine)
        await datastore.start()
        await datastore.propose(b"two", timeout_s=TIMEOUT_S)
        storage = datastore._opened()[0]
        async with asyncio.timeout(TIMEOUT_S):
            while storage.has_old_keys:  # noqa: ASYNC110  # there is no event to wait for
                await asyncio.sleep(0.01)
        await datastore.stop()
        machine = CountingMachine()
        datastore = EmbeddedDatastore(directory, machine)
        await datastore.start()
        assert machine.commands == [b"one", b"two"]
        await datastore.stop()

    run(body)


def test_key_file_write_is_atomic() -> None:
    """A power loss while writing the key file leaves either the old or the new file."""
    for at in range(1, 30):
        disk = SimulatedDisk()
        disk.create_directory(DIRECTORY)
        old = create_key_file(disk, DIRECTORY / "data.key", UNLOCK)
        new = old.with_new_key()
        disk.operations.clear()
        disk.power_loss_at = at
        try:
            write_key_file(disk, DIRECTORY / "data.key", new, OTHER)
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(5):
            after = disk.after_power_loss(random.Random(f"{at} {seed}"))
            found = []
            for unlock_key in (UNLOCK, OTHER):
                try:
                    found.append(read_key_file(after, DIRECTORY / "data.key", unlock_key))
                except StateLocked:
                    continue
            assert found == [new] or (found == [old] and not done)
        if done:
            return
    pytest.fail("the write never completed")


def test_bit_flip_never_yields_wrong_key() -> None:
    """A bit flip in an encrypted key file never produces a wrong key."""
    disk = SimulatedDisk()
    disk.create_directory(DIRECTORY)
    create_key_file(disk, DIRECTORY / "data.key", UNLOCK)
    whole = bytes(disk.inode(DIRECTORY / "data.key").content)
    keyring = read_key_file(disk, DIRECTORY / "data.key", UNLOCK)
    for bit in range(len(whole) * 8):
        content = bytearray(whole)
        content[bit // 8] ^= 1 << bit % 8
        disk.inode(DIRECTORY / "data.key").content[:] = content
        try:
            found = read_key_file(disk, DIRECTORY / "data.key", UNLOCK)
        except Exception as error:
            assert "cannot" in str(error)  # noqa: PT017  # several error types are valid
        else:
            assert found == keyring, "only changes to case or whitespace may be accepted"


def test_a_short_unlock_key_is_refused(tmp_path: Path) -> None:
    """An unlock key shorter than 16 bytes is rejected."""
    with pytest.raises(ValueError, match="at least 16 bytes"):
        bootstrap_cluster(tmp_path / "raft", MEMBER, unlock_key=b"guess")
