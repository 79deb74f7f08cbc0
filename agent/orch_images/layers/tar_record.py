"""Records everything in a layer's tar except file content, so that the tar can be reproduced byte for byte.

The store keeps layers unpacked, and tar writers differ in headers, ordering, padding and trailers. The record holds
those bytes, with references to the unpacked files. A file that a later entry overwrites is preserved separately,
because its content is part of the tar too.

The record is a gzipped sequence of frames. Each has a header with three lengths (`_FRAME`), raw tar bytes, and a path
inside the layer. The third length is the number of bytes to read from that path, or 0 if the path is empty. A sparse
file has one frame per extent, with a NUL and the decimal offset appended to the path.
"""

import bisect
import gzip
import hashlib
import os
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

from orch_images import files
from orch_images.digests import CHUNK_BYTES
from orch_images.errors import ArchiveRefused, StoreCorrupt
from orch_images.layers.safe_path import SafeRoot

#: The size limit for a tar record. A larger record is dropped, which leaves the layer usable but not reproducible. A
#: million entries need about 50 MiB.
RECORD_BYTES_MAX = 256 * 1024 * 1024
_RECORD = "tar.record"
_REPLACED = "replaced"
_FRAME = struct.Struct(">IHQ")
_RAW_BYTES = 64 * 1024
_GZIP_WINDOW = 31  # zlib: 15 bits, and a gzip header
_LEVEL = 1  # headers are repetitive: level 9 saves only 20% more and is several times slower

type Write = Callable[[bytes], object]


class TarRecorder:
    """Records a layer's tar headers and padding during unpacking, so that the tar can be reproduced later.

    `TarStream` passes in the bytes that are not file content, and `Extractor` reports where each file's content went.
    """

    def __init__(self, directory: Path, max_bytes: int = RECORD_BYTES_MAX) -> None:
        """Creates the record in the layer's directory."""
        self._path = directory / _RECORD
        self._replaced = directory / _REPLACED
        self._file = self._path.open("xb")
        self._compressor = zlib.compressobj(_LEVEL, zlib.DEFLATED, _GZIP_WINDOW)
        self._left_bytes = max_bytes
        self._raw = bytearray()
        #: The number of frames with file content so far. It is part of the name of each preserved file.
        self._content_frames = 0

    def raw(self, data: bytes) -> None:
        """Records tar bytes that are not file content."""
        self._raw += data
        while len(self._raw) >= _RAW_BYTES:
            self._frame(bytes(self._raw[:_RAW_BYTES]), b"", 0)
            del self._raw[:_RAW_BYTES]

    def content(self, parts: tuple[str, ...], size_bytes: int, offset: int = 0) -> None:
        """Records that the next `size_bytes` of the tar can be read from an unpacked file, at `offset`.

        `parts` are the components of the file's path in the layer.
        """
        if size_bytes:
            location = "/".join(parts) + (f"\0{offset}" if offset else "")
            self._frame(bytes(self._raw), os.fsencode(location), size_bytes)
            self._raw.clear()
            self._content_frames += 1

    def keep_replaced(self, parent: int, name: str, parts: tuple[str, ...]) -> None:
        """Moves aside an unpacked file that a later tar entry with the same name is about to replace.

        The file's content is still needed to reproduce the tar.
        """
        self._replaced.mkdir(mode=0o700, exist_ok=True)
        preserved = self._replaced / f"{_key(os.fsencode('/'.join(parts)))}.{self._content_frames}"
        if preserved.exists():  # no content was written since, so this is a link and the original is already preserved
            os.unlink(name, dir_fd=parent)
        else:
            os.rename(name, preserved, src_dir_fd=parent)

    def finish(self) -> None:
        """Completes the record, or removes it if it grew too large."""
        self._frame(bytes(self._raw), b"", 0)
        self._write(self._compressor.flush())
        self._file.close()
        if self._left_bytes < 0:
            self._path.unlink()
            files.remove_tree(self._replaced)

    def close(self) -> None:
        """Closes the file, whether or not the record is complete."""
        self._file.close()

    def _frame(self, raw: bytes, path: bytes, size_bytes: int) -> None:
        self._write(self._compressor.compress(_FRAME.pack(len(raw), len(path), size_bytes) + raw + path))

    def _write(self, data: bytes) -> None:
        self._left_bytes -= len(data)
        if self._left_bytes >= 0:
            self._file.write(data)


def is_recorded(directory: Path) -> bool:
    """Returns whether a layer's directory has the record of its tar."""
    return (directory / _RECORD).exists()


def write_recorded(directory: Path, tree: Path, write: Write) -> None:
    """Streams a layer's original tar to `write`. The caller must verify the digest.

    Raises:
        StoreCorrupt: the record or one of the files has changed.
    """
    replaced = _replaced_files(directory / _REPLACED)
    content_frames = 0
    try:
        with SafeRoot(str(tree)) as root:
            for raw, location, size_bytes in _frames(directory / _RECORD):
                write(raw)
                path, _, offset = location.partition(b"\0")
                if not path:
                    continue
                key = _key(path)
                positions = replaced.get(key, ())
                # If the file was replaced later, its content is in the first copy preserved after this frame.
                place = bisect.bisect_right(positions, content_frames)
                if place < len(positions):
                    descriptor = os.open(
                        directory / _REPLACED / f"{key}.{positions[place]}", os.O_RDONLY | os.O_CLOEXEC
                    )
                else:
                    *parents, name = os.fsdecode(path).split("/")
                    parent = root.directory(tuple(parents), create=False)
                    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
                with os.fdopen(descriptor, "rb", buffering=0) as file:
                    file.seek(int(offset or 0))
                    _copy_bytes(file.read, size_bytes, write)
                content_frames += 1
    except (zlib.error, gzip.BadGzipFile, EOFError, FileNotFoundError, ArchiveRefused) as error:
        raise StoreCorrupt(
            f"cannot reproduce the layer in {directory} ({error}); remove its image and pull or load it again"
        ) from error


def _frames(path: Path) -> Iterator[tuple[bytes, bytes, int]]:
    with gzip.open(path) as file:

        def take(size: int) -> bytes:
            data = file.read(size)
            if len(data) < size:
                raise EOFError("its record is truncated")
            return data

        while first_byte := file.read(1):
            raw_bytes, path_bytes, size_bytes = _FRAME.unpack(first_byte + take(_FRAME.size - 1))
            yield take(raw_bytes), take(path_bytes), size_bytes


def _replaced_files(directory: Path) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    if directory.is_dir():
        for path in directory.iterdir():
            key, _, position = path.name.partition(".")
            found.setdefault(key, []).append(int(position))
    return {key: sorted(positions) for key, positions in found.items()}


def _copy_bytes(read: Callable[[int], bytes | None], size_bytes: int, write: Write) -> None:
    left = size_bytes
    while left:
        data = read(min(CHUNK_BYTES, left))
        if not data:
            raise EOFError("a file is truncated")
        write(data)
        left -= len(data)


def _key(path: bytes) -> str:
    return hashlib.sha256(path).hexdigest()
