"""An in-memory transport with links that can be cut."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence

from orch_consensus.datastore import Member
from orch_raft.core.messages import Message
from orch_raft.transport.interface import Receiver, SnapshotOpener

CHUNK_BYTES = 1000


class MemoryNetwork:
    """The connected datastores and the isolated members."""

    def __init__(self) -> None:
        self.receivers: dict[int, Receiver] = {}
        self.cut: set[int] = set()
        self.snapshots_sent = 0
        self.fail_snapshots = 0

    def link(self, sender: int, to: int) -> Receiver | None:
        """Returns the receiver, or None if it is unreachable."""
        return None if sender in self.cut or to in self.cut else self.receivers.get(to)


class MemoryTransport:
    """A `Transport` over a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self._raft_id = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, raft_id: int, receiver: Receiver) -> None:
        """Connects the member to the network."""
        self._raft_id = raft_id
        self._receiver = receiver
        self._network.receivers[raft_id] = receiver

    def set_members(self, members: Mapping[int, Member]) -> None:
        """Does nothing, since messages are routed by ID."""

    def send(self, messages: Sequence[Message]) -> None:
        """Schedules messages for delivery."""
        for message in messages:
            asyncio.get_running_loop().call_soon(self._deliver, message)

    def send_snapshot(self, message: Message, open_snapshot: SnapshotOpener) -> None:
        """Sends a snapshot in the background."""
        task = asyncio.get_running_loop().create_task(self._send_snapshot(message, open_snapshot))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def wait_for_exit(self, _raft_id: int) -> None:
        """Waits forever, as if every member that stops had lost its host."""
        await asyncio.Event().wait()

    async def close(self) -> None:
        """Disconnects the member and waits for its snapshot transfers."""
        self._network.receivers.pop(self._raft_id, None)
        await asyncio.gather(*self._tasks)

    def _deliver(self, message: Message) -> None:
        other = self._network.link(self._raft_id, message.to)
        if other is None:
            self._receiver.unreachable(message.to)
        else:
            other.messages_arrived([message])

    async def _send_snapshot(self, message: Message, open_snapshot: SnapshotOpener) -> None:
        other = self._network.link(self._raft_id, message.to)
        ok = False
        if other is not None:
            with open_snapshot() as (meta, stream):

                async def chunks() -> AsyncIterator[bytes]:
                    if self._network.fail_snapshots:
                        self._network.fail_snapshots -= 1
                        raise ConnectionError("the stream broke")
                    while chunk := stream.read(CHUNK_BYTES):
                        await asyncio.sleep(0)
                        yield chunk

                arrived = Message(message.kind, message.sender, message.to, message.term, snapshot=meta)
                try:
                    await other.receive_snapshot(arrived, chunks())
                    ok = True
                    self._network.snapshots_sent += 1
                except Exception as error:
                    print(f"snapshot refused: {error!r}")
        self._receiver.snapshot_sent(message.to, ok=ok)
