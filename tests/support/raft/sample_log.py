"""A durable log on a simulated disk."""

import random
from pathlib import Path

from orch_consensus.entries import Entry, EntryKind
from orch_consensus.keys import Keyring
from orch_raft.limits import RaftOptions
from orch_raft.log.durable import DurableLog
from support.raft.simulated_disk import SimulatedDisk

DIRECTORY = Path("/log")
KEYS = Keyring.generate()
OPTIONS = RaftOptions(max_proposal_bytes=2048, max_batch_bytes=4096, max_batch_entries=8, segment_bytes=12 * 1024)


def make_disk(power_loss_at: int | None = None, fail_at: int | None = None) -> SimulatedDisk:
    disk = SimulatedDisk(power_loss_at, fail_at)
    disk.create_directory(DIRECTORY)
    return disk


def make_log(disk: SimulatedDisk, keys: Keyring = KEYS) -> DurableLog:
    return DurableLog(disk, DIRECTORY, keys, OPTIONS)


def entry(index: int, term: int = 1, size: int = 40) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, random.Random(index).randbytes(size))
