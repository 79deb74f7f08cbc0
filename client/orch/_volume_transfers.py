"""The client's end of volume exports, imports, moves and restores. The leader runs them."""

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from typing import BinaryIO, Final

from orch._connection.connection import Connection
from orch._connection.failover import probe_request
from orch._connection.notices import Notice
from orch._connection.reconnect import repeating, retrying
from orch._images.transfer import OnProgress, as_chunks, report_progress
from orch._node_stream import NodeStream
from orch_proto.control_pb2 import TransferVolumeRequest, VolumeTransfer
from orch_proto.node_pb2 import RelayOutput, TransferredVolume
from orch_rpc.errors import Internal, OutcomeUnknown, Unavailable

#: The error that gRPC reports instead of the manager's refusal, if the refusal arrives before the request has been
#: written.
_WRITE_FAILED: Final = "Internal error from Core"


class _Interrupted(Unavailable):
    """A volume transfer was interrupted after it had begun, because a node or the leader was lost."""


async def outputs(
    connection: Connection,
    start: VolumeTransfer,
    action: str,
    on_progress: OnProgress,
    upload: BinaryIO | AsyncIterable[bytes] | None = None,
) -> AsyncGenerator[RelayOutput]:
    """Runs a volume transfer on the leader, and yields its messages with data and results.

    Progress goes to `on_progress`, and warnings are reported as notices. `upload` is sent once the leader is ready for
    it.
    """
    has_begun = False
    async with NodeStream(connection.control.TransferVolume, TransferVolumeRequest(start=start), action) as stream:
        try:
            async for output in stream:
                has_begun = True
                if output.ready and upload is not None:
                    stream.upload(as_chunks(upload))
                elif output.warning:
                    connection.on_notice(Notice(output.warning, is_warning=True))
                elif not report_progress(output, on_progress):
                    yield output
        except (Unavailable, OutcomeUnknown) as error:
            if not has_begun:
                raise
            advice = (
                "no data was lost, and stopped tasks start again automatically; "
                "repeat the command, unless orch operation ls shows that it is still running"
            )
            raise _Interrupted(f"the attempt to {action} was interrupted", error.why or error.what, advice) from error
        except Internal as error:
            if has_begun or _WRITE_FAILED not in str(error):
                raise
            why = "the manager ended the call at once, as it does while there is no leader"
            raise Unavailable(f"cannot {action}", why, "check the managers with orch --stale cluster info") from error


async def results(
    connection: Connection,
    start: VolumeTransfer,
    action: str,
    on_progress: OnProgress,
    upload: BinaryIO | AsyncIterable[bytes] | None = None,
) -> list[TransferredVolume]:
    """Runs a volume transfer on the leader to its end, and returns the transferred volumes.

    An interrupted evacuation, or an interrupted move to a named node, is retried once there is a leader again. The
    arguments are those of `outputs`.
    """
    done: list[TransferredVolume] = []
    is_drain = start.kind == start.KIND_EVACUATE
    # Moves are safe to retry, because the leader skips the volumes that have already moved. Retrying an import or a
    # restore would overwrite newer writes.
    is_repeatable = is_drain or (start.kind == start.KIND_MOVE and bool(start.target))

    async def attempt() -> None:
        try:
            async with aclosing(outputs(connection, start, action, on_progress, upload)) as messages:
                async for output in messages:
                    if output.HasField("transferred"):
                        done.append(output.transferred)  # noqa: PERF401 -- the results must outlast an error
        except _Interrupted as error:
            if done and not is_drain:
                text = f"the data is on {done[0].target}, but the wait for the tasks that mount it was interrupted"
                connection.on_notice(Notice(f"{text}; they start automatically", is_warning=True))
                return
            if is_repeatable:
                await retrying(connection, lambda: connection.control.List(probe_request()), action, error)
            raise

    if is_repeatable:
        await repeating(connection, attempt)
    else:
        await attempt()
    return done
