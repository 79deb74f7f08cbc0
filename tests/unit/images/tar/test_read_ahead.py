"""Prefetching from a stream in a background thread."""

import io
import threading

import pytest

from orch_images.digests import CHUNK_BYTES, HashingReader, of_bytes
from orch_images.errors import ArchiveRefused
from orch_images.tar.read_ahead import ReadAhead


def test_data_is_passed_through_unchanged() -> None:
    """Reads of any size return exactly the source's content."""
    content = bytes(range(256)) * 20_000
    hashing = HashingReader(io.BytesIO(content))
    with ReadAhead(hashing) as ahead:
        found = b"".join(iter(lambda: ahead.read(70_001), b""))
        assert ahead.read(1) == b""
    assert found == content
    assert hashing.digest() == of_bytes(content)


def test_errors_are_raised_in_order() -> None:
    """An error is raised after the data that preceded it."""

    class Damaged:
        chunks = iter([b"good"])

        def read(self, _size: int, /) -> bytes:
            for chunk in self.chunks:
                return chunk
            raise ArchiveRefused("damaged")

    with ReadAhead(Damaged()) as ahead:
        assert ahead.read(CHUNK_BYTES) == b"good"
        with pytest.raises(ArchiveRefused):
            ahead.read(1)


def test_nothing_is_read_after_the_block() -> None:
    """Leaving the block stops the thread, even if the source is infinite."""
    readers: set[threading.Thread] = set()

    class Endless:
        def read(self, size: int, /) -> bytes:
            readers.add(threading.current_thread())
            return bytes(size)

    with ReadAhead(Endless()) as ahead:
        assert ahead.read(3) == bytes(3)
    assert [reader.is_alive() for reader in readers] == [False]
