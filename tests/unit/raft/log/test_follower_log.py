"""A follower's log, whose end is rewritten and replaced by snapshots, survives power loss and damage."""

import random
from pathlib import Path

import pytest

from orch_consensus.entries import Entry
from orch_consensus.errors import EncryptionKeyError, LogCorrupt
from orch_raft.log.durable import DurableLog
from orch_raft.log.records import HardState, ReceivedMark
from support.raft.sample_log import DIRECTORY, entry, make_disk, make_log
from support.raft.simulated_disk import PowerLossError, SimulatedDisk


class FollowerWriter:
    """Writes a follower's workload: appends, replaced suffixes and received snapshots.

    `states` holds (snapshot index, entries, hard state) for the empty log and after each append.
    """

    def __init__(self) -> None:
        self.states: list[tuple[int, tuple[Entry, ...], HardState]] = [(1, (), HardState())]
        self.acknowledged = 0

    def write(self, log: DurableLog, seed: int, appends: int = 25) -> None:
        rng = random.Random(seed)
        for number in range(appends):
            base, entries, hard_state = self.states[-1]
            last_index = entries[-1].index if entries else base
            term = hard_state.term
            kind = rng.choice(("append", "append", "replace", "receive")) if number else "append"
            mark = None
            changed = None
            if kind != "append" or number == 0:
                term += 1
                changed = HardState(term, rng.randrange(4), base)
            if kind == "replace" and entries:
                keep = rng.randrange(len(entries))
                last_index = base + keep
                entries = entries[:keep]
            elif kind == "receive":
                base = last_index + rng.randint(-len(entries) // 2, 5)
                base = max(base, self.states[-1][0] + 1)
                mark, entries, last_index = ReceivedMark(base, term), (), base
            count = rng.randint(0 if changed else 1, 3)
            new = [entry(last_index + n, term, rng.choice((0, 30, 600))) for n in range(1, count + 1)]
            if kind == "replace" and not new:
                new = [entry(last_index + 1, term)]
            self.states.append((base, (*entries, *new), changed or hard_state))
            log.append(new, changed, mark)
            self.acknowledged = len(self.states) - 1

    def check(self, disk: SimulatedDisk, *, at_least: int | None = None) -> HardState:
        """Checks that recovery returns a recorded state that includes all acknowledged appends."""
        log = make_log(disk)
        contents = log.read()
        snapshot_index = contents.received.index if contents.received else 1
        recovered = log.recover(snapshot_index, contents)
        found = (snapshot_index, recovered.entries, recovered.hard_state)
        first = self.acknowledged if at_least is None else at_least
        assert found in self.states[first:], f"not a state after append {first}"
        return recovered.hard_state


@pytest.mark.parametrize("seed", range(3))
def test_follower_log_survives_power_loss(seed: int) -> None:
    """A power loss while replacing suffixes or receiving snapshots leaves a consistent state."""
    disk, writer = make_disk(), FollowerWriter()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, seed)
    assert len({base for base, _, _ in writer.states}) > 3
    for at in range(1, len(disk.operations) + 1):
        dying, writer = make_disk(power_loss_at=at), FollowerWriter()
        log = make_log(dying)
        log.recover(1)
        with pytest.raises(PowerLossError):
            writer.write(log, seed)
        for retry in range(4):
            writer.check(dying.after_power_loss(random.Random(f"{at} {retry}")))


def follower_segment() -> tuple[SimulatedDisk, Path, FollowerWriter]:
    """Writes one segment with replaced suffixes and a received snapshot."""
    disk, writer = make_disk(), FollowerWriter()
    log = make_log(disk)
    log.recover(1)
    writer.write(log, seed=5, appends=9)
    names = [name for name in disk.list(DIRECTORY) if name.endswith(".log")]
    assert len(names) == 1
    assert any(base > 1 for base, _, _ in writer.states)
    return disk, DIRECTORY / names[0], writer


@pytest.mark.slow
def test_truncated_follower_log_is_consistent() -> None:
    """A follower's log truncated at any offset recovers to the state after some append."""
    disk, path, writer = follower_segment()
    whole = bytes(disk.inode(path).content)
    found = set()
    for cut in range(64, len(whole.rstrip(b"\0")) + 1):
        damaged = make_disk()
        damaged.create(path)
        damaged.inode(path).content[:] = whole[:cut] + bytes(len(whole) - cut)
        found.add(writer.check(damaged, at_least=0))
    assert len(found) > 3


@pytest.mark.long
def test_bit_flips_in_follower_log_are_detected() -> None:
    """A bit flip in a follower's log is reported with its file."""
    disk, path, _ = follower_segment()
    whole = bytes(disk.inode(path).content)
    for bit in range(0, len(whole.rstrip(b"\0")) * 8, 3):
        damaged = make_disk()
        damaged.create(path)
        content = damaged.inode(path).content
        content[:] = whole
        content[bit // 8] ^= 1 << bit % 8
        with pytest.raises((LogCorrupt, EncryptionKeyError)) as caught:
            make_log(damaged).read()
        assert str(path) in str(caught.value), f"bit {bit}"
