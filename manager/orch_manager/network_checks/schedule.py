"""Decides when the network of each node is checked, and together with which other nodes.

A node is due some minutes after its last check, or soon after a change. It is grouped with the nodes that are due next.
The intervals have jitter, which changes the groups from one check to the next, and spreads the checks over time.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_proto import defaults

_INTERVAL_S: Final = defaults.NETWORK_CHECK_INTERVAL_MS / 1000
_RECHECK_S: Final = defaults.NETWORK_RECHECK_INTERVAL_MS / 1000
_PAUSE_S: Final = defaults.NETWORK_CHECK_PAUSE_MS / 1000
_REFILL_S: Final = defaults.NETWORK_CHECK_REFILL_MS / 1000
#: The earliest and the latest time for a new leader's first check of a node. Until the earliest, the nodes reconnect.
_FIRST_CHECK_S: Final = (10.0, 30.0)
#: Nodes that were checked a moment ago join a group only to bring it to this size. With three nodes, a fault of one
#: node can be told from a fault of a path.
_SMALLEST_GROUP: Final = 3
#: How long a node is left out after a check in which it had no result. The time doubles with each further such check.
_FIRST_BACKOFF_S: Final = 4.0
#: How soon the other nodes of that check are checked again.
_RETRY_S: Final = 1.0


@dataclass(slots=True)
class _NodeSchedule:
    """When one node is checked next. All times are monotonic seconds."""

    #: When the periodic check is due.
    due_s: float
    #: When a change asks for a check.
    requested_s: float = math.inf
    started_s: float = -math.inf
    #: When the token bucket for requested checks is full again.
    refilled_s: float = -math.inf
    is_busy: bool = False
    #: The node's last group, if that check has found problems.
    troubled_group: Sequence[str] = ()
    backoff_s: float = 0.0
    left_out_until_s: float = -math.inf

    @property
    def rested_s(self) -> float:
        """When the rate limit allows the next requested check."""
        has_token_s = self.refilled_s - (defaults.NETWORK_CHECK_BURST - 1) * _REFILL_S
        return max(self.started_s + _PAUSE_S, has_token_s)

    @property
    def next_s(self) -> float:
        """When the node's next check should start."""
        return max(self.left_out_until_s, min(self.due_s, max(self.requested_s, self.rested_s)))


class CheckSchedule:
    """The times and groups of one leader's network checks.

    Args:
        node_ids: the nodes that were ready when this manager became the leader.
        now_s: the monotonic time.
        uniform: returns a random number between its two arguments.
    """

    def __init__(self, node_ids: Iterable[str], now_s: float, uniform: Callable[[float, float], float]) -> None:
        self._uniform = uniform
        self._nodes = {node_id: _NodeSchedule(now_s + uniform(*_FIRST_CHECK_S)) for node_id in node_ids}

    def request(self, node_ids: Iterable[str], at_s: float) -> None:
        """Asks for a check of some nodes at the time `at_s`, or as soon afterwards as the rate limit allows."""
        for node_id in node_ids:
            node = self._nodes.setdefault(node_id, _NodeSchedule(at_s))
            node.requested_s = min(node.requested_s, at_s)

    def forget(self, node_id: str) -> None:
        """Forgets a node that was removed from the cluster."""
        self._nodes.pop(node_id, None)

    def next_s(self, node_ids: Iterable[str], now_s: float) -> float:
        """Returns the next time after `now_s` at which one of the given nodes becomes due, or infinity."""
        times = (self._nodes[node_id].next_s for node_id in node_ids if node_id in self._nodes)
        return min((time_s for time_s in times if time_s > now_s), default=math.inf)

    def start(self, candidates: Mapping[str, Sequence[str]], now_s: float) -> list[str]:
        """Returns the group to check now, or an empty list. Its nodes are busy until `finish` or `abandon` is called.

        Args:
            candidates: the nodes that can be checked, each with the nodes that its stored problems name.
            now_s: the monotonic time.
        """
        for node_id in candidates:
            self._nodes.setdefault(node_id, _NodeSchedule(now_s))
        present = {key: self._nodes[key] for key in candidates if self._nodes[key].left_out_until_s <= now_s}
        idle = sorted((key for key in present if not present[key].is_busy), key=lambda key: present[key].next_s)
        if len(idle) < min(_SMALLEST_GROUP, len(present)):
            return []
        for node_id in idle:
            if present[node_id].next_s > now_s:
                break
            # Only a check with the same nodes can confirm or disprove a problem.
            wanted = dict.fromkeys([node_id, *candidates[node_id], *present[node_id].troubled_group])
            group = [key for key in wanted if key in present][: defaults.NETWORK_CHECK_GROUP_NODES]
            if not any(present[key].is_busy for key in group):
                self._fill(group, idle, _group_size(len(present)), now_s)
                self._mark_started(group, now_s)
                return group
        return []

    def _fill(self, group: list[str], idle: Sequence[str], size: int, now_s: float) -> None:
        """Adds the nodes that are due next to a group. Nodes that wait for a recheck in their own group come last."""
        others = sorted(
            (key for key in idle if key not in group), key=lambda key: bool(self._nodes[key].troubled_group)
        )
        rested = [key for key in others if min(self._nodes[key].rested_s, self._nodes[key].due_s) <= now_s]
        group += rested[: max(0, size - len(group))]
        remaining = [key for key in others if key not in group]
        group += remaining[: max(0, _SMALLEST_GROUP - len(group))]

    def _mark_started(self, group: Sequence[str], now_s: float) -> None:
        nodes = [self._nodes[node_id] for node_id in group]
        is_requested = any(node.requested_s <= now_s for node in nodes)
        for node in nodes:
            node.is_busy = True
            node.started_s = now_s
            if node.requested_s <= now_s:  # a later request waits for a change that has not reached the node yet
                node.requested_s = math.inf
            if is_requested:
                empty_s = now_s + defaults.NETWORK_CHECK_BURST * _REFILL_S
                node.refilled_s = min(max(node.refilled_s, now_s) + _REFILL_S, empty_s)

    def finish(self, group: Sequence[str], now_s: float, *, has_problems: bool) -> None:
        """Records that a group's check has a result, and plans the next check of its nodes."""
        for node in self._known(group).values():
            node.is_busy = False
            node.backoff_s = 0.0
            node.troubled_group = group if has_problems else ()
            node.due_s = now_s + (_RECHECK_S if has_problems else self._uniform(0.9, 1.0) * _INTERVAL_S)

    def abandon(self, group: Sequence[str], silent: Collection[str], now_s: float) -> None:
        """Records that a group's check has no result, because the nodes in `silent` did not complete it.

        The silent nodes are left out for a while, so that they cannot keep the other nodes from being checked.
        """
        for node_id, node in self._known(group).items():
            node.is_busy = False
            node.due_s = now_s + _RETRY_S
            if node_id in silent:
                node.backoff_s = min(2 * node.backoff_s or _FIRST_BACKOFF_S, _INTERVAL_S)
                node.left_out_until_s = now_s + node.backoff_s

    def _known(self, group: Sequence[str]) -> dict[str, _NodeSchedule]:
        return {node_id: self._nodes[node_id] for node_id in group if node_id in self._nodes}


def _group_size(nodes: int) -> int:
    """Returns the size that divides the nodes into the fewest groups of about the same size: 5 for 9 nodes."""
    return math.ceil(nodes / math.ceil(nodes / defaults.NETWORK_CHECK_GROUP_NODES))
