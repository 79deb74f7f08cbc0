"""Decompresses archives. The format is detected from magic bytes, never from a file name."""

import bz2
import gzip
import importlib.util
import io
import lzma
import re
import zlib
from collections.abc import Callable
from compression import zstd
from functools import partial
from typing import Any, Protocol, override

from orch_images.digests import CHUNK_BYTES, ByteSource
from orch_images.errors import ArchiveRefused, LimitExceeded
from orch_images.limits import EXPANSION_MARGIN_BYTES, EXPANSION_RATIO, XZ_MEMORY_BYTES, ZSTD_WINDOW_BYTES

_GZIP = b"\x1f\x8b\x08"
_XZ = b"\xfd7zXZ\x00"
#: Includes the start of the first block, to avoid matching a plain tar whose first file name starts with "BZh".
_BZIP2 = re.compile(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)")
#: A data frame or a skippable frame (RFC 8878, section 3.1).
_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
_ZSTD_OPTIONS: dict[int, int] = {zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_BYTES.bit_length() - 1}
_MAGIC_BYTES = 10
#: A faster gzip, from the optional `fast` extra.
_igzip: Any = importlib.import_module("isal.igzip") if importlib.util.find_spec("isal") else None
_FAILURES: tuple[type[BaseException], ...] = (
    EOFError,
    gzip.BadGzipFile,
    lzma.LZMAError,
    zlib.error,
    zstd.ZstdError,
)
if _igzip is not None:
    _FAILURES += (_igzip.isal_zlib.error,)


class _Decoder(Protocol):
    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...

    def decompress(self, data: bytes, max_length: int = ...) -> bytes: ...


class _DecoderReader:
    """Decodes concatenated streams in bounded memory, using an incremental decoder from the standard library."""

    def __init__(self, source: ByteSource, make: Callable[[], _Decoder]) -> None:
        self._source = source
        self._make = make
        self._decoder = make()

    def read(self, size: int, /) -> bytes:
        while True:
            data = b""
            if self._decoder.eof:
                # xz allows zeros between streams and after the last one.
                data = self._decoder.unused_data.lstrip(b"\0") or self._source.read(CHUNK_BYTES).lstrip(b"\0")
                if not data:
                    return b""
                self._decoder = self._make()
            elif self._decoder.needs_input:
                data = self._source.read(CHUNK_BYTES)
                if not data:
                    raise EOFError("the compressed stream ends early")
            output = self._decoder.decompress(data, size)
            if output:
                return output


class _Guarded:
    """Wraps a decompressor to reject compression bombs, and to convert its errors to `ArchiveRefused`."""

    def __init__(self, source: ByteSource, kind: str, compressed: _Prefixed) -> None:
        self._compressed = compressed
        self._output_bytes = 0
        self._source = source
        self._kind = kind

    def read(self, size: int, /) -> bytes:
        data = self._decompress(size)
        self._output_bytes += len(data)
        if self._output_bytes > EXPANSION_MARGIN_BYTES + EXPANSION_RATIO * self._compressed.read_bytes:
            raise LimitExceeded(
                f"the archive's {self._kind} data expands to more than {EXPANSION_RATIO} times its size, like a "
                "compression bomb",
                "remove large empty files from it, or load it uncompressed",
            )
        return data

    def _decompress(self, size: int) -> bytes:
        try:
            return self._source.read(size)
        except _FAILURES as error:
            raise self._refusal(error) from error
        except OSError as error:
            if error.errno is not None:
                raise
            raise self._refusal(error) from error  # bz2 reports bad data as an OSError without an errno

    def _refusal(self, error: BaseException) -> ArchiveRefused:
        return ArchiveRefused(
            f"the archive's {self._kind} data is damaged ({error})", "copy or create the archive again"
        )


class _Prefixed(io.RawIOBase):
    """A reader that first returns the bytes consumed to detect the compression, and then the rest of the source."""

    def __init__(self, prefix: bytes, source: ByteSource) -> None:
        super().__init__()
        self._prefix = prefix
        self.read_bytes = len(prefix)
        self._source = source

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any, /) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    @override
    def read(self, size: int = -1, /) -> bytes:
        if self._prefix:
            data, self._prefix = self._prefix[:size], self._prefix[size:]
            return data
        data = self._source.read(size)
        self.read_bytes += len(data)
        return data


def open_decompressed(source: ByteSource) -> tuple[str, ByteSource]:
    """Detects the compression format and returns its name and the decompressed stream.

    The name is `none`, `gzip`, `xz`, `bzip2` or `zstd`. Reading damaged data raises `ArchiveRefused`.
    """
    magic = b""
    while len(magic) < _MAGIC_BYTES:
        more = source.read(_MAGIC_BYTES - len(magic))
        if not more:
            break
        magic += more
    whole = _Prefixed(magic, source)
    if magic.startswith(_GZIP):
        opener = gzip.GzipFile if _igzip is None else _igzip.IGzipFile
        return "gzip", _Guarded(opener(fileobj=io.BufferedReader(whole, CHUNK_BYTES)), "gzip", whole)
    if magic.startswith(_XZ):
        make_xz = partial(lzma.LZMADecompressor, lzma.FORMAT_XZ, memlimit=XZ_MEMORY_BYTES)
        return "xz", _Guarded(_DecoderReader(whole, make_xz), "xz", whole)
    if _BZIP2.match(magic):
        return "bzip2", _Guarded(_DecoderReader(whole, bz2.BZ2Decompressor), "bzip2", whole)
    if _ZSTD.match(magic):
        make_zstd = partial(zstd.ZstdDecompressor, options=_ZSTD_OPTIONS)
        return "zstd", _Guarded(_DecoderReader(whole, make_zstd), "zstd", whole)
    return "none", whole
