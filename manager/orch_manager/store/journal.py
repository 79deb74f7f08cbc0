"""Records which objects were written recently, so that a cache of the store can update incrementally."""

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import NamedTuple

from orch_manager.store.changes import Event
from orch_manager.store.schema import Kind
from orch_proto.objects_pb2 import Service, Task

#: How many writes the journal keeps, which takes about 2 MiB. A reader that has missed more rereads the whole state,
#: which by then is hardly more expensive.
_WRITES = 10_000


class Written(NamedTuple):
    """A journal entry that identifies an object that was created, updated or deleted at a log index."""

    log_index: int
    kind: Kind
    object_id: str
    #: The object's own ID for a service, the service's ID for a task, and "" for other kinds.
    service_id: str


class Journal:
    """A bounded history of which objects the store wrote, starting after the log index `index`."""

    def __init__(self, index: int) -> None:
        self._complete_after = index
        self._writes: deque[Written] = deque()

    def record(self, index: int, events: Iterable[Event]) -> None:
        """Records the objects that a log entry changed, and drops the oldest writes if the journal is full."""
        for event in events:
            self._writes.append(Written(index, event.kind, event.object_id, _service_id(event)))
        while len(self._writes) > _WRITES:
            self._complete_after = self._writes.popleft().log_index

    def since(self, index: int) -> list[Written] | None:
        """Returns the writes after a log index, newest first, or None if the journal no longer has them all."""
        if index < self._complete_after:
            return None
        return list(takewhile(lambda write: write.log_index > index, reversed(self._writes)))


def _service_id(event: Event) -> str:
    item = event.new or event.old
    if isinstance(item, Task):
        return item.service_id
    return event.object_id if isinstance(item, Service) else ""
