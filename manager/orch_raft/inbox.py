"""The queue of Raft messages that have arrived from other members."""

import asyncio
from collections import deque
from collections.abc import Sequence

from orch_raft.core.messages import Message
from orch_raft.limits import RaftOptions


class Inbox:
    """A queue of incoming Raft messages that wait for the loop's next iteration.

    It does not enforce its size limits itself: producers apply backpressure by calling `wait_for_room`.
    """

    def __init__(self, options: RaftOptions) -> None:
        self._options = options
        self._messages: deque[Message] = deque()
        self._data_bytes = 0
        self._room = asyncio.Event()
        self._room.set()

    def put(self, messages: Sequence[Message]) -> None:
        """Queues messages, even if that takes the inbox over its limits."""
        self._messages.extend(messages)
        for message in messages:
            if message.entries:
                self._data_bytes += sum(len(entry.data) for entry in message.entries)
        if len(self._messages) > self._options.max_inbox_messages or self._data_bytes > self._options.max_inbox_bytes:
            self._room.clear()

    def take(self) -> list[Message]:
        """Removes and returns all messages in arrival order."""
        messages = list(self._messages)
        if messages:
            self._messages.clear()
            self._data_bytes = 0
            self._room.set()
        return messages

    async def wait_for_room(self) -> None:
        """Waits until the inbox is within its limits or closed."""
        await self._room.wait()

    def close(self) -> None:
        """Unblocks all producers that are waiting in `wait_for_room`."""
        self._room.set()
