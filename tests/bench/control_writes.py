"""Measures sequential writes per second through the control API.

Usage: python tests/bench/control_writes.py [--seconds S] [--clients N]

Writes go to the leader of three managers, and alternately create and remove a 480-byte config. The target is half the
rate that `raft_etcd.py` reports for etcd with one write in flight.
"""

import argparse
import asyncio
import os
import secrets
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import orch
from bench.playground_setup import three_managers

VALUE_BYTES = 480


async def measure(seconds: float, clients: int) -> None:
    """Prints the write rate and latency."""
    durations_ms: list[float] = []
    until_s = time.perf_counter() + seconds
    async with orch.connect() as cluster:

        async def write() -> None:
            while time.perf_counter() < until_s:
                name, data = f"bench-{secrets.token_hex(8)}", os.urandom(VALUE_BYTES)
                start_s = time.perf_counter()
                created = await cluster.configs.create(name, data)
                durations_ms.append((time.perf_counter() - start_s) * 1000)
                start_s = time.perf_counter()
                await cluster.configs.remove(created.value.id)
                durations_ms.append((time.perf_counter() - start_s) * 1000)

        started_s = time.perf_counter()
        await asyncio.gather(*(write() for _ in range(clients)))
        per_s = len(durations_ms) / (time.perf_counter() - started_s)
    percentiles = statistics.quantiles(durations_ms, n=100)
    print(f"{clients} clients: {per_s:.0f} writes/s, p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms")


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--clients", type=int, default=1)
    arguments = parser.parse_args()
    with three_managers("embedded") as playground:
        os.environ["ORCH_HOST"] = f"unix://{playground.node_layout(playground.leader()).manager_socket}"
        for _ in range(3):
            asyncio.run(measure(arguments.seconds, arguments.clients))


if __name__ == "__main__":
    main()
