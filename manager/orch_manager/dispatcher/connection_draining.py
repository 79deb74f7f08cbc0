"""Tracks which nodes may still send new connections to stopping tasks.

A task is removed from every node's load balancer before it stops. The tasks that one broadcast removes from one topic
form a round, which each subscriber of the topic confirms once. After the last confirmation, the nodes that run those
tasks may stop them. A detached subscriber confirms in its next session, or is no longer waited for once it is down. A
lost confirmation is harmless, because no node waits longer than the task's stop delay.
"""

import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

#: The most unconfirmed rounds that are kept for one node. Older rounds are dropped, since their tasks have long
#: stopped.
_ROUNDS_KEPT: Final = 256
#: How long a node that was asked to confirm its subscriptions, but does not, may delay the draining of other services.
_DOUBT_S: Final = 30.0


@dataclass
class _Round:
    number: int
    task_ids: Collection[str]
    waiting: int


class _Request(NamedTuple):
    """A request to a node to confirm an assignment set, with the latest draining round that the confirmation covers."""

    set_number: int
    round_number: int


@dataclass(slots=True)
class _PendingRounds:
    """The draining rounds that one node has not confirmed yet."""

    rounds: deque[_Round] = field(default_factory=lambda: deque(maxlen=_ROUNDS_KEPT))
    #: The confirmations that have been requested in the node's current session.
    asked: deque[_Request] = field(default_factory=lambda: deque(maxlen=_ROUNDS_KEPT))


class DrainTracker:
    """Tracks which nodes must still confirm that they have removed stopping tasks from their load balancers.

    Tasks that are removed together form a round. They may stop once every node has confirmed that round.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._number = 0
        self._pending_rounds: dict[str, _PendingRounds] = {}
        #: The nodes that may still send traffic to any task, each with the number of the round that it must confirm to
        #: rule that out.
        self._unsynced: dict[str, int] = {}
        #: When each node in `_unsynced` was first asked for that confirmation.
        self._asked_s: dict[str, float] = {}
        #: The round whose confirmation lets each task stop, by task ID. An entry lasts only while some node has yet to
        #: confirm it.
        self._round_of: WeakValueDictionary[str, _Round] = WeakValueDictionary()

    @property
    def unconfirmed_nodes(self) -> Collection[str]:
        """The IDs of the nodes that have yet to confirm the removal of some task from their load balancers."""
        return self._pending_rounds.keys()

    def mark_unsynced(self, node_ids: Collection[str]) -> None:
        """Makes the draining of every task wait for these nodes, until they confirm their current assignments.

        This is for nodes whose load balancers may contain tasks from outside their current topics. A new leader does
        not know what the nodes have been told. And when a service moves to another topic, the subscribers of the old
        topic still have its tasks.
        """
        self._add_round((), node_ids)
        for node_id in node_ids:
            self._unsynced[node_id] = self._number
            self._asked_s.pop(node_id, None)

    def start(self, task_ids: Collection[str], followers: set[str]) -> set[str]:
        """Starts waiting for nodes to confirm that they have removed these tasks from their load balancers.

        The removal must already be published. Returns the IDs of the nodes that must confirm it: `followers`, which
        subscribe to the tasks' topic, and the nodes passed to `mark_unsynced` that have not confirmed yet.
        """
        for node_id in [key for key, at_s in self._asked_s.items() if self._now_s() > at_s + _DOUBT_S]:
            del self._unsynced[node_id], self._asked_s[node_id]
        node_ids = followers | self._unsynced.keys()
        self._add_round(task_ids, node_ids)
        return node_ids

    def cancel(self, task_id: str) -> None:
        """Cancels a task's earlier draining, so that late confirmations of it do not allow the task to stop.

        The task has been back in the load balancers since then.
        """
        self._round_of.pop(task_id, None)

    def _add_round(self, task_ids: Collection[str], node_ids: Collection[str]) -> None:
        self._number += 1
        added = _Round(self._number, task_ids, len(node_ids))
        self._round_of.update(dict.fromkeys(task_ids, added))
        for node_id in node_ids:
            if node_id not in self._pending_rounds:
                self._pending_rounds[node_id] = _PendingRounds()
            self._pending_rounds[node_id].rounds.append(added)

    def mark_sent(self, node_id: str, number: int) -> bool:
        """Records that assignment set `number` will tell a node about all draining tasks so far.

        Returns whether the set must ask for a confirmation, which is so if the node has a round that it has not been
        asked about.
        """
        pending = self._pending_rounds.get(node_id)
        if pending is None:
            return False
        latest = pending.rounds[-1].number
        if pending.asked and pending.asked[-1].round_number == latest:
            return False
        pending.asked.append(_Request(number, latest))
        if node_id in self._unsynced:
            self._asked_s.setdefault(node_id, self._now_s())
        return True

    def confirmed(self, node_id: str, number: int) -> list[str]:
        """Records that a node has applied assignment set `number`.

        Returns the IDs of the draining tasks that may now stop.
        """
        pending = self._pending_rounds.get(node_id)
        if pending is None:
            return []
        latest = 0
        while pending.asked and pending.asked[0].set_number <= number:
            latest = pending.asked.popleft().round_number
        return self._settle(node_id, latest)

    def session_started(self, node_id: str) -> None:
        """Forgets the confirmations requested in a node's previous session, so that its new session asks again."""
        if node_id in self._pending_rounds:
            self._pending_rounds[node_id].asked.clear()

    def node_gone(self, node_id: str) -> list[str]:
        """Stops waiting for a node that is down or removed. Returns the IDs of the draining tasks that may now stop."""
        return self._settle(node_id, self._number)

    def _settle(self, node_id: str, latest: int) -> list[str]:
        if (pending := self._pending_rounds.get(node_id)) is None:
            return []
        free: list[str] = []
        while pending.rounds and pending.rounds[0].number <= latest:
            settled = pending.rounds.popleft()
            settled.waiting -= 1
            if not settled.waiting:
                free += (task_id for task_id in settled.task_ids if self._round_of.get(task_id) is settled)
        if self._unsynced.get(node_id, 0) <= latest:
            self._unsynced.pop(node_id, None)
            self._asked_s.pop(node_id, None)
        if not pending.rounds:
            del self._pending_rounds[node_id]
        return free
