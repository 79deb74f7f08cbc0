"""A manager process whose CPU time, memory, stalls and log size `many_nodes.py` can read."""

import asyncio
import mmap
import os
import random
import signal
from contextlib import suppress
from pathlib import Path

from bench import stall_probe
from bench.stall_probe import PATIENCE, STALLS
from orch_rpc.addresses import Address
from orch_rpc.identity import Identity
from support.free_ports import free_ports
from support.manager.manager_cluster import ManagerNode
from support.simulation.many_nodes import cpu_s


def peak_mib(pid: int) -> int:
    """Returns the most memory that a process has had resident."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024


class ProbedManager(ManagerNode):
    """One manager. Its figures carry over a restart."""

    def __init__(self, directory: Path, name: str, identity: Identity) -> None:
        super().__init__(directory, name)
        self.install_identity(identity)
        # An address of its own lets several benchmarks run at once.
        self.address = Address("127." + ".".join(str(random.randint(1, 254)) for _ in range(3)), self.address.port)
        self._metrics = Address(self.address.host, free_ports(1))
        self._earlier_cpu_s = 0.0
        self._earlier_log_bytes = self._log_bytes = self._peak_mib = 0
        probe = self.directory / "probe"
        probe.write_bytes(bytes(STALLS.size + 1))
        with probe.open("r+b") as file:
            self._probe = mmap.mmap(file.fileno(), 0)
        self.program = [stall_probe.__file__, str(probe)]
        self.startup_args = ["--metrics-address", str(self._metrics), "--parent-pid", str(os.getpid())]

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.returncode is None

    async def kill(self) -> None:
        if self.is_running:
            self.peak_mib()
            self._earlier_cpu_s, self._earlier_log_bytes = self.cpu_s(), self._log_bytes
            await self.stop(signal.SIGKILL)

    def cpu_s(self) -> float:
        return self._earlier_cpu_s + (cpu_s(self.process.pid) if self.is_running else 0)

    def peak_mib(self) -> int:
        with suppress(OSError, IndexError):
            self._peak_mib = max(self._peak_mib, peak_mib(self.process.pid))
        return self._peak_mib

    def pause_probe(self, *, paused: bool) -> None:
        self._probe[STALLS.size] = paused

    def take_stalls_ms(self) -> list[int]:
        """Returns the longest stall since the last call, in CPU time and in elapsed time."""
        stalls = STALLS.unpack_from(self._probe)
        STALLS.pack_into(self._probe, 0, 0, 0)
        return [round(1000 * stall) for stall in stalls]

    async def log_bytes(self) -> int:
        """Scrapes the metrics, and returns what the embedded datastore has written to its log so far."""
        with suppress(OSError, TimeoutError, IndexError):
            async with asyncio.timeout(9 * PATIENCE):
                reader, writer = await asyncio.open_connection(self._metrics.host, self._metrics.port)
                writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
                text = await reader.read()
                writer.close()
            value = text.partition(b"\norch_raft_wal_written_bytes_total ")[2].split()[0]
            self._log_bytes = self._earlier_log_bytes + int(float(value))
        return self._log_bytes
