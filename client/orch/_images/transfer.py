"""Runs a long call on a node, such as an image load or pull, and reports its progress."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import BinaryIO

from orch._connection.connection import Connection
from orch._node_stream import node_stream
from orch_proto import defaults
from orch_proto.node_pb2 import Progress, RelayCall, RelayOutput, RelayResult
from orch_rpc.errors import InvalidArgument, OrchError


@dataclass(frozen=True)
class TransferProgress:
    """A progress report from an image or volume transfer. It has a message, counts, an error or an operation ID."""

    #: A line of text for the user.
    message: str = ""
    #: The current phase and its byte counts.
    counts: Progress | None = None
    #: Why `node` did not get the image. Only `Images.deliver` and other deliveries set this.
    error: OrchError | None = None
    #: The host name of the receiving node. Only deliveries set this.
    node: str = ""
    #: Whether this is the last report about `node`. Only deliveries set this.
    is_last: bool = False
    #: The ID of an operation that has just started, and that continues if the call is cancelled. See `Operations`.
    operation_id: str = ""


type OnProgress = Callable[[TransferProgress], object] | None


async def outputs(
    connection: Connection,
    call: RelayCall,
    action: str,
    node: str,
    *,
    on_progress: OnProgress = None,
    upload: BinaryIO | AsyncIterable[bytes] | bytes = b"",
) -> AsyncGenerator[RelayOutput]:
    """Runs a streaming call on a node, and yields the node's messages. The last message is the result.

    Progress messages are not yielded, but passed to `on_progress`.

    Args:
        connection: the connection to the manager that relays the call.
        call: the operation to run.
        action: what the call does, for error messages of the form "cannot ACTION".
        node: the node's name or ID, or an empty string for the manager's node.
        on_progress: called with each progress report.
        upload: the data to send to the node as the call's input.
    """
    async with node_stream(connection, call, action, node) as stream:
        stream.upload(as_chunks(upload))
        async for output in stream:
            if not report_progress(output, on_progress):
                yield output


def report_progress(output: RelayOutput, on_progress: OnProgress) -> bool:
    """Returns whether a node's message is a progress report, and if so passes it to `on_progress`."""
    is_progress = output.WhichOneof("output") in ("progress", "operation_id")
    if is_progress and on_progress:
        counts = output.progress if output.HasField("progress") and not output.progress.text else None
        on_progress(TransferProgress(output.progress.text, counts, operation_id=output.operation_id))
    return is_progress


def as_chunks(upload: BinaryIO | AsyncIterable[bytes] | bytes) -> AsyncIterable[bytes] | bytes:
    """Converts an open file to an async iterable of chunks, for `NodeStream.upload`. Other input is unchanged."""
    return upload if isinstance(upload, bytes | AsyncIterable) else _read(upload)


async def transfer(
    connection: Connection,
    call: RelayCall,
    action: str,
    node: str,
    *,
    on_progress: OnProgress = None,
    upload: BinaryIO | AsyncIterable[bytes] | bytes = b"",
) -> RelayResult:
    """Runs a streaming call on a node to its end, and returns the result. The arguments are those of `outputs`."""
    result = RelayResult()
    async with aclosing(outputs(connection, call, action, node, on_progress=on_progress, upload=upload)) as messages:
        async for output in messages:
            result = output.result
    return result


async def _read(file: BinaryIO) -> AsyncIterator[bytes]:
    try:
        while chunk := await asyncio.to_thread(file.read, defaults.RELAY_CHUNK_BYTES):
            yield chunk
    except OSError as error:
        name = getattr(file, "name", "the archive")
        raise InvalidArgument(f"cannot read {name}", error.strerror or str(error)) from error
