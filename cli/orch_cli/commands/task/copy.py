"""``orch cp``: copies files between the client and a running task or a standalone container on any node."""

import argparse
import asyncio
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext
from typing import Final, NamedTuple

import orch
from orch_cli.connection import connect
from orch_cli.containers.archive import Unpacker, UnsafeArchiveError, is_local_directory, pack, source_name
from orch_cli.errors import EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.output.units import format_size
from orch_support.text import base_name

_FRAME_BYTES = 128 * 1024


class CopyLocation(NamedTuple):
    """The source or destination of ``orch cp``: a `path` in the task `target`.

    If `target` is empty, the path is on the local machine.
    """

    target: str
    path: str


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--archive", action="store_true", help="preserve file ownership")
    parser.add_argument("-L", "--follow-link", action="store_true", help="follow a symbolic link in SOURCE")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not print a summary")
    parser.add_argument("source", metavar="SOURCE", help="TASK:PATH, a local path, or - for a tar archive on stdin")
    parser.add_argument(
        "destination", metavar="DESTINATION", help="TASK:PATH, a local path, or - for a tar archive on stdout"
    )


def parse_location(text: str) -> CopyLocation:
    """Parses an argument of ``orch cp``, which is ``TASK:PATH``, a local path or ``-``.

    As in Docker, a local file name that contains a colon needs a leading ``./``.
    """
    target, colon, path = text.partition(":")
    has_prefix = bool(colon and target)
    is_path = target.startswith(".") or "/" in target or os.path.isabs(text)
    if not has_prefix or is_path:
        return CopyLocation("", text)
    return CopyLocation(target, path)


async def _run(arguments: argparse.Namespace) -> int:
    source = parse_location(arguments.source)
    destination = parse_location(arguments.destination)
    if bool(source.target) == bool(destination.target):
        why = "both are tasks" if source.target else "neither is a task"
        raise UsageError(
            "exactly one of source and destination must be a task", why, "for example: `orch cp web.1:/etc/hosts .`"
        )
    for location in (source, destination):
        if not location.path:
            raise UsageError(
                "the path is missing", "expected one after the colon", f"use {location.target or 'web.1'}:/path"
            )

    async with connect(arguments) as cluster:
        if source.target:
            copied = await _copy_out(cluster, source, destination.path, arguments)
        else:
            copied = await _copy_in(cluster, source.path, destination, arguments)
    if not arguments.quiet and "-" not in (source.path, destination.path):
        note(f"Copied {format_size(copied)} to {arguments.destination}")
    return EXIT_OK


# ---- out -------------------------------------------------------------------------------------------------------------


async def _copy_out(cluster: orch.Client, source: CopyLocation, destination: str, arguments: argparse.Namespace) -> int:
    if destination == "-" and sys.stdout.isatty():
        raise UsageError(
            "cannot write a tar archive", "standard output is a terminal", "redirect it, or specify a directory"
        )
    # The unpacker's protection against unsafe archives needs dir_fd, which Windows lacks.
    if destination != "-" and sys.platform == "win32":
        raise UsageError("cannot unpack files on Windows", "", "use - as the destination to get a tar archive")
    async with aclosing(
        cluster.tasks.copy_from(source.target, source.path, follow_link=arguments.follow_link)
    ) as chunks:
        if destination == "-":
            return await _drain(chunks, sys.stdout.fileno())
        unpacker = Unpacker(
            destination,
            contents_only=source.path.endswith("/."),
            keep_owners=arguments.archive,
            name=base_name(source.path),
        )
        return await _unpack(cluster, source, chunks, unpacker)


async def _unpack(cluster: orch.Client, source: CopyLocation, chunks: AsyncIterable[bytes], unpacker: Unpacker) -> int:
    """Extracts the tar archive that a node streams for ``orch cp``, and returns its size in bytes.

    The chunks go through a pipe to a thread that runs `unpacker`. An unsafe archive is reported to the audit log.
    """
    reader, writer = os.pipe()

    def unpack() -> None:
        with os.fdopen(reader, "rb") as tar:
            unpacker.unpack(tar)

    async def unpack_or_report() -> None:
        try:
            await asyncio.to_thread(unpack)
        except UnsafeArchiveError:
            # Report it immediately, because a hostile node could keep the stream open indefinitely.
            await _report_refusal(cluster, source)
            raise

    unpacking = asyncio.create_task(unpack_or_report())
    try:
        copied = await _drain(chunks, writer)
    except BrokenPipeError:
        copied = 0  # The extraction failed, and its error is raised below.
    except BaseException:
        os.close(writer)
        writer = -1
        await asyncio.wait({unpacking})
        refusal = unpacking.exception()
        # An error from the node must not hide that it has sent an unsafe archive.
        if isinstance(refusal, UnsafeArchiveError):
            raise refusal from None
        raise
    finally:
        if writer >= 0:
            os.close(writer)
    await unpacking
    return copied


async def _report_refusal(cluster: orch.Client, source: CopyLocation) -> None:
    """Records in the audit log that ``orch cp`` refused an unsafe archive. Only warns if that fails."""
    action = f"copy files from {source.target}"
    try:
        await cluster.cluster.report_refusal(action, f"task {source.target}", orch.Denial.UNSAFE_ARCHIVE)
    except orch.OrchError as error:
        note(f"orch: warning: the refused copy may be missing from the audit log: {error.why or error.what}")


async def _drain(chunks: AsyncIterable[bytes], descriptor: int) -> int:
    """Writes the incoming archive to a file descriptor and returns its size in bytes."""
    copied = 0
    async for data in chunks:
        copied += len(data)
        await asyncio.to_thread(_write_all, descriptor, data)
    return copied


def _write_all(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


# ---- in --------------------------------------------------------------------------------------------------------------


async def _copy_in(cluster: orch.Client, source: str, destination: CopyLocation, arguments: argparse.Namespace) -> int:
    follow = arguments.follow_link or source.endswith("/")
    is_directory = source != "-" and is_local_directory(source, follow_link=follow)
    name = "" if source == "-" else source_name(source)
    copied = 0

    async def chunks() -> AsyncGenerator[bytes]:
        nonlocal copied
        reading = nullcontext(0) if source == "-" else _packing(source, name, follow_link=follow)
        async with reading as descriptor:
            while data := await asyncio.to_thread(os.read, descriptor, _FRAME_BYTES):
                copied += len(data)
                yield data

    async with aclosing(chunks()) as archive:
        await cluster.tasks.copy_to(
            destination.target,
            destination.path,
            archive,
            keep_owners=arguments.archive,
            source_name=name,
            source_is_directory=is_directory,
            contents_only=source.endswith("/.") or source == ".",
        )
    return copied


@asynccontextmanager
async def _packing(source: str, name: str, *, follow_link: bool) -> AsyncIterator[int]:
    """Archives a local path in a thread, and yields the file descriptor from which to read the tar stream.

    If archiving fails, the error is raised when the block ends, so that an incomplete archive is not taken for a
    success.
    """
    reader, writer = os.pipe()

    def write_archive() -> None:
        with os.fdopen(writer, "wb") as tar:
            for text in pack(source, name, tar, follow_link=follow_link):
                note(f"orch: {text}")

    packing = asyncio.create_task(asyncio.to_thread(write_archive))
    try:
        yield reader
    finally:
        os.close(reader)  # If the copy failed, this ends the thread with a broken pipe.
        await asyncio.gather(packing, return_exceptions=True)
    packing.result()


CP: Final = CommandHandler(_configure, _run)
