"""Reads a source in a thread of its own, so that unpacking and decompressing take a processor each."""

import queue
import threading
from types import TracebackType
from typing import Final, Self

from orch_images.digests import CHUNK_BYTES, ByteSource

PIECES_AHEAD: Final = 4
_POLL_S: Final = 0.05


class ReadAhead:
    """The bytes of a source, some of them read before they are asked for; nobody else may read it meanwhile.

    After the block nothing reads the source any more.
    """

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self._pieces: queue.Queue[bytes | BaseException] = queue.Queue(PIECES_AHEAD)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="read-ahead", daemon=True)
        self._piece = b""
        self._is_over = False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()

    def read(self, size: int, /) -> bytes:
        """Up to `size` bytes; empty at the end. What reading the source raises comes here, in its place."""
        if not self._piece and not self._is_over:
            found = self._pieces.get()
            if isinstance(found, BaseException):
                self._is_over = True
                raise found
            self._piece, self._is_over = found, not found
        taken, self._piece = self._piece[:size], self._piece[size:]
        return taken

    def _run(self) -> None:
        try:
            while self._put(piece := self._source.read(CHUNK_BYTES)) and piece:
                pass
        except BaseException as error:
            self._put(error)

    def _put(self, piece: bytes | BaseException) -> bool:
        while not self._stop.is_set():
            try:
                self._pieces.put(piece, timeout=_POLL_S)
            except queue.Full:
                continue
            return True
        return False
