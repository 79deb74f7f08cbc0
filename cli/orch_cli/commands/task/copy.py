"""``orch cp``: copies files between the client and a running task on any node."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from typing import TYPE_CHECKING, Final, NamedTuple

from orch_cli.connection import calling, control
from orch_cli.containers.archive import Unpacker, UnsafeArchiveError, is_local_directory, pack, source_name
from orch_cli.containers.stream import TaskStream, task_stream
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.units import format_size
from orch_cli.queries import note
from orch_proto import defaults
from orch_proto.control_pb2 import ExecStart, ReportRefusalRequest
from orch_proto.node_pb2 import CopyInCall, CopyOutCall, RelayCall, RelayInput
from orch_rpc.errors import OrchError
from orch_support.text import base_name

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_FRAME_BYTES = 128 * 1024


class CopyLocation(NamedTuple):
    """The source or destination of a copy. An empty target means the local machine."""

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
    """Parses ``TASK:PATH``, a local path or ``-``. As in Docker, a local name with a colon needs a leading ``./``."""
    target, colon, path = text.partition(":")
    if not colon or not target or target.startswith((".", "/")) or "/" in target:
        return CopyLocation("", text)
    return CopyLocation(target, path)


async def _run(arguments: argparse.Namespace) -> int:
    source, destination = parse_location(arguments.source), parse_location(arguments.destination)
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

    async with control(arguments.host) as stub:
        if source.target:
            copied = await _copy_out(stub, source, destination.path, arguments)
        else:
            copied = await _copy_in(stub, source.path, destination, arguments)
    if not arguments.quiet and "-" not in (source.path, destination.path):
        print(f"Copied {format_size(copied)} to {arguments.destination}", file=sys.stderr)
    return EXIT_OK


# ---- out -------------------------------------------------------------------------------------------------------------


async def _copy_out(
    stub: ControlAsyncStub, source: CopyLocation, destination: str, arguments: argparse.Namespace
) -> int:

    if destination == "-" and sys.stdout.isatty():
        raise UsageError(
            "cannot write a tar archive", "standard output is a terminal", "redirect it, or specify a directory"
        )
    call = RelayCall(copy_out=CopyOutCall(path=source.path, follow_link=arguments.follow_link))
    async with task_stream(
        stub, ExecStart(target=source.target, task_call=call), f"copy from {source.target}"
    ) as stream:
        if destination == "-":
            return await _drain(stream, sys.stdout.fileno())
        unpacker = Unpacker(
            destination,
            contents_only=source.path.endswith("/."),
            keep_owners=arguments.archive,
            name=base_name(source.path),
        )
        reader, writer = os.pipe()

        def unpack() -> None:
            with os.fdopen(reader, "rb") as tar:
                unpacker.unpack(tar)

        async def unpack_or_report() -> None:
            try:
                await asyncio.to_thread(unpack)
            except UnsafeArchiveError as error:
                # Reported here, because the node decides when the stream ends.
                await _report_refusal(stub, source, error.why)
                raise

        unpacking = asyncio.create_task(unpack_or_report())
        try:
            copied = await _drain(stream, writer)
        except BrokenPipeError:
            copied = 0  # extraction failed, and its error is raised below
        except BaseException:
            os.close(writer)
            writer = -1
            await asyncio.wait({unpacking})
            if isinstance(refusal := unpacking.exception(), UnsafeArchiveError):
                raise refusal from None
            raise
        finally:
            if writer >= 0:
                os.close(writer)
        await unpacking
        return copied


async def _report_refusal(stub: ControlAsyncStub, source: CopyLocation, reason: str) -> None:
    """Adds a refused copy to the audit log, or warns if that fails."""
    # The reason quotes file names from the node, which may be huge or invalid UTF-8.
    reason = reason[: defaults.AUDIT_TEXT_CHARACTERS].encode(errors="replace").decode()
    request = ReportRefusalRequest(object=f"copy from {source.target}:{source.path}", reason=reason)
    try:
        with calling("report the refusal"):
            await stub.ReportRefusal(request, timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000)
    except OrchError as error:
        note(f"orch: warning: the refused copy may be missing from the audit log: {error.why or error.what}")


async def _drain(stream: TaskStream, descriptor: int) -> int:
    """Writes the incoming archive to a file descriptor and returns its size in bytes."""
    copied = 0
    async for output in stream.outputs():
        if output.WhichOneof("output") == "data":
            copied += len(output.data)
            await asyncio.to_thread(_write_all, descriptor, output.data)
    return copied


def _write_all(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


# ---- in --------------------------------------------------------------------------------------------------------------


async def _copy_in(
    stub: ControlAsyncStub, source: str, destination: CopyLocation, arguments: argparse.Namespace
) -> int:

    follow = arguments.follow_link or source.endswith("/")
    is_directory = source != "-" and is_local_directory(source, follow_link=follow)
    copy = CopyInCall(
        path=destination.path,
        source_name="" if source == "-" else source_name(source),
        contents_only=source.endswith("/.") or source == ".",
        source_is_directory=is_directory,
        keep_owners=arguments.archive,
    )
    start = ExecStart(target=destination.target, task_call=RelayCall(copy_in=copy))
    async with task_stream(stub, start, f"copy to {destination.target}") as stream:
        return await _feed(stream, source, copy.source_name, follow_link=follow)


async def _feed(stream: TaskStream, source: str, name: str, *, follow_link: bool) -> int:
    """Sends an archive of a local path, or standard input, once the node is ready. Returns its size in bytes."""
    copied = 0
    reader, writer = os.pipe()

    def write_archive() -> list[str]:
        with os.fdopen(writer, "wb") as tar:
            return pack(source, name, tar, follow_link=follow_link)

    async def send() -> None:
        nonlocal copied
        packing = asyncio.create_task(asyncio.to_thread(write_archive)) if source != "-" else None
        while data := await asyncio.to_thread(os.read, reader if packing is not None else 0, _FRAME_BYTES):
            copied += len(data)
            await stream.send(RelayInput(data=data))
        if packing is not None:
            for text in await packing:
                note(f"orch: {text}")
        await stream.send(RelayInput(end_of_data=True))

    sending: asyncio.Task[None] | None = None
    try:
        async for output in stream.outputs():
            if output.WhichOneof("output") == "ready":
                sending = asyncio.create_task(send())
        if sending is not None:
            await sending
    finally:
        os.close(reader)
        if sending is None:
            os.close(writer)
        elif not sending.done():
            sending.cancel()
    return copied


CP: Final = CommandHandler(_configure, _run)
