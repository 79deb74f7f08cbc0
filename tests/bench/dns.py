"""Compares the throughput, CPU time and latency of a task's DNS resolver with dnsmasq. Needs root.

The client competes with the server for CPU, so the CPU time per query is the better measure of what one core can do.
The servers are queried alternately. Latency is measured at 15,000 queries per second.
"""

import os
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.network.lab import Lab
from support.network.netlab import FRONT, service, task, until
from support.process_state import in_network_namespace

_QUESTION = bytes.fromhex("01000001000000000000") + b"\3web\0\0\1\0\1"
_QUERIES = 20_000
_ROUNDS = 3
_RATE = 15_000
_PACED_S = 2.0


@dataclass(frozen=True)
class Server:
    """A DNS server's address and process."""

    name: str
    address: tuple[str, int]
    pid: int


def main() -> None:
    """Runs the benchmark."""
    lab = Lab()
    peer: subprocess.Popen[bytes] | None = None
    try:
        lab.start()
        with lab.connect() as net:
            net.network_set(FRONT)
            net.service_patch(FRONT.id, service("web", "10.0.1.2", ("w1", "10.0.1.10")))
            path = net.attach(task("asker", "10.0.1.5"))
            assert lab.netd is not None
            servers = [Server("orch", ("127.0.0.11", 53), lab.netd.pid)]
            program = shutil.which("dnsmasq")
            if program is not None:
                options = "--keep-in-foreground --no-resolv --no-hosts --port=5300 --listen-address=127.0.0.1"
                command = [program, *options.split(), "--bind-interfaces", "--address=/web/10.0.1.2", "--user=root"]
                peer = subprocess.Popen(["nsenter", f"--net={path}", "--", *command, "--conf-file=/dev/null"])
                servers.append(Server("dnsmasq", ("127.0.0.1", 5300), peer.pid))
                until(lambda: _answers(path, servers[1]))
            else:
                print("dnsmasq is not installed: measuring only orch")
            for _ in range(_ROUNDS):
                for server in servers:
                    _measure(path, server)
            net.shutdown(remove=True)
            lab.netd.wait()
    finally:
        if peer is not None:
            peer.kill()
            peer.wait()
        lab.close()


def _measure(path: str, server: Server) -> None:
    parts = []
    for in_flight in (1, 32):
        started, cpu = time.perf_counter(), _cpu_s(server.pid)
        _flood(path, server, in_flight)
        rate, spent = _QUERIES / (time.perf_counter() - started), (_cpu_s(server.pid) - cpu) / _QUERIES
        parts.append(f"{in_flight} in flight {rate:6.0f}/s, CPU {1e6 * spent:4.1f} us ({1 / spent:6.0f}/s of a core)")
    latencies = sorted(_paced(path, server))
    median, tail = (1e3 * latencies[int(share * (len(latencies) - 1))] for share in (0.5, 0.99))
    lost = int(_RATE * _PACED_S) - len(latencies)
    print(
        f"{server.name:8} {'; '.join(parts)}; at {_RATE}/s p50 {median:.2f} p99 {tail:.2f} ms, {lost} lost", flush=True
    )


def _client(path: str, server: Server) -> socket.socket:
    client = in_network_namespace(path, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(5)
    client.connect(server.address)
    return client


def _answers(path: str, server: Server) -> bool:
    with _client(path, server) as client:
        try:
            client.send(b"\0\0" + _QUESTION)
            return client.recv(512)[3] & 15 == 0
        except OSError:
            return False


def _flood(path: str, server: Server, in_flight: int) -> None:
    with _client(path, server) as client:
        for _ in range(in_flight):
            client.send(b"\0\0" + _QUESTION)
        for _ in range(_QUERIES - in_flight):
            client.recv(512)
            client.send(b"\0\0" + _QUESTION)
        for _ in range(in_flight):
            client.recv(512)


def _paced(path: str, server: Server) -> list[float]:
    """Returns the latencies in seconds at a constant query rate."""
    sent: dict[bytes, float] = {}
    elapsed: list[float] = []
    with _client(path, server) as client:
        client.settimeout(0)
        started = time.perf_counter()
        count = 0
        while (now := time.perf_counter()) < started + _PACED_S + 0.5:
            while count < min(now - started, _PACED_S) * _RATE:
                number = (count & 0xFFFF).to_bytes(2, "big")
                sent[number] = now
                client.send(number + _QUESTION)
                count += 1
            try:
                while True:
                    elapsed.append(time.perf_counter() - sent.pop(client.recv(512)[:2]))
            except BlockingIOError:
                continue
    return elapsed


def _cpu_s(pid: int) -> float:
    """Returns the CPU seconds of a single-threaded process, with nanosecond resolution."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


if __name__ == "__main__":
    os.environ["PATH"] += ":/usr/sbin"
    main()
