"""Cancelled calls must not leak. This fails if grpcio changes how it runs operations."""

import asyncio
import ctypes
import gc
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
import uvloop

from orch_rpc.abandoned_operations import free_abandoned_operations
from orch_rpc.channels import unix_channel
from orch_rpc.servers import new_server, start_on_unix_socket
from support.process_state import in_child

pytestmark = pytest.mark.slow

CALLS = 200


class MallocInfo(ctypes.Structure):
    """See mallinfo2(3)."""

    _fields_ = (("before", ctypes.c_size_t * 7), ("uordblks", ctypes.c_size_t), ("after", ctypes.c_size_t * 2))


def allocated_bytes() -> int:
    gc.collect()
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = MallocInfo
    return int(mallinfo2().uordblks)


@asynccontextmanager
async def serving(path: Path, handle: Callable[[Any, Any], Any]) -> AsyncIterator[Any]:
    server, methods = new_server(), {"wait": grpc.stream_stream_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    await start_on_unix_socket(server, path)
    async with unix_channel(path) as channel:
        yield channel
    await server.stop(0)


async def least_growth(path: Path, kind: str) -> float:
    """Returns the bytes that a cancelled call leaks in client and server, in the best of several rounds."""
    handlers = asyncio.Queue[Any]()

    async def handle(_requests: object, context: Any) -> None:
        handlers.put_nowait(asyncio.current_task())
        await context.read()
        await asyncio.Event().wait()

    growth = []
    async with serving(path, handle) as channel:
        for _ in range(6):
            before = allocated_bytes()
            for _ in range(CALLS):
                call = getattr(channel, kind)("/test/wait")(b"" if kind == "unary_unary" else None)
                handler = await handlers.get()
                call.cancel()
                await asyncio.wait([handler])
            growth.append((allocated_bytes() - before) / CALLS)
    return min(growth)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("kind", ["unary_unary", "stream_stream"])
@in_child
def test_a_cancelled_call_leaks_no_memory(
    tmp_path: Path, kind: str, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """A single operation that is not freed takes 96 bytes."""
    free_abandoned_operations()
    with asyncio.Runner(loop_factory=new_loop) as runner:
        leaked_bytes = runner.run(least_growth(tmp_path / "s", kind))
    assert leaked_bytes < 48, leaked_bytes


@in_child
def test_a_failed_write_raises_and_leaves_no_cycle(tmp_path: Path) -> None:
    """A cycle would keep the whole message until the manager's next full collection."""

    async def scenario() -> None:
        failures = asyncio.Queue[weakref.ref[Exception]]()

        async def handle(_requests: object, context: Any) -> None:
            with suppress(asyncio.CancelledError):
                call.cancel()
                await asyncio.Event().wait()
            try:
                await context.write(b"too late")
            except grpc.aio.InternalError as error:
                failures.put_nowait(weakref.ref(error))

        async with serving(tmp_path / "s", handle) as channel:
            call = channel.stream_stream("/test/wait")()
            failure = await asyncio.wait_for(failures.get(), 30)
            assert failure() is None

    free_abandoned_operations()
    gc.disable()
    asyncio.run(scenario())
