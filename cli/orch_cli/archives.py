"""Opens the file, pipe or standard stream that an archive is read from or written to."""

import contextlib
import os
import stat
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import BinaryIO

from orch_cli.errors import UsageError, path_errors
from orch_cli.terminal import standard_input
from orch_support.state_files import replacing


def open_archive(path: str) -> contextlib.AbstractContextManager[BinaryIO | AsyncIterator[bytes]]:
    """Opens an archive for reading, and returns a context manager that provides its content.

    The content is a binary file, or an asynchronous iterator over standard input if the path is ``-``.

    Raises:
        UsageError: the path is ``-``, and standard input is a terminal.
    """
    if path == "-":
        if sys.stdin.isatty():
            raise UsageError("standard input is a terminal", "expected an archive", "specify a file, or use a pipe")
        return contextlib.nullcontext(standard_input())
    with path_errors(f"read {path}"):
        return open(path, "rb")


@contextlib.contextmanager
def archive_output(path: str, *, durable: bool) -> Iterator[BinaryIO]:
    """Yields a binary file to write an archive to, and discards the partial archive if the block fails.

    A regular file at `path` is replaced only on success, and `durable` syncs it to disk. A FIFO or device is written
    directly. If the path is empty or ``-``, the archive goes to standard output. If that is redirected to a file, a
    failure truncates the file to its earlier size, because a partial archive can look complete.

    Raises:
        UsageError: the archive would be written to a terminal.
    """
    if path not in ("", "-"):
        file = Path(path)
        with path_errors(f"write {path}"):
            is_special = file.exists() and not file.is_file()  # such as a FIFO or /dev/null
            with file.open("wb") if is_special else replacing(file.resolve(), durable=durable) as output:
                yield output
        return
    if sys.stdout.isatty():
        raise UsageError("standard output is a terminal", "an archive cannot be written to it", "use -o FILE or a pipe")
    before = None
    with contextlib.suppress(OSError):
        before = os.fstat(sys.stdout.fileno())
    try:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
    except BaseException as error:
        if before is not None and stat.S_ISREG(before.st_mode):
            with contextlib.suppress(OSError):
                sys.stdout.buffer.flush()
            with contextlib.suppress(OSError):
                os.ftruncate(sys.stdout.fileno(), before.st_size)
        if isinstance(error, BrokenPipeError):
            raise  # `main` exits silently when the reader has closed the pipe.
        with path_errors("write the archive"):
            raise
