"""Cancelled calls must not leak. This fails if grpcio changes how it runs operations."""

from __future__ import annotations

import asyncio
import ctypes
import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
import uvloop

from orch_rpc.abandoned_operations import free_abandoned_operations
from orch_rpc.channels import unix_channel
from orch_rpc.servers import new_server, start_on_unix_socket
from process_state import in_child

CALLS = 200


class MallocInfo(ctypes.Structure):
    """See mallinfo2(3)."""

    _fields_ = (("before", ctypes.c_size_t * 7), ("uordblks", ctypes.c_size_t), ("after", ctypes.c_size_t * 2))


def allocated_bytes() -> int:
    gc.collect()
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = MallocInfo
    return int(mallinfo2().uordblks)


async def least_growth(path: Path, kind: str) -> float:
    """Returns the bytes that a cancelled call leaves in client and server, in the best of several rounds."""
    handlers = asyncio.Queue[Any]()

    async def handle(_requests: object, context: Any) -> None:
        handlers.put_nowait(asyncio.current_task())
        await context.read()
        await asyncio.Event().wait()

    server, methods = new_server(), {"wait": grpc.stream_stream_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    await start_on_unix_socket(server, path)
    growth = []
    async with unix_channel(path) as channel:
        for _ in range(6):
            before = allocated_bytes()
            for _ in range(CALLS):
                call = getattr(channel, kind)("/test/wait")(b"" if kind == "unary_unary" else None)
                handler = await handlers.get()
                call.cancel()
                await asyncio.wait([handler])
            growth.append((allocated_bytes() - before) / CALLS)
    await server.stop(0)
    return min(growth)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("kind", ["unary_unary", "stream_stream"])
@in_child
def test_a_cancelled_call_leaves_no_memory(
    tmp_path: Path, kind: str, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """A single operation that is not freed takes 96 bytes."""
    free_abandoned_operations()
    with asyncio.Runner(loop_factory=new_loop) as runner:
        leaked_bytes = runner.run(least_growth(tmp_path / "s", kind))
    assert leaked_bytes < 48, leaked_bytes
