"""Tracks which nodes may still send new connections to stopping tasks.

A task is removed from every node's load balancer before it stops. The tasks of one topic and one broadcast form a
round, which each follower confirms once. After the last confirmation their own nodes may proceed. A detached follower
confirms in its next session, or is no longer waited for once it is down. A lost confirmation is harmless, because no
node waits longer than the task's stop delay.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

#: A node that never confirms forgets older rounds, whose tasks have long stopped.
_ROUNDS_KEPT: Final = 256
#: How long a node that has been told what it follows, but does not confirm it, holds up the drains of other services.
_DOUBT_S: Final = 30.0


@dataclass
class _Round:
    number: int
    task_ids: Collection[str]
    waiting: int


class _Request(NamedTuple):
    """An assignment set that a node must confirm, and the latest round that this settles."""

    set_number: int
    round_number: int


@dataclass(slots=True)
class _Debt:
    """What one node has yet to confirm."""

    rounds: deque[_Round] = field(default_factory=lambda: deque(maxlen=_ROUNDS_KEPT))
    #: The requests of this session.
    asked: deque[_Request] = field(default_factory=lambda: deque(maxlen=_ROUNDS_KEPT))


class DrainTracker:
    """The draining tasks and the confirmations that they are waiting for."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._number = 0
        self._debts: dict[str, _Debt] = {}
        #: The nodes that may send traffic to any task, until they confirm this round.
        self._doubted: dict[str, int] = {}
        #: When each of them was first asked to.
        self._asked_s: dict[str, float] = {}
        #: The round that releases each task. It lasts only while some node owes it.
        self._round_of: WeakValueDictionary[str, _Round] = WeakValueDictionary()

    @property
    def debtors(self) -> Collection[str]:
        """The nodes that have something to confirm."""
        return self._debts.keys()

    def doubt(self, node_ids: Collection[str]) -> None:
        """Makes all drains wait for these nodes, until they have confirmed what they follow now.

        A new leader does not know what the nodes have been told. And when a service moves to another topic, the
        followers of the old one still have its tasks.
        """
        self._add_round((), node_ids)
        for node_id in node_ids:
            self._doubted[node_id] = self._number
            self._asked_s.pop(node_id, None)

    def start(self, task_ids: Collection[str], followers: set[str]) -> set[str]:
        """Starts a round for tasks whose removal has been published. Returns the nodes that must confirm it."""
        for node_id in [key for key, at_s in self._asked_s.items() if self._now_s() > at_s + _DOUBT_S]:
            del self._doubted[node_id], self._asked_s[node_id]
        node_ids = followers | self._doubted.keys()
        self._add_round(task_ids, node_ids)
        return node_ids

    def cancel(self, task_id: str) -> None:
        """Keeps the confirmations of a task's earlier removal from releasing it, because it has had traffic since."""
        self._round_of.pop(task_id, None)

    def _add_round(self, task_ids: Collection[str], node_ids: Collection[str]) -> None:
        self._number += 1
        added = _Round(self._number, task_ids, len(node_ids))
        self._round_of.update(dict.fromkeys(task_ids, added))
        for node_id in node_ids:
            if node_id not in self._debts:
                self._debts[node_id] = _Debt()
            self._debts[node_id].rounds.append(added)

    def mark_sent(self, node_id: str, number: int) -> bool:
        """Records that assignment set `number` brings a node up to date. Returns whether it must be confirmed."""
        debt = self._debts.get(node_id)
        if debt is None:
            return False
        latest = debt.rounds[-1].number
        if debt.asked and debt.asked[-1].round_number == latest:
            return False
        debt.asked.append(_Request(number, latest))
        if node_id in self._doubted:
            self._asked_s.setdefault(node_id, self._now_s())
        return True

    def confirmed(self, node_id: str, number: int) -> list[str]:
        """Records that a node has applied set `number`. Returns the tasks that may now stop."""
        debt = self._debts.get(node_id)
        if debt is None:
            return []
        latest = 0
        while debt.asked and debt.asked[0].set_number <= number:
            latest = debt.asked.popleft().round_number
        return self._settle(node_id, latest)

    def session_started(self, node_id: str) -> None:
        """Asks a node again for the confirmations that its earlier session did not send."""
        if node_id in self._debts:
            self._debts[node_id].asked.clear()

    def node_gone(self, node_id: str) -> list[str]:
        """Stops waiting for a node that is down or removed. Returns the tasks that may now stop."""
        return self._settle(node_id, self._number)

    def _settle(self, node_id: str, latest: int) -> list[str]:
        if (debt := self._debts.get(node_id)) is None:
            return []
        free: list[str] = []
        while debt.rounds and debt.rounds[0].number <= latest:
            settled = debt.rounds.popleft()
            settled.waiting -= 1
            if not settled.waiting:
                free += (task_id for task_id in settled.task_ids if self._round_of.get(task_id) is settled)
        if self._doubted.get(node_id, 0) <= latest:
            self._doubted.pop(node_id, None)
            self._asked_s.pop(node_id, None)
        if not debt.rounds:
            del self._debts[node_id]
        return free
