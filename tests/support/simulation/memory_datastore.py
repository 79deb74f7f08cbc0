"""An in-memory datastore whose log survives manager restarts and which can lose write outcomes."""

import asyncio
import random
from collections.abc import AsyncIterator

from orch_consensus.datastore import (
    Applied,
    DatastoreStatus,
    LeadershipChange,
    Member,
    MembershipChange,
    Role,
    StateMachine,
)
from orch_consensus.errors import DatastoreStopped, ExternalDatastoreError, MembershipError, ProposalOutcomeUnknown
from orch_raft.quorum import MajorityQuorum


class SharedLog:
    """The state that survives a manager restart."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self.term = 1


class MemoryDatastore:
    """A `Datastore` backed by a `SharedLog`.

    Args:
        log: the committed entries.
        machine: the state machine that applies them.
        rng: decides commit latencies and which outcomes are lost.
        lost_outcomes: the fraction of writes that raise ProposalOutcomeUnknown, whether or not they were applied.
    """

    quorum = MajorityQuorum()

    def __init__(
        self, log: SharedLog, machine: StateMachine, rng: random.Random, *, lost_outcomes: float = 0.0
    ) -> None:
        self._log = log
        self._machine = machine
        self._rng = rng
        self.lost_outcomes = lost_outcomes
        #: While this is set, every write fails with it.
        self.problem: ExternalDatastoreError | None = None
        self.refused_writes = 0
        self._running = False
        self._stopped = asyncio.Event()

    async def start(self) -> None:
        """Replays the log."""
        self._log.term += 1
        for number, data in enumerate(self._log.entries):
            if data:
                self._machine.apply(number + 2, self._log.term, data)
        self._running = True

    async def stop(self) -> None:
        """Refuses writes from now on."""
        self._running = False
        self._stopped.set()

    async def wait_stopped(self) -> None:
        """Waits until the datastore has stopped."""
        await self._stopped.wait()

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """Applies an entry after a short while."""
        del timeout_s
        await asyncio.sleep(self._rng.uniform(0.0005, 0.004))
        if not self._running:
            raise DatastoreStopped("the simulation stopped it")
        if self.problem is not None:
            self.refused_writes += 1
            raise self.problem
        lost = bool(data) and self._rng.random() < self.lost_outcomes
        if lost and self._rng.random() < 0.5:
            raise ProposalOutcomeUnknown("the simulation says so, and it was not written")
        self._log.entries.append(data)
        index = len(self._log.entries) + 1
        result = self._machine.apply(index, self._log.term, data) if data else None
        if lost:
            raise ProposalOutcomeUnknown("the simulation says so, and it was written")
        return Applied(index, self._log.term, result)

    async def read_barrier(self) -> int:
        """Returns immediately, because every entry is already applied."""
        return len(self._log.entries) + 1

    @property
    def term(self) -> int:
        """The current term."""
        return self._log.term

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return self.status().members

    def status(self) -> DatastoreStatus:
        """Returns the status of a single-member leader."""
        index = len(self._log.entries) + 1
        members = (Member(1, "node"),)
        return DatastoreStatus(
            1, Role.LEADER, self._log.term, 1, index, index, index, 1, 0, members, problem=self.problem
        )

    async def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Reports leadership until the datastore stops."""
        yield LeadershipChange(self._log.term, is_leader=True, leader_id=1)
        await self._stopped.wait()

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Always fails, because the datastore has a single member."""
        del timeout_s
        raise MembershipError(f"cannot {change.action.value} a member: this datastore serves a single manager")

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """Always fails, because the datastore has a single member."""
        del timeout_s
        raise MembershipError(
            f"cannot transfer the leadership to {to_raft_id:x}: this datastore serves a single manager"
        )
