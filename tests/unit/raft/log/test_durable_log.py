"""The durable log keeps acknowledged data through power loss, torn writes and disk failures."""

import contextlib
import random
from pathlib import Path

import pytest

from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import DurabilityLost, EncryptionKeyError, LogCorrupt
from orch_consensus.keys import Keyring
from orch_raft.log.durable import DurableLog
from orch_raft.log.records import HardState, ReceivedMark
from support.raft.sample_log import DIRECTORY, KEYS, OPTIONS, entry, make_disk, make_log
from support.raft.simulated_disk import PowerLossError, SimulatedDisk


class Writer:
    """Writes a deterministic sequence of batches and records which were started and acknowledged."""

    def __init__(self) -> None:
        self.started: list[list[Entry]] = []
        self.acknowledged = 0
        self.terms_started = [0]
        self.terms_acknowledged = 0

    def write(self, log: DurableLog, batches: int, seed: int = 1, *, release: bool = True) -> None:
        """Appends batches of varying sizes across several terms and segments."""
        rng = random.Random(seed)
        index = 1
        for number in range(batches):
            entries = []
            for _ in range(rng.randint(1, 4)):
                index += 1
                entries.append(entry(index, term=1 + number // 5, size=rng.choice((0, 30, 600, 1500))))
            while sum(len(stored.data) for stored in entries) > OPTIONS.max_batch_bytes:
                entries.pop()
                index -= 1
            self.started.append(entries)
            term = 1 + number // 5
            self.terms_started.append(term)
            log.append(entries, HardState(term, 7, index - 1) if number % 5 == 0 else None)
            self.acknowledged = len(self.started)
            self.terms_acknowledged = term
            if release and number % 10 == 9:
                log.release(index - 6)

    def check(self, entries: tuple[Entry, ...], hard_state: HardState) -> None:
        """Checks that recovery returned whole, unaltered batches, including all acknowledged ones."""
        boundaries = {1: 0}
        written: dict[int, Entry] = {}
        for number, batch in enumerate(self.started, start=1):
            written.update({stored.index: stored for stored in batch})
            boundaries[batch[-1].index] = number
        last_index = entries[-1].index if entries else 1
        assert last_index in boundaries, "a batch was recovered in part"
        assert boundaries[last_index] >= self.acknowledged
        first_index = entries[0].index if entries else 2
        assert [written[index] for index in range(first_index, last_index + 1)] == list(entries)
        assert hard_state.term in self.terms_started
        assert hard_state.term >= self.terms_acknowledged


def snapshot_index_for(writer: Writer) -> int:
    """Returns the snapshot index implied by the releases in `Writer.write`."""
    released = [batch for number, batch in enumerate(writer.started) if number % 10 == 9]
    return released[-1][-1].index - 6 if released else 1


def test_log_round_trip() -> None:
    """A reopened log with several segments has the same entries and hard state."""
    disk, writer = make_disk(), Writer()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, 9)
    log.close()
    assert len(log._segments) > 1
    recovered = make_log(disk).recover(1)
    assert recovered.entries == tuple(stored for batch in writer.started for stored in batch)
    assert recovered.hard_state.term == 2


def test_power_loss_keeps_acknowledged_entries() -> None:
    """After a power loss in any operation, the log has all acknowledged entries and is writable."""
    disk, writer = make_disk(), Writer()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, 25)
    total = len(disk.operations)
    assert {"create", "write", "sync", "rename", "sync directory", "truncate", "remove"} <= set(disk.operations)
    for at in range(1, total + 1):
        dying, writer = make_disk(power_loss_at=at), Writer()
        log = make_log(dying)
        log.recover(1)
        with pytest.raises(PowerLossError):
            writer.write(log, 25)
        for seed in range(3):
            disk = dying.after_power_loss(random.Random(f"{at} {seed}"))
            snapshot_index = snapshot_index_for(writer)
            log = make_log(disk)
            recovered = log.recover(snapshot_index)
            writer.check(recovered.entries, recovered.hard_state)
            last_index = max(recovered.entries[-1].index if recovered.entries else 1, snapshot_index)
            more = entry(last_index + 1, term=recovered.hard_state.term)
            log.append([more])
            assert make_log(disk.after_power_loss(random.Random(seed))).recover(snapshot_index).entries[-1] == more


@pytest.mark.parametrize("first_at", range(12, 60, 5))
def test_power_loss_during_recovery(first_at: int) -> None:
    """A second power loss during recovery loses no acknowledged entries."""
    dying, writer = make_disk(power_loss_at=first_at), Writer()
    log = make_log(dying)
    log.recover(1)
    with pytest.raises(PowerLossError):
        writer.write(log, 25, release=False)
    acknowledged = [stored for batch in writer.started[: writer.acknowledged] for stored in batch]
    for seed in range(4):
        disk = dying.after_power_loss(random.Random(seed))
        for at in range(1, 12):
            again = disk.clone()
            again.power_loss_at = at
            with contextlib.suppress(PowerLossError):
                log = make_log(again)
                last_index = make_log(disk.clone()).recover(1).entries[-1].index
                log.recover(1)
                log.append([entry(last_index + 1, term=9)], HardState(9, 7, 1))
            recovered = make_log(again.after_power_loss(random.Random(seed))).recover(1)
            assert list(recovered.entries[: len(acknowledged)]) == acknowledged


def test_disk_failure_stops_log() -> None:
    """After any failed operation, the log refuses writes and keeps the acknowledged entries."""
    disk, writer = make_disk(), Writer()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, 12)
    for at in range(1, len(disk.operations) + 1):
        failing, writer = make_disk(fail_at=at), Writer()
        log = make_log(failing)
        log.recover(1)
        with pytest.raises(DurabilityLost, match="this process must stop"):
            writer.write(log, 12)
        with pytest.raises(DurabilityLost):
            log.append([entry(999)])
        recovered = make_log(failing.after_power_loss(random.Random(at))).recover(snapshot_index_for(writer))
        writer.check(recovered.entries, recovered.hard_state)


def small_log() -> tuple[SimulatedDisk, Path, list[Entry], list[int]]:
    """Writes one segment and returns the disk, its path, its entries and the end offset of each frame."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    entries, ends = [], []
    path = DIRECTORY / "0000000000000001.log"
    for position, size in enumerate((0, 1, 17, 300, 700, 5, 90)):
        entries.append(entry(2 + position, size=size))
        log.append([entries[-1]], HardState(1, 7, 1))
        ends.append(len(bytes(disk.inode(path).content).rstrip(b"\0")))
    return disk, path, entries, ends


@pytest.mark.slow
def test_truncation_recovers_exact_prefix() -> None:
    """If the last segment is truncated or zeroed at any offset, exactly the earlier records survive."""
    disk, path, entries, ends = small_log()
    whole = bytes(disk.inode(path).content)
    header_bytes = 64
    for cut in range(header_bytes, ends[-1] + 1):
        for content in (whole[:cut], whole[:cut] + bytes(len(whole) - cut)):
            damaged = make_disk()
            damaged.create(path)
            damaged.inode(path).content[:] = content
            recovered = make_log(damaged).recover(1)
            expected = [stored for stored, end in zip(entries, ends, strict=True) if end <= cut]
            assert list(recovered.entries) == expected, f"cut at {cut}"


@pytest.mark.long
def test_every_bit_flip_is_detected() -> None:
    """Any bit flip is reported with its file and offset, and the file is not modified."""
    disk, path, _, ends = small_log()
    whole = bytes(disk.inode(path).content)
    for bit in range(ends[-1] * 8):
        damaged = make_disk()
        damaged.create(path)
        content = damaged.inode(path).content
        content[:] = whole
        content[bit // 8] ^= 1 << bit % 8
        before = bytes(content)
        with pytest.raises((LogCorrupt, EncryptionKeyError)) as caught:
            make_log(damaged).recover(1)
        assert str(path) in str(caught.value), f"bit {bit}"
        assert bytes(damaged.inode(path).content) == before
        if isinstance(caught.value, LogCorrupt):
            assert caught.value.offset_bytes <= bit // 8


def test_flipped_bits_after_the_end_are_harmless() -> None:
    """A bit flip in unwritten space has no effect."""
    disk, path, entries, ends = small_log()
    for bit in range(ends[-1] * 8, (ends[-1] + 64) * 8):
        damaged = disk.clone()
        damaged.inode(path).content[bit // 8] ^= 1 << bit % 8
        assert list(make_log(damaged).recover(1).entries) == entries


def test_a_sector_lost_before_the_last_record_is_refused() -> None:
    """A zeroed record followed by a valid one is corruption, not a torn tail."""
    disk, path, _, ends = small_log()
    damaged = disk.clone()
    damaged.inode(path).content[ends[3] - 200 : ends[3]] = bytes(200)
    with pytest.raises(LogCorrupt, match="a valid one follows at byte"):
        make_log(damaged).recover(1)


def many_segments() -> tuple[SimulatedDisk, list[Path]]:
    disk, writer = make_disk(), Writer()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, 18, release=False)
    log.close()
    paths = [DIRECTORY / name for name in disk.list(DIRECTORY)]
    assert len(paths) >= 3
    return disk, paths


def test_missing_segment_is_named() -> None:
    """Recovery fails and names a segment missing from the middle of the log."""
    disk, paths = many_segments()
    disk.remove(paths[1])
    with pytest.raises(LogCorrupt, match=paths[1].name):
        make_log(disk).recover(1)


def test_a_missing_first_segment_is_refused() -> None:
    """Recovery fails and names the entries missing between the snapshot and the log."""
    disk, paths = many_segments()
    disk.remove(paths[0])
    with pytest.raises(LogCorrupt, match=r"entries 2 to \d+ are missing after the snapshot"):
        make_log(disk).recover(1)


def test_snapshot_without_log_is_refused() -> None:
    """A snapshot without a log is refused, because the vote has been lost."""
    with pytest.raises(LogCorrupt, match="no segment"):
        make_log(make_disk()).recover(500)


def test_truncated_earlier_segment_is_refused() -> None:
    """Recovery fails and names a truncated segment that is not the last."""
    disk, paths = many_segments()
    content = disk.inode(paths[0]).content
    del content[len(content) // 2 :]
    with pytest.raises(LogCorrupt, match=f"{paths[0].name} .* truncated, but later segments exist"):
        make_log(disk).recover(1)


def test_a_vote_lost_at_the_end_of_a_segment_is_noticed() -> None:
    """Sequence numbers reveal a record missing from the end of a segment, even one without entries."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(2)], HardState(1, 7, 1))
    path = DIRECTORY / disk.list(DIRECTORY)[0]
    end = len(bytes(disk.inode(path).content).rstrip(b"\0"))
    log.append([], HardState(5, 8, 1))
    log.change_key(KEYS)  # starts another segment
    del disk.inode(path).content[end:]
    with pytest.raises(LogCorrupt, match=f"{path.name} at byte {end}: the last 1 records are missing"):
        make_log(disk).recover(1)


def test_records_moved_between_files_are_refused() -> None:
    """A frame copied to another place or segment is not accepted as a record."""
    disk, path, _, ends = small_log()
    damaged = disk.clone()
    content = damaged.inode(path).content
    content[ends[-1] : ends[-1] + ends[0] - 64] = content[64 : ends[0]]
    with pytest.raises(LogCorrupt, match="checksum"):
        make_log(damaged).recover(1)


def test_wrong_key_is_refused() -> None:
    """A log cannot be read with the wrong key, and the error names the required one."""
    disk, _, _, _ = small_log()
    message = rf"cannot decrypt .+: it needs encryption key {KEYS.current_id.hex()}, but the key file contains \w+"
    with pytest.raises(EncryptionKeyError, match=message):
        make_log(disk, Keyring.generate()).recover(1)


def test_log_is_encrypted() -> None:
    """Entry data does not appear in plaintext on disk."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([Entry(2, 1, EntryKind.COMMAND, b"correct horse battery staple " * 10)], HardState(1, 7, 1))
    for name in disk.list(DIRECTORY):
        assert b"correct horse" not in disk.read(DIRECTORY / name)


def test_rewritten_index_replaces_suffix() -> None:
    """An entry at an existing index replaces the log from that index onwards."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(2), entry(3), entry(4)], HardState(1, 7, 1))
    log.append([entry(3, term=2)], HardState(2, 7, 2))
    assert make_log(disk).recover(1).entries == (entry(2), entry(3, term=2))


def test_received_snapshot_resets_log() -> None:
    """A snapshot mark discards all entries written before it, even those with a higher index."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(index) for index in range(2, 7)], HardState(1, 7, 1))
    log.append([], HardState(3, 0, 4), ReceivedMark(4, 2))
    recovered = make_log(disk).recover(4)
    assert recovered.entries == ()
    assert recovered.received == ReceivedMark(4, 2)
    assert recovered.hard_state == HardState(3, 0, 4)
    log.append([entry(5, term=3)])
    assert make_log(disk).recover(4).entries == (entry(5, term=3),)


def test_a_gap_is_refused() -> None:
    """Recovery fails and names the entries missing from the middle of the log."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(2), entry(3)], HardState(1, 7, 1))
    log.append([entry(90)])
    with pytest.raises(LogCorrupt, match="entries 4 to 89 are missing"):
        make_log(disk).recover(3)


def test_a_large_append_is_split_into_batches() -> None:
    """An append larger than one batch is split and recovered completely."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    entries = tuple(entry(2 + number, size=1500) for number in range(50))
    log.append(entries, HardState(1, 7, 1))
    assert disk.operations.count("sync") > 15
    assert make_log(disk).recover(1).entries == entries


def test_release_keeps_every_entry_after_the_index() -> None:
    """Releasing segments keeps the hard state and all entries after the index."""
    whole, writer = make_disk(), Writer()
    log = make_log(whole)
    log.recover(1)
    writer.write(log, 18, release=False)
    segments = len(log._segments)
    last_index = writer.started[-1][-1].index
    for through_index in range(1, last_index + 1):
        disk = whole.clone()
        log = make_log(disk)
        log.recover(1)
        log.release(through_index)
        recovered = make_log(disk).recover(through_index)
        assert recovered.entries[0].index <= through_index + 1
        assert recovered.entries[-1].index == last_index
        assert recovered.hard_state.term == 4
    assert len(log._segments) == 1 < segments


def test_power_loss_while_releasing_leaves_no_gap() -> None:
    """The log is recoverable after a power loss at any point while segments are removed."""
    whole, writer = make_disk(), Writer()
    log = make_log(whole)
    log.recover(1)
    writer.write(log, 40, release=False)
    last_index = writer.started[-1][-1].index
    for at in range(1, 40):
        dying = whole.clone()
        log = make_log(dying)
        log.recover(1)
        dying.operations.clear()
        dying.power_loss_at = at
        try:
            log.release(last_index)
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(10):
            recovered = make_log(dying.after_power_loss(random.Random(f"{at} {seed}"))).recover(last_index)
            assert recovered.entries[-1].index == last_index
        if done:
            assert dying.operations.count("remove") >= 3
            return
    pytest.fail("the release never completed")


def test_a_log_restarts_on_a_full_disk() -> None:
    """Restarts need no free space, whether they follow a clean stop, a crash or a torn write."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(2)], HardState(1, 7, 1))
    disk.is_full = True
    for index in range(3, 15):
        if index % 3 == 0:
            log.close()
        elif index % 3 == 1:
            content = disk.inode(DIRECTORY / "0000000000000001.log").content
            start = len(content.rstrip(b"\0")) + 512
            content[start : start + 512] = b"x" * 512
        log = make_log(disk)
        assert log.recover(1).entries == tuple(map(entry, range(2, index)))
        log.append([entry(index)])


def test_a_full_disk_leaves_room_beyond_the_current_segment() -> None:
    """The reserve takes over when a segment ends on a full disk, and is renewed once there is room."""
    disk = make_disk()
    log = make_log(disk)
    log.recover(1)
    log.append([entry(2)], HardState(1, 7, 1))
    for _ in range(2):
        disk.is_full, segments = True, len(log._segments)
        while len(log._segments) == segments:
            log.append([entry(log.last_index + 1, size=1000)])
        written = log.last_index
        disk = disk.after_power_loss(random.Random(0))
        log = make_log(disk)
        assert log.recover(1).entries[-1].index == written
