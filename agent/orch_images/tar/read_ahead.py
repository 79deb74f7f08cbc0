"""Reads a stream in a background thread, so that decompression and unpacking run in parallel."""

import queue
import threading
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

from orch_images.digests import CHUNK_BYTES, ByteSource

CHUNKS_AHEAD: Final = 4


class ReadAhead:
    """Reads ahead from a stream in a background thread, and serves `read` from the buffered chunks.

    Nothing else may use the source until the `with` block exits.
    """

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self._chunks: queue.Queue[bytes | BaseException] = queue.Queue(CHUNKS_AHEAD)
        self._thread = threading.Thread(target=self._run, name="read-ahead", daemon=True)
        self._chunk = b""
        self._at_end = False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._chunks.shutdown(immediate=True)
        self._thread.join()

    def read(self, size: int, /) -> bytes:
        """Reads up to `size` bytes. An error from the source is raised after the data that preceded it."""
        if not self._chunk and not self._at_end:
            found = self._chunks.get()
            if isinstance(found, BaseException):
                self._at_end = True
                raise found
            self._chunk = found
            self._at_end = not found
        taken, self._chunk = self._chunk[:size], self._chunk[size:]
        return taken

    def _run(self) -> None:
        with suppress(queue.ShutDown):  # The reader wants no more.
            while True:
                try:
                    chunk = self._source.read(CHUNK_BYTES)
                except BaseException as error:
                    self._chunks.put(error)
                    return
                self._chunks.put(chunk)  # The empty chunk is queued too: it marks the end.
                if not chunk:
                    return
