"""Tracks proposals from submission until they are applied."""

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Iterator

from orch_consensus.datastore import Applied
from orch_consensus.entries import Entry
from orch_consensus.errors import ProposalError, ProposalOutcomeUnknown


class Proposal:
    """A pending write: the data proposed for a log entry, its deadline and the future its caller awaits."""

    __slots__ = ("data", "deadline_s", "index", "outcome", "started_s", "term", "timeout_s")

    def __init__(self, data: bytes, outcome: asyncio.Future[Applied], timeout_s: float) -> None:
        self.data = data
        self.outcome = outcome
        self.timeout_s = timeout_s
        self.started_s = time.monotonic()
        self.deadline_s = self.started_s + timeout_s
        self.index = 0
        self.term = 0

    def fail(self, error: Exception) -> None:
        """Fails the proposal if its caller is still waiting."""
        if not self.outcome.done():
            self.outcome.set_exception(error)


class ProposalTracker:
    """Tracks this member's pending proposals until they are applied, fail or time out.

    A proposal is first `waiting` in a queue. Once it has been appended to the log it is *in flight*, and is kept in
    index order until its entry is applied.
    """

    def __init__(self) -> None:
        self.waiting: deque[Proposal] = deque()
        self._in_flight: deque[Proposal] = deque()
        self._next_deadline_s = float("inf")

    def __len__(self) -> int:
        return len(self.waiting) + len(self._in_flight)

    def __iter__(self) -> Iterator[Proposal]:
        return itertools.chain(self._in_flight, self.waiting)

    def add(self, proposal: Proposal) -> None:
        """Queues a proposal to be appended to the log."""
        self.waiting.append(proposal)
        self._next_deadline_s = min(self._next_deadline_s, proposal.deadline_s)

    def take_batch(self, max_entries: int, max_bytes: int) -> list[Proposal]:
        """Removes the next batch of proposals from the queue and returns it.

        Proposals that were cancelled or have expired are dropped. The first proposal is taken even if it exceeds
        `max_bytes`.
        """
        batch: list[Proposal] = []
        size_bytes = 0
        waiting = self.waiting
        while waiting and len(batch) < max_entries:
            proposal = waiting[0]
            if proposal.outcome.done():
                waiting.popleft()
                continue
            size_bytes += len(proposal.data)
            if batch and size_bytes > max_bytes:
                break
            batch.append(waiting.popleft())
        return batch

    def put_back(self, batch: list[Proposal]) -> None:
        """Puts a batch that could not be appended back at the front of the queue."""
        self.waiting.extendleft(reversed(batch))

    def written(self, batch: list[Proposal], first_index: int, term: int) -> None:
        """Marks a batch of proposals as in flight, with consecutive log indexes from `first_index`."""
        for index, proposal in enumerate(batch, first_index):
            proposal.index, proposal.term = index, term
        self._in_flight.extend(batch)

    def put_in_flight(self, proposal: Proposal, index: int, term: int) -> None:
        """Marks a proposal as in flight that bypassed the queue, such as a membership change."""
        proposal.index, proposal.term = index, term
        self._in_flight.append(proposal)
        self._next_deadline_s = min(self._next_deadline_s, proposal.deadline_s)

    def resolve(self, entry: Entry, result: object) -> None:
        """Completes the in-flight proposal that belongs to an applied entry, if this member proposed it.

        Any other in-flight proposal at or before the entry's index was overwritten by another leader, and fails with
        `ProposalOutcomeUnknown`.
        """
        in_flight = self._in_flight
        while in_flight and in_flight[0].index <= entry.index:
            proposal = in_flight.popleft()
            if (proposal.index, proposal.term) != (entry.index, entry.term):
                proposal.fail(ProposalOutcomeUnknown("it was replaced by another leader's entry"))
            elif not proposal.outcome.done():
                proposal.outcome.set_result(Applied(entry.index, entry.term, result))

    def expire(self, now_s: float) -> None:
        """Fails the proposals whose deadline has passed with `ProposalOutcomeUnknown`."""
        if now_s < self._next_deadline_s:
            return
        self._next_deadline_s = float("inf")
        for proposal in (*self.waiting, *self._in_flight):
            if proposal.outcome.done():
                continue
            if proposal.deadline_s <= now_s:
                proposal.fail(ProposalOutcomeUnknown(f"it was not committed within {proposal.timeout_s:g} s"))
            else:
                self._next_deadline_s = min(self._next_deadline_s, proposal.deadline_s)

    def drop_in_flight(self, reason: str) -> None:
        """Fails all in-flight proposals with `ProposalOutcomeUnknown`."""
        while self._in_flight:
            self._in_flight.popleft().fail(ProposalOutcomeUnknown(reason))

    def refuse_waiting(self, error: ProposalError) -> None:
        """Fails all proposals that have not been appended yet."""
        while self.waiting:
            self.waiting.popleft().fail(error)
