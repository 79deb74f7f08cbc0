"""Feeds: live copies of the cluster's state, which the gateway streams to the web UI as rows of JSON.

All browser tabs whose users may see the same objects share one feed, and so one watch and one encoding of each update.
"""

import asyncio
import json
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from orch import Client, ClusterProblem, OrchError, Principal, UserRole
from orch_gateway.web.rows import RowTables
from orch_gateway.web.shared_reads import SharedReads
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE, ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import Task
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup
from orch_support.clock import now_unix_ms

_log = loggers.get("gateway")
_CONFIRM_S: Final = defaults.WEB_UI_CONFIRM_MS / 1000
_RETRY_S: Final = 0.5
#: The share of a CPU core that updates should take. The pause between updates grows with their cost.
_CPU_SHARE: Final = 0.06
_SHORTEST_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 0.3
#: Finding the problems visits every task, so the feed pauses for this many times as long as the manager took.
_STATUS_PAUSE_FACTOR: Final = 15
_LONGEST_STATUS_PAUSE_S: Final = 5.0
_GATEWAY_FAILED: Final = "the gateway has failed; see the node's log"
_KINDS: Final = ("node", "stack", "service", "task")


def encode(value: object) -> str:
    """Encodes a value as compact JSON."""
    return json.dumps(value, separators=(",", ":"))


class Feed:
    """A live copy of the nodes, stacks, services, tasks and recent events that one role and team may see.

    It watches the manager, and publishes each change to all browser tabs that share the feed.
    """

    def __init__(self, client: Client) -> None:
        #: The client for reads whose results are shared by all tabs of this feed.
        self.client: Final = client
        self.reads: Final = SharedReads()
        self._copy = client.cluster.watched_copy(*_KINDS, brief=True, stale=True)
        #: The tasks by service ID and task ID. The inner dicts are shared with snapshots, so they are copied on write.
        self._groups: dict[str, dict[str, Task]] = {}
        self._events: deque[ClusterEvent] = deque(maxlen=defaults.WEB_UI_EVENTS)
        self._info = ClusterInfoResponse()
        self._problems: list[ClusterProblem] = []
        #: Why the copy may be out of date: the last error of each background activity, or "" if it works.
        self._failures: dict[str, str] = {}
        #: The activities that have neither succeeded nor failed yet. Nothing is published until this is empty.
        self._starting = {"watch", "confirm", "status"}
        self._changed = asyncio.Event()
        self._nodes_changed = asyncio.Event()
        self._published = asyncio.Event()
        self._snapshot = Snapshot(0)
        self._rows = RowTables()
        self._version = 0
        self._latest_change = ""
        self._everything = ""

    def snapshot(self) -> Snapshot:
        """Returns the cluster state that the feed published last. Do not modify its objects.

        It is empty until `wait_loaded` returns.
        """
        return self._snapshot

    async def wait_loaded(self) -> Snapshot:
        """Returns the feed's current snapshot, first waiting for the initial load if necessary."""
        return self._snapshot if self._version else await self.next_snapshot()

    async def next_snapshot(self) -> Snapshot:
        """Waits for the feed's next update, and returns the new snapshot.

        An update follows each change, and comes at least every `WEB_UI_CONFIRM_MS`.
        """
        await self._published.wait()
        return self._snapshot

    async def updates(self) -> AsyncGenerator[str]:
        """Yields the JSON messages for one browser tab: first the full state, and then each change.

        A reader that is too slow and misses a change gets the full state again.
        """
        sent = 0
        while True:
            if sent == self._version:
                await self._published.wait()
            is_next = sent and sent + 1 == self._version
            if not is_next and not self._everything:
                self._everything = encode(self._rows.everything())
            sent = self._version
            yield self._latest_change if is_next else self._everything

    async def run(self) -> None:
        """Keeps the feed up to date with the manager and publishes its changes, until cancelled."""
        async with self._copy, TaskGroup() as group:
            group.create_task(self._repeat("watch", self._watch))
            group.create_task(self._repeat("confirm", self._confirm))
            group.create_task(self._repeat("status", self._read_status))
            group.create_task(self._repeat("events", self._follow_events))
            group.create_task(self._repeat("publish", self._publish))

    async def _repeat(self, name: str, activity: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                with CancellationGuard():
                    await activity()
            except OrchError as error:
                self._report(name, error.why or error.what)
            except Exception as error:
                _log.exception("ui.feed_failed", error, activity=name)
                self._report(name, _GATEWAY_FAILED)
            await asyncio.sleep(_RETRY_S)

    def _report(self, activity: str, failure: str = "") -> None:
        self._starting.discard(activity)
        self._failures[activity] = failure
        self._changed.set()

    async def _watch(self) -> None:
        """Applies the changes from the manager's watch to the feed, and reports when the watch is down.

        The watch follows the manager's local state, so it works even without a leader. `_confirm` checks whether that
        state is current.
        """
        while True:
            for kind, item, is_removed in await self._copy.next_changes():
                if kind == "task":
                    self._regroup(item, is_removed=is_removed)
                elif kind == "node" and item.HasField("manager"):
                    self._nodes_changed.set()
            if outage := self._copy.outage:
                self._report("watch", outage.cause.why or outage.cause.what)
            else:
                self._report("watch")

    def _regroup(self, task: Task, *, is_removed: bool) -> None:
        group = self._groups.setdefault(task.service_id, {})
        if group is self._snapshot.groups.get(task.service_id):
            group = self._groups[task.service_id] = dict(group)
        if is_removed:
            group.pop(task.id, None)
        else:
            group[task.id] = task
        if not group:
            del self._groups[task.service_id]

    async def _confirm(self) -> None:
        """Checks periodically that the manager reaches a quorum, and marks the feed as stale if it does not.

        The watch cannot tell, because it is as silent on a partitioned manager as in a calm cluster. This also
        refreshes the cluster info.
        """
        while True:
            self._nodes_changed.clear()
            try:
                await self.client.cluster.get(timeout_s=_CONFIRM_S)
            except OrchError:
                self._report("confirm", "the manager does not answer, or cannot reach the leader")
                self._info = await self.client.cluster.info(timeout_s=2 * _CONFIRM_S)
                await asyncio.sleep(_RETRY_S)
                continue
            self._info = await self.client.cluster.info(timeout_s=_CONFIRM_S)
            self._report("confirm")
            await asyncio.sleep(_LONGEST_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONFIRM_S):
                    await self._nodes_changed.wait()

    async def _read_status(self) -> None:
        """Asks the manager for the problems again and again, because some arise only as time passes."""
        while True:
            started_s = time.monotonic()
            problems = await self.client.cluster.status()
            if problems != self._problems or self._failures.get("status") != "":
                self._problems = problems
                self._report("status")
            pause_s = _STATUS_PAUSE_FACTOR * (time.monotonic() - started_s)
            await asyncio.sleep(min(max(pause_s, _RETRY_S), _LONGEST_STATUS_PAUSE_S))

    async def _follow_events(self) -> None:
        """Keeps the feed's recent events up to date: reads the past events, and then follows new ones.

        The separate first call ends, which proves that events can be read even if there are none.
        """
        for follow in (False, True):
            events = self.client.cluster.events(
                last=defaults.WEB_UI_EVENTS, min_level=EVENT_LEVEL_CHANGE, follow=follow
            )
            known = {event.SerializeToString(deterministic=True) for event in self._events}
            async with aclosing(events):
                async for event in events:
                    if event.SerializeToString(deterministic=True) not in known:
                        self._events.append(event)
                        self._changed.set()
            self._report("events")

    async def _publish(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONFIRM_S):
                    await self._changed.wait()
            self._changed.clear()
            if self._starting:
                continue
            started_s = time.thread_time()
            nodes, stacks, services, tasks = (dict(self._copy.objects[kind]) for kind in _KINDS)
            self._snapshot = Snapshot(
                now_unix_ms(), self._info, nodes, stacks, services, tasks, tuple(self._events), dict(self._groups)
            )
            failures = (self._failures.get(each) for each in ("confirm", "watch", "status", "events"))
            failure = next(filter(None, failures), "")
            try:
                self._latest_change = encode(self._rows.update(self._snapshot, failure, self._problems))
            except Exception:
                self._rows.mark_stale(_GATEWAY_FAILED)
                self._version += 1  # skip a version so every tab gets all rows, since some may have changed
                raise
            finally:
                self._everything = ""
                self._version += 1
                self._published.set()
                self._published.clear()
            pause_s = (time.thread_time() - started_s) / _CPU_SHARE
            await asyncio.sleep(min(max(pause_s, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S))


@dataclass(slots=True)
class _SharedFeed:
    feed: Feed
    task: asyncio.Task[None]
    pages: int = 0


class Feeds:
    """The running feeds, one for each combination of role and team that has a browser tab open.

    The manager decides which objects each feed can see.
    """

    def __init__(self) -> None:
        #: By role and team.
        self._feeds: dict[tuple[UserRole, str], _SharedFeed] = {}

    @asynccontextmanager
    async def shared(self, principal: Principal, client: Client) -> AsyncIterator[Feed]:
        """Yields the feed for a user's role and team, for as long as a browser tab needs it.

        The first tab starts the feed with `client`, and the last tab to leave stops it.
        """
        key = (principal.role, principal.team)
        if key not in self._feeds:
            feed = Feed(client)
            self._feeds[key] = _SharedFeed(feed, asyncio.create_task(feed.run()))
        shared = self._feeds[key]
        shared.pages += 1
        try:
            yield shared.feed
        finally:
            shared.pages -= 1
            if not shared.pages:
                del self._feeds[key]
                shared.task.cancel()
                await asyncio.wait([shared.task])
