"""Calls to the agent of the gateway's own node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from contextlib import aclosing

from orch_gateway.backend import Backend
from orch_model.nodes import call_timeout_s
from orch_proto.control_pb2 import CallNodesRequest, SendToNodeRequest, SendToNodeStart
from orch_proto.node_pb2 import NodeCall, NodeCallResult, RelayCall, RelayInput, RelayOutput, RelayResult
from orch_rpc.errors import Unavailable, from_call_error, rpc_errors


async def call_node(backend: Backend, call: NodeCall, node_id: str = "") -> NodeCallResult:
    """Sends a short call, by default to this node, and returns its result.

    Raises:
        OrchError: The call failed on the node.
    """
    request = CallNodesRequest(node=node_id or await _node_id(backend), call=call)
    with rpc_errors("reach the node"):
        result = (await backend.control.CallNodes(request, timeout=call_timeout_s(call) + 5)).answers[0].result
    if result.HasField("error"):
        raise from_call_error(result.error.code, result.error.message)
    return result


async def relay_outputs(
    backend: Backend, call: RelayCall, upload: AsyncIterable[bytes] | None = None
) -> AsyncGenerator[RelayOutput]:
    """Runs a long call and yields its outputs. The last one is the result.

    Raises:
        OrchError: The call failed on the node.
    """
    start = SendToNodeStart(node=await _node_id(backend), call=call)
    ready = asyncio.Event()

    async def requests() -> AsyncIterator[SendToNodeRequest]:
        yield SendToNodeRequest(start=start)
        await ready.wait()  # if a write races with a rejection, gRPC reports an internal error instead
        if upload is not None:
            async for chunk in upload:
                yield SendToNodeRequest(input=RelayInput(data=chunk))
        yield SendToNodeRequest(input=RelayInput(end_of_data=True))

    stream = backend.control.SendToNode(requests())
    try:
        async for output in stream:
            if output.HasField("error"):
                raise from_call_error(output.error.code, output.error.message)
            if output.ready:
                ready.set()
            yield output
            if output.HasField("result"):
                return
    finally:
        await stream.aclose()  # type: ignore[attr-defined]
        upload = None
        ready.set()  # gRPC does not cancel the iterator of a call that has already ended
    raise Unavailable("the node ended the call without a result", "", "check the orchd log")


async def relay_result(backend: Backend, call: RelayCall, upload: AsyncIterable[bytes] | None = None) -> RelayResult:
    """Runs a long call like `relay_outputs`, and returns only its result."""
    result = RelayResult()
    async with aclosing(relay_outputs(backend, call, upload)) as outputs:
        async for output in outputs:
            result = output.result
    return result


async def _node_id(backend: Backend) -> str:
    if node_id := (await backend.node_info()).node_id:
        return node_id
    raise Unavailable("this node is not in a cluster", "", 'use "docker swarm init" or "docker swarm join"')
