"""Paces the sending of assignments when a change affects many nodes.

Sending a message has a high fixed cost, whatever its size, so changes that arrive close together are coalesced into one
broadcast.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final

from orch_manager.dispatcher.session import AgentSession
from orch_proto import defaults
from orch_support.cancellation import TaskGroup
from orch_support.waiting import wait_for_event

#: How many sessions are woken in one iteration of the event loop, and how many may build or write a message at a time.
WAVE_SESSIONS: Final = 16
_SENDING_SESSIONS: Final = 48
#: If no session finishes sending for this long, their nodes are not reading, and they stop counting towards the limit.
_STUCK_S: Final = 0.1
#: The debounce before a broadcast, per attached session, which lets the rest of the same change arrive. It is a
#: fraction of the time that sending to one session takes.
_LINGER_S: Final = 50e-6
#: The pause after a broadcast, as a multiple of the broadcast's duration, and the limits of that pause. When a task
#: starts connection draining, the pause ends after one such duration.
_PAUSE_FACTOR: Final = 3
_SHORTEST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = defaults.STOP_DELAY_MS / 1000
_LONGEST_DRAIN_PAUSE_S: Final = _LONGEST_PAUSE_S / 8
#: While the control loops have a backlog, a broadcast waits for this many assignment changes per attached session.
_BATCHED_ORDERS: Final = 5
#: The longest such wait per attached session, because a broadcast's cost grows with the number of sessions. The next
#: two constants limit the total.
_DELAY_S: Final = 0.01
_SHORTEST_DELAY_S: Final = 2.5
_LONGEST_DELAY_S: Final = 10.0


class Broadcaster:
    """Wakes many agent sessions to send their assignments, a few sessions at a time.

    A pause follows each broadcast, so broadcasts take a bounded share of the leader's time. Under load, more changes
    are therefore coalesced into each broadcast.

    Args:
        sessions: the attached sessions, by node ID.
    """

    def __init__(self, sessions: dict[str, AgentSession]) -> None:
        self._sessions = sessions
        self._node_ids: set[str] = set()
        self._is_wanted = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._orders = 0
        self._may_delay = True
        #: Cleared while the next broadcast should wait for more assignment changes.
        self._batch_ready = asyncio.Event()
        self._batch_ready.set()
        self._queue: deque[AgentSession] = deque()
        self._has_queue = asyncio.Event()
        #: Set once every queued session has been woken.
        self._is_through = asyncio.Event()
        self._sending: set[AgentSession] = set()
        self._has_room = asyncio.Event()

    def request(self, node_ids: Collection[str] = (), *, orders: int = 0, is_urgent: bool = False) -> None:
        """Schedules a broadcast, which publishes the pending changes and wakes the sessions that they affect.

        Args:
            node_ids: nodes to include in any case.
            orders: the number of new assignment changes for these nodes, which counts towards a full batch.
            is_urgent: whether to shorten the pause after the previous broadcast, and not wait for a full batch.
        """
        self._node_ids.update(node_ids)
        self._orders += orders
        self._is_wanted.set()
        if is_urgent:
            self._is_urgent.set()
            self.end_delay()

    def end_delay(self) -> None:
        """Stops the next broadcast from waiting for more changes to batch.

        This is for a task that has stopped serving: nodes lose the requests that they send to it until they are told.
        """
        self._may_delay = False
        self._batch_ready.set()

    def note_backlog(self, has_backlog: bool) -> None:  # noqa: FBT001 -- a callback
        """Records whether the control loops have a backlog. If so, the next broadcast waits to batch more changes."""
        has_few_orders = self._orders < _BATCHED_ORDERS * len(self._sessions)
        if has_backlog and has_few_orders and self._may_delay:
            self._batch_ready.clear()
        else:
            self._batch_ready.set()

    def enqueue(self, sessions: Iterable[AgentSession]) -> None:
        """Queues sessions to be woken to send their assignments, as soon as few enough others are sending."""
        self._queue.extend(sessions)
        self._is_through.clear()
        self._has_queue.set()

    def finished(self, session: AgentSession) -> None:
        """Records that a session has sent its assignments or has closed, which makes room for queued sessions."""
        self._sending.discard(session)
        if len(self._sending) <= _SENDING_SESSIONS - WAVE_SESSIONS:
            self._has_room.set()

    async def run(self, prepare: Callable[[], Awaitable[set[str]]]) -> None:
        """Sends the requested broadcasts, with a pause after each, until cancelled.

        `prepare` is called before each broadcast. It publishes the pending changes and returns the IDs of the affected
        nodes.
        """
        loop = asyncio.get_running_loop()
        async with TaskGroup() as group:
            group.create_task(self._wake_queued(), name="dispatcher-queue")
            while True:
                await self._is_wanted.wait()
                await asyncio.sleep(_LINGER_S * len(self._sessions))
                if self._node_ids:
                    delay_s = min(max(_DELAY_S * len(self._sessions), _SHORTEST_DELAY_S), _LONGEST_DELAY_S)
                    await wait_for_event(self._batch_ready, delay_s)
                self._orders = 0
                self._may_delay = True
                self._is_wanted.clear()
                self._is_urgent.clear()
                concerned = await prepare()
                node_ids = concerned | self._node_ids  # includes the requests that came during `prepare`
                self._node_ids = set()
                if not node_ids:
                    continue
                started_s = loop.time()
                self.enqueue(filter(None, map(self._sessions.get, sorted(node_ids))))
                await self._is_through.wait()
                await self._pause(took_s=loop.time() - started_s)

    async def _pause(self, took_s: float) -> None:
        """Sleeps after a broadcast for a multiple of the time that the broadcast took.

        An urgent request ends the pause early, but not within its first part, which is at most `took_s` long.
        """
        first_part_s = min(took_s, _LONGEST_DRAIN_PAUSE_S)
        await asyncio.sleep(first_part_s)
        pause_s = min(max(_PAUSE_FACTOR * took_s, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)
        await wait_for_event(self._is_urgent, pause_s - first_part_s)

    async def _wake_queued(self) -> None:
        while True:
            await self._has_queue.wait()
            if len(self._sending) > _SENDING_SESSIONS - WAVE_SESSIONS:
                self._has_room.clear()
                await wait_for_event(self._has_room, _STUCK_S)
                if not self._has_room.is_set():
                    self._sending.clear()
            for _ in range(min(WAVE_SESSIONS, len(self._queue))):
                session = self._queue.popleft()
                # A session that is still marked from an earlier broadcast is stuck. It sends everything once it can.
                if not session.assignments_dirty and session.end_reason is None:
                    self._sending.add(session)
                    session.mark_assignments()
            if not self._queue:
                self._has_queue.clear()
                self._is_through.set()
            await asyncio.sleep(0)
