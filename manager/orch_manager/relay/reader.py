"""Reads a node's answers to a call that the leader itself has made, and turns the node's failures into errors."""

import asyncio
from collections.abc import Callable
from typing import Final

from orch_manager.relay.broker import Relay
from orch_proto import defaults
from orch_proto.node_pb2 import Progress, RelayInput, RelayOutput, RelayResult
from orch_rpc.errors import FailedPrecondition, Unavailable, from_call_error

_FRAME_BYTES: Final = 64 * 1024
#: Error codes from a node that describe a backup target or a registry. They are translated, because a client would
#: mistake them for a refusal of its own certificate or call.
_TARGET_CODES: Final = ("PERMISSION_DENIED", "UNAUTHENTICATED", "DEADLINE_EXCEEDED", "OUT_OF_RANGE", "DATA_LOSS")
#: Receives progress, results and warnings. It must not block.
Reporter = Callable[[RelayOutput], None]


def report_nothing(_output: RelayOutput) -> None:
    """The `Reporter` of a call that nobody watches."""


def connection_lost(what: str, node: str) -> Unavailable:
    """Returns the error for a node whose stream or session has ended during a call."""
    advice = "no data was lost; try again when the node is ready: orch node ls"
    return Unavailable(what, f"the connection to node {node} was lost", advice)


class RelayReader:
    """Reads the outputs of one relay.

    Args:
        relay: the stream to the node.
        what: the first part of error messages.
        node: the node's name.
    """

    def __init__(self, relay: Relay, what: str, node: str) -> None:
        self._relay = relay
        self._outputs = relay.outputs()
        self.what = what
        self.node = node
        #: The code of the error that the node has reported, before its translation. Empty if there is none.
        self.error_code = ""

    async def next(self) -> RelayOutput:
        """Returns the node's next output.

        Raises:
            OrchError: the node has reported an error, or the stream has ended.
        """
        output = await anext(self._outputs, None)
        if output is None or output.error == self._relay.interruption:
            raise connection_lost(self.what, self.node)
        if output.HasField("error"):
            self.error_code = output.error.code
            error = from_call_error(output.error.code, output.error.message)
            kind = FailedPrecondition if self.error_code in _TARGET_CODES else type(error)
            raise kind(self.what, f"on {self.node}: {error.why or error.what}", output.error.advice or error.advice)
        return output

    async def result(self, report: Reporter = report_nothing, data: bytes = b"") -> RelayResult:
        """Reads up to the call's result. It passes on progress and warnings, and sends `data` if the node asks for it.

        Raises:
            OrchError: as in `next`.
            TimeoutError: the node is silent, or repeats the same progress for too long.
        """
        silence_s = defaults.VOLUME_TRANSFER_IDLE_MS / 1000
        progress = Progress()
        loop = asyncio.get_running_loop()
        progressed_at_s = loop.time()
        upload: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(silence_s) as limit:
                while not (output := await self.next()).HasField("result"):
                    if output.progress != progress:
                        progress, progressed_at_s = output.progress, loop.time()
                    limit.reschedule(min(loop.time() + silence_s, progressed_at_s + defaults.BACKUP_STALL_MS / 1000))
                    if output.ready and upload is None:
                        upload = asyncio.create_task(self._upload(data), name="relay-upload")
                    elif output.WhichOneof("output") in ("progress", "warning"):
                        report(output)
        finally:
            if upload is not None:
                upload.cancel()
        return output.result

    async def _upload(self, data: bytes) -> None:
        for start in range(0, len(data), _FRAME_BYTES):
            await self._relay.send(RelayInput(data=data[start : start + _FRAME_BYTES]))
        await self._relay.send(RelayInput(end_of_data=True))
