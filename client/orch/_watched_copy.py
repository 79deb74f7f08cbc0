"""Keeps a local copy of selected objects up to date from the manager's watch stream.

A watch stream sends a snapshot and then every change, and cannot be resumed. After a lost connection, the copy
therefore loads a new snapshot, and reports the objects that are missing from it as removed. Callers only ever see
changes, and never a partial snapshot.
"""

import asyncio
from collections import defaultdict
from typing import Any, Final, NamedTuple, Self

from orch._connection.connection import Connection, closing_call
from orch._connection.notices import Notice
from orch._connection.reconnect import Outage
from orch_proto.control_pb2 import WATCH_ACTION_REMOVED, WATCH_ACTION_SNAPSHOT_END, WatchEvent, WatchRequest
from orch_rpc.errors import Cancelled, OutcomeUnknown, OutOfDate, ResourceExhausted, Unavailable, rpc_errors
from orch_support.cancellation import CancellationGuard

_TEMPORARY_ERRORS: Final = (Unavailable, OutcomeUnknown, OutOfDate, ResourceExhausted)


class WatchedChange(NamedTuple):
    """One change to a `WatchedCopy`: an object was added, updated or removed."""

    #: The kind of object, such as ``service`` or ``task``.
    kind: str
    #: The object. After a removal, this is its last known version.
    item: Any
    #: Whether the object was removed from the copy.
    is_removed: bool


class WatchedCopy:
    """A local cache of cluster objects that a watch keeps up to date, like an informer in Kubernetes.

    Get an instance from `ClusterHandle.watched_copy`, and enter it with ``async with``. The cache changes only during
    calls to `load` and `next_changes`. Cancelling these calls, as a timeout does, loses no change. Only one asyncio
    task may call them at a time.
    """

    def __init__(self, connection: Connection, request: WatchRequest, action: str, *, gives_up: bool = True) -> None:
        self._connection = connection
        self._request = request
        self._action = action
        self._gives_up = gives_up
        #: The task that reads the current watch stream. It is a separate task because cancelling a read would end the
        #: stream.
        self._reader: asyncio.Task[None] | None = None
        #: What the reader has received: first a whole snapshot, then the changes of each event, and finally the error
        #: that ended the stream.
        self._received: asyncio.Queue[list[WatchedChange] | Exception] = asyncio.Queue(1)
        #: The objects, by kind and then by ID. During an outage, they keep their last known state.
        self.objects: dict[str, dict[str, Any]] = defaultdict(dict)
        #: Whether the copy is following the cluster. It is False before the first snapshot, and from the end of a
        #: stream until the next snapshot.
        self.is_live = False
        #: The current outage while the copy is reconnecting, and otherwise None. Its ``cause`` is the error.
        self.outage: Outage | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait([self._reader])

    async def load(self) -> list[WatchedChange]:
        """Loads the initial snapshot, and returns its objects as changes.

        Use it instead of the first `next_changes` to get `Unavailable` if no manager answers, rather than waiting for a
        manager.
        """
        return await self._receive()

    async def next_changes(self) -> list[WatchedChange]:
        """Waits for the next changes, applies them to `objects` and returns them.

        A new snapshot counts as a change of every object. The list is empty when contact with the manager is lost, and
        after each failed attempt to reconnect.

        Raises:
            OrchError: the manager rejected the watch, or the client has given up reconnecting.
        """
        if self.outage is not None and self._reader is None:
            await self.outage.pause()
        try:
            changes = await self._receive()
        except _TEMPORARY_ERRORS as error:
            if self.outage is None:
                self.outage = Outage(error, gives_up=self._gives_up)
                self._connection.on_notice(self.outage.notice)
            return []
        if self.outage is not None:
            self.outage = None
            self._connection.on_notice(Notice("reconnected"))
        return changes

    async def _receive(self) -> list[WatchedChange]:
        if self._reader is None:
            self._reader = asyncio.create_task(self._read_stream(), name="watch")
        received = await self._received.get()
        if isinstance(received, Exception):
            self._reader = None
            self.is_live = False
            raise received
        changes = received if self.is_live else self._missing_from(received) + received
        self.is_live = True
        for kind, item, is_removed in changes:
            if is_removed:
                self.objects[kind].pop(item.id, None)
            else:
                self.objects[kind][item.id] = item
        return changes

    def _missing_from(self, snapshot: list[WatchedChange]) -> list[WatchedChange]:
        """Returns a removal for each cached object that is missing from a new snapshot.

        These objects were removed while the watch was disconnected.
        """
        present = {(change.kind, change.item.id) for change in snapshot}
        return [
            WatchedChange(kind, item, is_removed=True)
            for kind, items in self.objects.items()
            for item in items.values()
            if (kind, item.id) not in present
        ]

    async def _read_stream(self) -> None:
        try:
            with CancellationGuard(), rpc_errors(self._action):
                await self._forward_events()
        except asyncio.CancelledError:
            if self._reader is None or self._reader.cancelling():
                raise
            # gRPC raises this too when the channel is closed.
            await self._received.put(Cancelled(f"cannot {self._action}", "the client has been closed"))
        except Exception as error:  # `_receive` raises it
            await self._received.put(error)
        else:
            await self._received.put(Unavailable(f"cannot {self._action}", "the manager ended the stream"))

    async def _forward_events(self) -> None:
        changes: list[WatchedChange] = []
        has_snapshot = False
        async with closing_call(self._connection.control.Watch(self._request)) as events:
            async for event in events:
                changes += _changes_in(event)
                if event.action == WATCH_ACTION_SNAPSHOT_END:
                    has_snapshot = True
                if has_snapshot:
                    await self._received.put(changes)
                    changes = []


def _changes_in(event: WatchEvent) -> list[WatchedChange]:
    is_removed = event.action == WATCH_ACTION_REMOVED
    changes = []
    for wrapper in event.objects or [event.object]:  # only a batched watch fills `objects`
        kind = wrapper.WhichOneof("object")
        if kind is not None:  # the end of a snapshot has no object
            changes.append(WatchedChange(kind, getattr(wrapper, kind), is_removed))
    return changes
