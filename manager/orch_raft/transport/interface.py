"""The interface between the datastore and a transport."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import BinaryIO, Protocol

from orch_consensus.datastore import Member
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import Message

#: Opens the latest snapshot and pins it until the context exits. May raise StorageError or OSError.
type SnapshotOpener = Callable[[], AbstractContextManager[tuple[SnapshotMeta, BinaryIO]]]


class Receiver(Protocol):
    """The interface through which a transport passes incoming messages and delivery failures to the datastore.

    All methods must be called on the event loop.
    """

    def messages_arrived(self, messages: Sequence[Message]) -> None:
        """Delivers messages from an authenticated sender."""
        ...

    async def wait_for_room(self) -> None:
        """Waits until more messages can be delivered. The transport must not read from peers in the meantime."""
        ...

    def unreachable(self, raft_id: int) -> None:
        """Reports that messages to a member were dropped."""
        ...

    def snapshot_sent(self, raft_id: int, *, ok: bool) -> None:
        """Reports whether a snapshot was delivered."""
        ...

    def member(self, raft_id: int) -> Member | None:
        """Returns the current member with this ID, or None if it is unknown."""
        ...

    def was_removed(self, raft_id: int) -> bool:
        """Returns whether a member was permanently removed."""
        ...

    async def receive_snapshot(self, message: Message, chunks: AsyncIterator[bytes]) -> None:
        """Receives a SNAPSHOT message and the chunks of its state.

        Raises:
            SnapshotRefused: The snapshot cannot be accepted now. The sender will retry.
            Exception: Any error from `chunks`. The partial snapshot is discarded.
        """
        ...


class Transport(Protocol):
    """The interface through which the embedded datastore sends Raft messages to the other members.

    All methods are called on the event loop. Sending never blocks, and all queues are bounded. Dropped messages are
    reported to `Receiver.unreachable`.
    """

    def start(self, raft_id: int, receiver: Receiver) -> None:
        """Starts the transport for the local member."""
        ...

    def set_members(self, members: Mapping[int, Member]) -> None:
        """Sets the current membership, including the local member."""
        ...

    def send(self, messages: Sequence[Message]) -> None:
        """Sends messages to their recipients. SNAPSHOT messages must use `send_snapshot`."""
        ...

    def send_snapshot(self, message: Message, open_snapshot: SnapshotOpener) -> None:
        """Sends the latest snapshot and reports the outcome exactly once to `Receiver.snapshot_sent`."""
        ...

    async def wait_for_exit(self, raft_id: int, /) -> None:
        """Waits until a member's process seems to have ended. Never returns if the transport cannot tell."""
        ...

    async def close(self) -> None:
        """Stops sending."""
        ...
