"""Helpers for attach and exec: forwarding a process's streams, and parsing detach keys and sizes."""

from contextlib import suppress
from typing import Final

from orch import InvalidArgument, Process
from orch_gateway.docker.routing import ApiRequest
from orch_gateway.docker.streams import FrameKind, HijackedConnection
from orch_support.detach_keys import DEFAULT_KEYS, DetachKeys, parse_keys

MAX_TERMINAL_SIZE: Final = 65535


async def forward_streams(
    process: Process, connection: HijackedConnection, keys: bytes, *, stdin: bool, stdout: bool, stderr: bool
) -> None:
    """Forwards the selected standard streams between a process and a client's hijacked connection.

    Returns when the process exits, or when the client types the detach sequence `keys`.
    """
    if stdin:
        process.feed(_forward_input(process, connection, DetachKeys(keys if process.has_terminal else b"")))
    async for chunk in process.output():
        if stdout and chunk.stdout:
            await connection.write(FrameKind.STDOUT, chunk.stdout)
        if stderr and chunk.stderr:
            await connection.write(FrameKind.STDERR, chunk.stderr)


async def _forward_input(process: Process, connection: HijackedConnection, keys: DetachKeys) -> None:
    with suppress(OSError):  # `hijack` notices the broken connection
        while typed := await connection.read():
            data, is_detached = keys.feed(typed)
            await process.write(data)
            if is_detached:
                process.detach()
                return
        await process.close_input()


def requested_keys(text: str) -> bytes:
    """Parses a request's detach keys, such as ``ctrl-p,ctrl-q``, into bytes. "" gives the default keys.

    Raises:
        InvalidArgument: a key is unknown.
    """
    try:
        return parse_keys(text or DEFAULT_KEYS)
    except ValueError as error:
        raise InvalidArgument("invalid detach keys", str(error)) from error


def requested_size(request: ApiRequest) -> tuple[int, int]:
    """Returns the rows and columns of a resize request. Raises `InvalidArgument` if they are out of range."""
    rows, columns = request.integer("h"), request.integer("w")
    if not (0 <= rows <= MAX_TERMINAL_SIZE and 0 <= columns <= MAX_TERMINAL_SIZE):
        raise InvalidArgument("invalid terminal size", f"h and w must be from 0 to {MAX_TERMINAL_SIZE}")
    return rows, columns
