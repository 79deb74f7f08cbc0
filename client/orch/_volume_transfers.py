"""The client's end of volume exports, imports and moves. The leader runs them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from typing import BinaryIO

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.transfer import OnProgress, as_chunks, report_progress
from orch._node_stream import NodeStream
from orch_proto.control_pb2 import TransferVolumeRequest, VolumeTransfer
from orch_proto.node_pb2 import RelayOutput, TransferredVolume
from orch_rpc.errors import OutcomeUnknown, Unavailable


async def outputs(
    connection: Connection,
    start: VolumeTransfer,
    action: str,
    on_progress: OnProgress,
    upload: BinaryIO | AsyncIterable[bytes] | None = None,
) -> AsyncGenerator[RelayOutput]:
    """Runs a transfer and yields its data and results. Warnings become notices."""
    has_begun = False
    async with NodeStream(connection.control.TransferVolume, TransferVolumeRequest(start=start), action) as stream:
        try:
            async for output in stream:
                has_begun = True
                if output.ready and upload is not None:
                    stream.upload(as_chunks(upload))
                elif output.warning:
                    connection.on_notice(Notice(f"warning: {output.warning}"))
                elif not report_progress(output, on_progress):
                    yield output
        except (Unavailable, OutcomeUnknown) as error:
            if not has_begun:
                raise
            advice = "no data was lost, and stopped tasks start again by themselves; repeat the command"
            raise Unavailable(f"cannot {action}", error.why or error.what, advice) from error


async def results(
    connection: Connection,
    start: VolumeTransfer,
    action: str,
    on_progress: OnProgress,
    upload: BinaryIO | AsyncIterable[bytes] | None = None,
) -> list[TransferredVolume]:
    """Works like `outputs`, but returns only the results."""
    async with aclosing(outputs(connection, start, action, on_progress, upload)) as messages:
        return [output.transferred async for output in messages if output.HasField("transferred")]
