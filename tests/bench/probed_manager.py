"""The manager process of `many_nodes.py`. Run as a program, it is a manager that records its event loop's stalls."""

# ruff: noqa: ANN202, ASYNC230, E501, PLC0415, PTH123
from __future__ import annotations

import asyncio
import mmap
import os
import random
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path

import uvloop

from orch_proto import defaults

PATIENCE = int(os.environ.get("PATIENCE", "1"))
TICK_S = 0.01 * (1 + PATIENCE // 10)
TIMEOUTS = """HEARTBEAT_PERIOD_MS RPC_TIMEOUT_MS NODE_CALL_TIMEOUT_MS PROPOSAL_TIMEOUT_MS CONNECT_TIMEOUT_MS STOP_DELAY_MS
ANONYMOUS_CONNECTION_MS"""
STALLS = struct.Struct("dd")


def adjust_defaults() -> None:
    """Runs in both processes, before anything else of orch is imported."""
    # All nodes connect from 127.0.0.1, so they get the allowance of all addresses together.
    defaults.ANONYMOUS_CONNECTIONS_PER_ADDRESS = defaults.ANONYMOUS_CONNECTIONS
    for name in TIMEOUTS.split():
        setattr(defaults, name, getattr(defaults, name) * PATIENCE)
    from orch_rpc import channels

    ping_timeout = (("grpc.http2.ping_timeout_ms", 60_000 * PATIENCE),) if PATIENCE > 1 else ()
    channels.COMMON_OPTIONS += ping_timeout
    channels.CLIENT_OPTIONS += ping_timeout


def run_manager(probe: str) -> None:
    """Runs the manager, with a timer on its event loop that records the longest gap between two ticks."""
    from orch_manager.__main__ import main

    with open(probe, "r+b") as file:
        shared = mmap.mmap(file.fileno(), 0)
    new_loop = uvloop.new_event_loop

    def probed_loop():
        loop = new_loop()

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

    uvloop.new_event_loop = probed_loop
    main()


def cpu_of(pid: int) -> float:
    """Returns the CPU time of all threads of a process (clock_getcpuclockid)."""
    return time.clock_gettime((~pid << 3) | 2)


def free_port() -> int:
    """Returns a free port below the ephemeral range whose successor, the join port, is free too."""
    for port in random.sample(range(20_000, 30_000), 100):
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port
    raise SystemExit("no free port")


class Manager:
    """The manager process. Its CPU time and peak memory carry over a restart."""

    def __init__(self, folder: Path, node_id: str) -> None:
        self.folder, self.node_id, self.socket = folder, node_id, folder / "manager.sock"
        self.address, self.metrics_port = f"127.0.0.1:{free_port()}", free_port()
        self.earlier_cpu_s = self.earlier_log_bytes = self.last_log_bytes = self.peak = 0
        (folder / "probe").write_bytes(bytes(STALLS.size + 1))
        with open(folder / "probe", "r+b") as file:
            self.probe = mmap.mmap(file.fileno(), 0)

    async def start(self) -> None:
        from orch_rpc.channels import is_listening

        folder = self.folder
        self.socket.unlink(missing_ok=True)
        arguments = ["--state-dir", folder / "state", "--run-dir", folder, "--node-id", self.node_id]
        arguments += ["--identity-dir", folder, "--listen-address", self.address, "--bootstrap", folder / "first.pb"]
        arguments += ["--metrics-address", f"127.0.0.1:{self.metrics_port}", "--parent-pid", str(os.getpid())]
        with open(folder / "manager.log", "ab") as log:
            command = [sys.executable, __file__, folder / "probe", *arguments]
            self.process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
        while not is_listening(self.socket):
            if self.process.returncode is not None:
                raise SystemExit((folder / "manager.log").read_text()[-3000:])
            await asyncio.sleep(0.01)

    async def kill(self) -> None:
        if self.process.returncode is None:
            self.peak_mib()
            self.earlier_cpu_s, self.earlier_log_bytes = self.cpu_s(), self.last_log_bytes
            self.process.send_signal(signal.SIGKILL)
            await self.process.wait()

    def cpu_s(self) -> float:
        return self.earlier_cpu_s + (cpu_of(self.process.pid) if self.process.returncode is None else 0)

    def peak_mib(self) -> int:
        with suppress(OSError, IndexError):
            status = Path(f"/proc/{self.process.pid}/status").read_text()
            self.peak = max(self.peak, int(status.partition("VmHWM:")[2].split()[0]) // 1024)
        return self.peak

    def take_stalls_ms(self) -> list[int]:
        stalls = STALLS.unpack_from(self.probe)
        STALLS.pack_into(self.probe, 0, 0, 0)
        return [round(1000 * stall) for stall in stalls]

    async def log_bytes(self) -> int:
        with suppress(OSError, TimeoutError, IndexError):
            async with asyncio.timeout(9 * PATIENCE):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.metrics_port)
                writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
                text = await reader.read()
                writer.close()
            value = text.partition(b"\norch_raft_wal_written_bytes_total ")[2].split()[0]
            self.last_log_bytes = self.earlier_log_bytes + int(float(value))
        return self.last_log_bytes


os.environ.setdefault("GRPC_VERBOSITY", "NONE")
adjust_defaults()
if __name__ == "__main__":
    run_manager(sys.argv.pop(1))
