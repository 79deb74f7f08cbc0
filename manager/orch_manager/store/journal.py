"""Remembers which objects were written recently, so that a reader with a copy need not compare all of them."""

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import NamedTuple

from orch_manager.store.changes import Event
from orch_manager.store.schema import Kind
from orch_proto.objects_pb2 import Service, Task

#: About 2 MiB. A reader that has missed more writes reads everything again, which then costs little more.
_WRITES = 10_000


class Written(NamedTuple):
    """An object that was created, updated or deleted."""

    log_index: int
    kind: Kind
    object_id: str
    #: The ID of a service, or of a task's service.
    service_id: str


class Journal:
    """The latest writes to a state that was complete at an index."""

    def __init__(self, index: int) -> None:
        self._complete_after = index
        self._writes: deque[Written] = deque()

    def record(self, index: int, events: Iterable[Event]) -> None:
        """Adds the writes of a log entry."""
        for event in events:
            self._writes.append(Written(index, event.kind, event.object_id, _service_id(event)))
        while len(self._writes) > _WRITES:
            self._complete_after = self._writes.popleft().log_index

    def since(self, index: int) -> list[Written] | None:
        """Returns the writes after an index, or None if some are forgotten."""
        if index < self._complete_after:
            return None
        return list(takewhile(lambda write: write.log_index > index, reversed(self._writes)))


def _service_id(event: Event) -> str:
    item = event.new or event.old
    if isinstance(item, Task):
        return item.service_id
    return event.object_id if isinstance(item, Service) else ""
