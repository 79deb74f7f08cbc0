"""Runs a streaming call on a node, such as an image load or pull, and shows its progress."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from orch_cli.connection import calling
from orch_cli.errors import CliError
from orch_cli.output.transfers import TransferDisplay
from orch_proto.control_pb2 import SendToNodeRequest, SendToNodeStart
from orch_proto.node_pb2 import RelayCall, RelayInput, RelayResult
from orch_rpc.errors import from_call_error

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

TIMEOUT_S: Final = 3600.0  # generous, because images can be large


async def send_to_node(
    stub: ControlAsyncStub,
    call: RelayCall,
    chunks: Iterator[bytes],
    *,
    action: str,
    node: str = "",
    display: TransferDisplay | None = None,
    label: str = "",
    on_data: Callable[[bytes], object] | None = None,
) -> RelayResult:
    """Sends a call and its input to a node, and returns the result.

    Args:
        stub: the control API.
        call: the operation to run.
        chunks: the input, in chunks that fit into a relay frame.
        action: a description for error messages, such as "pull web:1".
        node: the node's name or ID. Defaults to the manager's node.
        display: the progress display. Defaults to one on standard error.
        label: identifies this transfer on a shared display.
        on_data: called with each chunk that the node sends.

    Raises:
        OrchError: the call failed in transit or on the node.
        CliError: the stream ended without a result, or the input could not be read.
    """
    display = display or TransferDisplay(sys.stderr)
    failure: list[CliError] = []
    result: RelayResult | None = None
    with calling(action), ExitStack() as cleanup:
        cleanup.callback(display.finish, label)
        accepted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        cleanup.callback(_settle, accepted, value=False)
        stream = stub.SendToNode(_requests(call, chunks, node, failure, accepted), timeout=TIMEOUT_S)
        async for output in stream:
            which = output.WhichOneof("output")
            _settle(accepted, value=which != "error")
            if which == "build_progress":
                display.message(output.build_progress.text)
            elif which == "image_transfer":
                display.update(output.image_transfer, label)
            elif which == "data" and on_data is not None:
                await asyncio.to_thread(on_data, output.data)
            elif which == "error":
                if failure:
                    raise failure[0]
                raise from_call_error(output.error.code, output.error.message)
            elif which == "result":
                result = output.result
                break
    if failure:
        raise failure[0]
    if result is None:
        raise CliError(
            f"cannot {action}", "the node ended the call without a result", "check the orchd log on the node"
        )
    return result


def _settle(future: asyncio.Future[bool], *, value: bool) -> None:
    if not future.done():
        future.set_result(value)


async def _requests(
    call: RelayCall, chunks: Iterator[bytes], node: str, failure: list[CliError], accepted: asyncio.Future[bool]
) -> AsyncIterator[SendToNodeRequest]:
    yield SendToNodeRequest(start=SendToNodeStart(node=node, call=call))
    # Wait for acceptance: if a write races with a rejection, gRPC reports an internal error instead.
    if not await accepted:
        return
    try:
        # Read in a thread, so that a slow disk does not hold up the responses.
        while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
            yield SendToNodeRequest(input=RelayInput(data=chunk))
    except CliError as error:
        failure.append(error)
        yield SendToNodeRequest(input=RelayInput(cancel=True))
        return
    yield SendToNodeRequest(input=RelayInput(end_of_data=True))
