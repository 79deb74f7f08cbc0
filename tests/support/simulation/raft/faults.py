"""The faults of a simulation run.

Each seed draws its own mix, because some bugs only appear when particular faults are frequent.
"""

import random
from dataclasses import dataclass

from orch_raft.core.config import CoreConfig

#: Length of a tick in the simulation's units of time.
TICK = 10


@dataclass(frozen=True, slots=True)
class FaultMix:
    """Fault probabilities and other settings. Durations are in time units, `TICK` per tick."""

    #: Initial number of members.
    voters: int
    #: Probabilities per message.
    drop: float
    duplicate: float
    #: Maximum message delay. Values above 1 reorder messages.
    longest_delay: int
    #: Probability that a drop is reported to the sender.
    report_drops: float
    #: Maximum clock drift, as a fraction.
    tick_jitter: float
    #: Maximum duration of a sync.
    longest_sync: int
    #: Crash probabilities at each send and at each disk write or sync.
    crash_at_send: float
    crash_at_sync: float
    #: Whether a crash can leave part of a batch on disk.
    torn_batches: bool
    #: Probability that a sync fails, which stops the process.
    failed_sync: float
    #: Probability that a voter starts an election despite a live leader. This is safe and finds rare interleavings.
    forced_election: float
    #: Probability that a member notices another's crash.
    report_exits: float
    #: Probabilities per tick, from here through `propose`.
    false_exit: float
    leader_crash: float
    power_loss: float
    partition: float
    one_way: float
    transfer: float
    membership: float
    read: float
    propose: float
    #: Entries applied between snapshots.
    snapshot_every: int
    #: Entries kept before a snapshot.
    keep: int
    #: Probability that applying is delayed.
    slow_apply: float
    #: Whether to use very small size and flow control limits.
    small_windows: bool
    #: As in `CoreConfig`.
    lazy_commit: bool

    @classmethod
    def draw(cls, rng: random.Random) -> FaultMix:
        """Returns a random mix in which each fault is absent, rare or frequent."""

        def rate(rare: float, frequent: float) -> float:
            return rng.choice((0.0, rare, frequent))

        return cls(
            voters=rng.choice((3, 3, 3, 4, 5, 5, 6, 7)),
            drop=rate(0.02, 0.15),
            duplicate=rate(0.02, 0.15),
            longest_delay=rng.choice((1, 5, 20, 60)),
            report_drops=rng.choice((0.0, 1.0)),
            tick_jitter=rng.choice((0.0, 0.1, 0.4)),
            longest_sync=rng.choice((1, 5, 30, 80)),
            crash_at_send=rate(0.0005, 0.003),
            crash_at_sync=rate(0.001, 0.008),
            torn_batches=rng.random() < 0.5,
            failed_sync=rate(0.0005, 0.003),
            forced_election=rng.choice((0.0, 0.0, 0.05, 0.25)),
            report_exits=rng.choice((0.0, 0.5, 1.0)),
            false_exit=rate(0.005, 0.05),
            leader_crash=rate(0.01, 0.05),
            power_loss=rate(0.002, 0.01),
            partition=rate(0.01, 0.05),
            one_way=rate(0.01, 0.05),
            transfer=rate(0.005, 0.05),
            membership=rate(0.02, 0.2),
            read=rate(0.1, 0.6),
            propose=rng.choice((0.3, 0.7, 1.0)),
            snapshot_every=rng.choice((5, 20, 1000)),
            keep=rng.choice((0, 3, 20)),
            slow_apply=rate(0.1, 0.5),
            small_windows=rng.random() < 0.5,
            lazy_commit=rng.random() < 0.7,
        )

    @classmethod
    def calm(cls, *, longest_sync: int = 1) -> FaultMix:
        """Returns a fault-free mix for three members under load."""
        return cls(
            voters=3,
            drop=0,
            duplicate=0,
            longest_delay=3,
            report_drops=1,
            tick_jitter=0,
            longest_sync=longest_sync,
            crash_at_send=0,
            crash_at_sync=0,
            torn_batches=True,
            failed_sync=0,
            forced_election=0,
            report_exits=1,
            false_exit=0,
            leader_crash=0,
            power_loss=0,
            partition=0,
            one_way=0,
            transfer=0,
            membership=0,
            read=0.3,
            propose=1,
            snapshot_every=50,
            keep=5,
            slow_apply=0,
            small_windows=False,
            lazy_commit=True,
        )

    def core_config(self, raft_id: int) -> CoreConfig:
        """Returns the core configuration of a member."""
        if not self.small_windows:
            return CoreConfig(raft_id, lazy_commit=self.lazy_commit, promotion_lag_entries=10)
        return CoreConfig(
            raft_id,
            max_append_bytes=24,
            max_inflight_appends=3,
            max_inflight_bytes=64,
            max_uncommitted_bytes=400,
            max_apply_bytes=20,
            max_waiting_reads=4,
            memory_bytes=160,
            promotion_lag_entries=3,
            lazy_commit=self.lazy_commit,
        )
