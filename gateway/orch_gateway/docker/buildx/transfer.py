"""Receives a directory from buildx: first the list of its entries, then the files that the builder asks for."""

import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from orch import FailedPrecondition, InvalidArgument
from orch_gateway.docker.buildx.channel import Call
from orch_gateway.docker.buildx.limits import waiting_for
from orch_gateway.docker.buildx.session import client_errors
from orch_model.builds.session import ENTRIES_MAX
from orch_proto import defaults
from orch_proto.buildkit_pb2 import Packet, Stat

#: The bits of Go's fs.FileMode. The special files are devices, pipes, sockets and irregular files.
_DIRECTORY: Final = 1 << 31
_LINK: Final = 1 << 27
_SPECIAL: Final = 1 << 26 | 1 << 25 | 1 << 24 | 1 << 21 | 1 << 19
_MODE_BITS: Final = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}
#: How many files are requested at once. buildx queues 128 requests, and then stops reading.
_BATCH_FILES: Final = 100
#: How much file content is collected before it is passed on to the builder.
_READY_BYTES: Final = 256 * 1024
#: The estimated memory overhead in Python of one chunk, not counting its data.
_OBJECT_BYTES: Final = 256


class DirectoryTransfer:
    """Receives one directory from buildx: first its listing, and then the content of selected files.

    The caller must close it.

    Args:
        call: the result of `BuildxSession.diff_copy`.
        what: the directory's name in error messages.
    """

    def __init__(self, call: Call[Packet], what: str) -> None:
        self._call = call
        self._what = what
        #: The directory's listing, in the format of `BuildListing`.
        self.entries: list[list[Any]] = []
        #: buildx's ID for each of `entries`. The IDs also count special files, which `entries` leaves out.
        self._ids: list[int] = []

    async def read_listing(self) -> None:
        """Receives the directory's listing from buildx, and stores it in `entries`."""
        for first in range(0, ENTRIES_MAX + 1, _BATCH_FILES):
            async with self._exchanging():
                for number in range(first, min(first + _BATCH_FILES, ENTRIES_MAX + 1)):
                    file = (await self._read(Packet.PACKET_STAT)).stat
                    if not file.path:
                        return
                    if not file.mode & _SPECIAL:
                        self.entries.append(_entry(file))
                        self._ids.append(number)
        why = f"it has more than {ENTRIES_MAX} entries"
        raise InvalidArgument(f"cannot use {self._what}", why, "exclude unneeded files in .dockerignore")

    async def files(self, positions: Sequence[int]) -> AsyncGenerator[bytes]:
        """Yields the content of the files at `positions` in `entries`, in order, then ends the transfer.

        An empty chunk marks the end of each file.
        """
        for batch in self._batches(positions):
            async with self._exchanging():
                await self._call.write(*(Packet(type=Packet.PACKET_REQ, id=number) for number in batch))
            chunks = _OrderedChunks(batch, self._what)
            while not chunks.is_complete:
                async with self._exchanging():
                    while chunks.wants_more:
                        chunks.add(await self._read(Packet.PACKET_DATA))
                for chunk in chunks.take_ready():
                    yield chunk
        async with self._exchanging():
            await self._call.write(Packet(type=Packet.PACKET_FIN))
            await self._read(Packet.PACKET_FIN)

    def close(self) -> None:
        """Ends the gRPC call, and frees the listing."""
        self._call.close()
        self.entries, self._ids = [], []

    def _batches(self, positions: Sequence[int]) -> Iterator[list[int]]:
        """Splits the files at `positions` into batches to request together, and yields each batch's IDs.

        buildx sends the files of a batch concurrently, so those that arrive out of order must fit in a buffer. The
        first file of a batch is never buffered, and may have any size.
        """
        batch: list[int] = []
        size_bytes = 0
        for position in positions:
            size_bytes += self.entries[position][3]
            if batch and (len(batch) == _BATCH_FILES or size_bytes > defaults.BUILDX_EARLY_BYTES // 2):
                yield batch
                batch = []
            if not batch:
                size_bytes = 0
            batch.append(self._ids[position])
        if batch:
            yield batch

    @asynccontextmanager
    async def _exchanging(self) -> AsyncIterator[None]:
        """Applies the timeout and error translation to a block of several reads from or writes to buildx.

        Wrapping each message separately would cost as much as handling the message.
        """
        with client_errors(self._what):
            async with waiting_for(self._what):
                yield

    async def _read(self, kind: int) -> Packet:
        packet = await self._call.read()
        if packet is not None and packet.type == kind:
            return packet
        why = "it has broken off the transfer"
        if packet is not None and packet.type == Packet.PACKET_ERR:
            why = packet.data.decode(errors="replace")
        raise FailedPrecondition(f"cannot get {self._what} from buildx", why)


class _OrderedChunks:
    """Puts the chunks of a batch of files back in order.

    buildx sends several files at once, but the builder reads one file at a time.
    """

    def __init__(self, batch: Sequence[int], what: str) -> None:
        self._what = what
        #: The buffered chunks of each unfinished file, by ID. The first key is the file that is being passed on.
        self._early: dict[int, list[bytes]] = {number: [] for number in batch}
        self._early_bytes = 0
        self._ready: list[bytes] = []
        self._ready_bytes = 0

    @property
    def is_complete(self) -> bool:
        return not self._early

    @property
    def wants_more(self) -> bool:
        return not self.is_complete and self._ready_bytes < _READY_BYTES

    def add(self, packet: Packet) -> None:
        self._early_bytes += _OBJECT_BYTES + len(packet.data)
        chunks = self._early.get(packet.id)
        has_ended = chunks and not chunks[-1]
        if chunks is None or has_ended or self._early_bytes > defaults.BUILDX_EARLY_BYTES:
            why = "buildx has sent more than it had listed"
            raise FailedPrecondition(f"cannot use {self._what}", why, "build again once no file grows")
        chunks.append(packet.data)
        self._advance()

    def take_ready(self) -> list[bytes]:
        ready, self._ready, self._ready_bytes = self._ready, [], 0
        return ready

    def _advance(self) -> None:
        while self._early:
            number, chunks = next(iter(self._early.items()))
            size_bytes = sum(_OBJECT_BYTES + len(chunk) for chunk in chunks)
            self._early_bytes -= size_bytes
            self._ready_bytes += size_bytes
            self._ready += chunks
            if not chunks or chunks[-1]:
                chunks.clear()
                return
            del self._early[number]


def _entry(file: Stat) -> list[Any]:
    path, mtime_ns = os.fsdecode(file.path), max(file.mod_time, 0)
    mode = file.mode & 0o777 | sum(ours for theirs, ours in _MODE_BITS.items() if file.mode & theirs)
    if file.mode & _DIRECTORY:
        return [path, mode | stat.S_IFDIR, mtime_ns]
    if file.mode & _LINK:
        return [path, mode | stat.S_IFLNK, mtime_ns, os.fsdecode(file.linkname)]
    # buildx sends no ctime or inode.
    return [path, mode | stat.S_IFREG, mtime_ns, max(file.size, 0), 0, 0]
