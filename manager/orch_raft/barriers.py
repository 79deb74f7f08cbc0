"""Read barriers, which block a read until the local state is known to be up to date."""

import asyncio
import secrets
import time
from dataclasses import dataclass, field

from orch_consensus.errors import DatastoreStopped
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import ConfirmedRead

#: Retry interval for ReadIndex, since the request or its response can be lost.
_RETRY_INTERVAL_S = 0.25


@dataclass(slots=True, eq=False)
class _Round:
    """A batch of waiting readers that share one ReadIndex request to the leader."""

    context: bytes
    readers: list[asyncio.Future[int]] = field(default_factory=list)
    requested_s: float = 0.0


class ReadBarriers:
    """Batches waiting readers so that one ReadIndex request serves all of them."""

    def __init__(self) -> None:
        #: A random prefix for this process's requests, so that responses to requests from before a restart are ignored.
        self._run_id = secrets.token_bytes(8)
        self._count = 0
        self._queued: list[asyncio.Future[int]] = []
        self._rounds: dict[bytes, _Round] = {}
        self._confirmed: list[tuple[int, list[asyncio.Future[int]]]] = []

    def add(self, reader: asyncio.Future[int]) -> None:
        """Queues a reader's future for the next ReadIndex request."""
        self._queued.append(reader)

    def send_requests(self, core: RaftNode) -> None:
        """Sends a ReadIndex request for new readers and retries unanswered requests."""
        now_s = time.monotonic()
        if self._queued:
            self._count += 1
            context = self._run_id + self._count.to_bytes(8, "big")
            self._rounds[context] = _Round(context, self._queued)
            self._queued = []
        for context, waiting in list(self._rounds.items()):
            if all(reader.done() for reader in waiting.readers):
                del self._rounds[context]
            elif now_s - waiting.requested_s >= _RETRY_INTERVAL_S:
                refused = core.read_index(context)
                if refused is None:
                    waiting.requested_s = now_s

    def confirm(self, read: ConfirmedRead) -> None:
        """Records a confirmed read index, so that its readers are released once that index has been applied."""
        waiting = self._rounds.pop(read.context, None)
        if waiting is not None:
            self._confirmed.append((read.index, waiting.readers))

    def applied(self, applied_index: int) -> None:
        """Resolves the futures of the readers whose confirmed read index has now been applied."""
        if not self._confirmed:
            return
        for index, readers in self._confirmed:
            if index <= applied_index:
                for reader in readers:
                    if not reader.done():
                        reader.set_result(applied_index)
        self._confirmed = [(index, readers) for index, readers in self._confirmed if index > applied_index]

    def stop(self, error: DatastoreStopped) -> None:
        """Fails all waiting readers."""
        readers = [*self._queued, *(reader for waiting in self._rounds.values() for reader in waiting.readers)]
        readers += [reader for _, confirmed in self._confirmed for reader in confirmed]
        self._queued, self._rounds, self._confirmed = [], {}, []
        for reader in readers:
            if not reader.done():
                reader.set_exception(error)
