"""Measures the CPU time that the leader's periodic network check costs one node.

    python tests/bench/network_check.py [--nodes 8] [--checks 30]

The nodes serve a route and two published ports. The script runs the leader's check many times in a row, and subtracts
what an idle node uses meanwhile. A group has at most eight nodes, so that is the cost in a cluster of any size.
The kernel's deferred removal of namespaces is not counted.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import orch
from bench.idle import parts
from orch._node_calls import ask_nodes
from orch_kernel.process import stat_fields
from orch_model.status.network_problems import blocked_traffic
from orch_proto import defaults
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall
from orch_rpc.examination import examine
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image

STACK = """
services:
  web:
    image: test:1
    command: [httpd, -f, -p, "80"]
    ports: ["8080:80", "5353:53/udp"]
    stop_signal: KILL
    x-orch: {routes: [{host: web.test, port: 80}]}
"""


def cpu_s(pids: Collection[int]) -> float:
    """Returns the user and system time of some processes, including that of their finished threads."""
    return sum(int(ticks) for pid in pids for ticks in stat_fields(pid)[11:13]) / os.sysconf("SC_CLK_TCK")


async def run_checks(playground: Playground, count: int) -> None:
    """Runs the check as the leader does, and fails if it finds a problem."""
    async with orch.connect(f"unix://{playground.node.manager_socket}") as cluster:

        async def call_nodes(node_ids: Collection[str], call: NodeCall) -> Sequence[NodeResponse]:
            return await ask_nodes(cluster.nodes._connection, call, "examine the network", among=node_ids)

        nodes, settings = await cluster.nodes.list(), await cluster.cluster.get()
        for _ in range(count):
            problems = blocked_traffic(await examine(call_nodes, nodes, settings, [], is_background=True))
            assert not problems, problems


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=defaults.NETWORK_CHECK_GROUP_NODES)
    parser.add_argument("--checks", type=int, default=30)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        playground = Playground(
            f"bench-check-{os.getpid()}", unique_subnet(2), Path(directory), workers=options.nodes - 1
        )
        try:
            playground.up()
            build_test_image(playground, Path("/bin/busybox"))
            playground.deploy("shop", STACK, limit_s=120)
            pids = [pid for pid, part in parts(playground, options.nodes).items() if part in ("orchd", "network")]
            time.sleep(20)  # the deploy has asked for a check
            started_s, before_s = time.monotonic(), cpu_s(pids)
            asyncio.run(run_checks(playground, options.checks))
            took_s, busy_s = time.monotonic() - started_s, cpu_s(pids)
            time.sleep(took_s)
            each_s = ((busy_s - before_s) - (cpu_s(pids) - busy_s)) / options.checks
            share = each_s / (defaults.NETWORK_CHECK_INTERVAL_MS / 1000)
            print(f"{options.nodes} nodes: {each_s * 1000:.0f} ms of CPU per node and check, {share:.3%} of a core")
        finally:
            playground.down()


if __name__ == "__main__":
    main()
