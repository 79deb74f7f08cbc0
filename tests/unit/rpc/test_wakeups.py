"""gRPC's wake-up bytes must not pile up. This fails if grpcio changes how it wakes the event loop."""

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from orch_rpc.channels import unix_channel
from orch_rpc.wakeups import merge_wakeups
from support.process_state import in_child

CALLS = 50


def unread_bytes(source: socket.socket) -> int:
    with suppress(BlockingIOError):
        return len(source.recv(4096, socket.MSG_PEEK))
    return 0


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@in_child
def test_one_iteration_reads_all_wakeups(tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    """Calls fail while the loop is blocked. Without merging, each would take an iteration of its own.

    Like a daemon, the test needs a process that has had no other event loop. gRPC's reader fails on an operation that
    an earlier test's closed loop has left behind, and the calls that are queued after it would then never complete.
    """

    async def scenario() -> None:
        loop, sources = asyncio.get_running_loop(), list[socket.socket]()
        add_reader = loop.add_reader

        def note_source(source: socket.socket, *rest: Any) -> None:
            sources.append(source)
            add_reader(source, *rest)

        vars(loop)["add_reader"] = note_source
        merge_wakeups()
        async with unix_channel(tmp_path / "missing") as channel:
            with suppress(TimeoutError):
                await asyncio.wait_for(channel.channel_ready(), 0.01)
            calls = [channel.unary_unary("/missing")(b"") for _ in range(CALLS)]
            await asyncio.sleep(0)
            for _ in range(3000):
                if unread_bytes(sources[0]) >= CALLS:
                    break
                time.sleep(0.01)  # noqa: ASYNC251 -- the loop must not read them yet
            else:
                pytest.fail("gRPC does not write a byte for each operation")
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert unread_bytes(sources[0]) < CALLS // 2
            await asyncio.gather(*calls, return_exceptions=True)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())
