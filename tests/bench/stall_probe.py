"""A manager that records the longest stall of its event loop: `python stall_probe.py PROBE_FILE MANAGER_OPTIONS...`.

Importing this module adjusts some defaults, so both ends of a benchmark import it before the rest of orch.
"""

import asyncio
import mmap
import os
import runpy
import struct
import sys
import time
from pathlib import Path

import uvloop

from orch_proto import defaults
lazy from orch_rpc import channels  # it reads the defaults when it is imported

#: Multiplies the timeouts and the heartbeat period, for runs on a busy machine.
PATIENCE = int(os.environ.get("PATIENCE", "1"))
TICK_S = 0.01 * (1 + PATIENCE // 10)
#: The longest stall in CPU seconds and in elapsed seconds. One more byte follows, which pauses the probe.
STALLS = struct.Struct("dd")
_TIMEOUTS = (
    "AGENT_CONNECT_WAIT_MS",
    "ANONYMOUS_CONNECTION_MS",
    "CONNECT_TIMEOUT_MS",
    "HEARTBEAT_PERIOD_MS",
    "NODE_CALL_TIMEOUT_MS",
    "PROPOSAL_TIMEOUT_MS",
    "RPC_TIMEOUT_MS",
    "SESSION_KEEPALIVE_MS",
    "STOP_DELAY_MS",
)
_new_event_loop = uvloop.new_event_loop


def _adjust_defaults() -> None:
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    for name in _TIMEOUTS:
        setattr(defaults, name, getattr(defaults, name) * PATIENCE)

    ping_timeout = (("grpc.http2.ping_timeout_ms", 60_000 * PATIENCE),) if PATIENCE > 1 else ()
    channels.COMMON_OPTIONS += ping_timeout
    channels.CLIENT_OPTIONS += ping_timeout


def _probed_loop(shared: mmap.mmap) -> asyncio.AbstractEventLoop:
    """Returns an event loop with a timer that records the longest gap between two of its ticks."""
    loop = _new_event_loop()

    def tick(cpu_s: float, wall_s: float) -> None:
        cpu_now_s, wall_now_s = time.thread_time(), time.monotonic()
        if wall_now_s - wall_s > 2 * TICK_S:
            longest = STALLS.unpack_from(shared)
            STALLS.pack_into(shared, 0, max(longest[0], cpu_now_s - cpu_s), max(longest[1], wall_now_s - wall_s))
        if shared[STALLS.size]:  # paused, because the timer would double the cost of an idle cluster
            loop.call_later(1, lambda: tick(time.thread_time(), time.monotonic()))
        else:
            loop.call_later(TICK_S, tick, cpu_now_s, wall_now_s)

    loop.call_soon(lambda: tick(time.thread_time(), time.monotonic()))
    return loop


_adjust_defaults()
if __name__ == "__main__":
    with Path(sys.argv.pop(1)).open("r+b") as probe_file:
        probe = mmap.mmap(probe_file.fileno(), 0)
    uvloop.new_event_loop = lambda: _probed_loop(probe)
    runpy.run_module("orch_manager", run_name="__main__")
