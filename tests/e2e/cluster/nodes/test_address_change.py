"""Nodes whose host gets another address."""

import os
import subprocess
from ipaddress import IPv4Address
from itertools import permutations
from pathlib import Path

import pytest

from orch_proto import types_pb2
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.network.netlab import ping

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
STACK = """
services:
  web:
    image: test:1
    stop_signal: KILL
    x-orch: {disconnect_grace: 10m}
    deploy: {mode: global}
"""
LIMIT_S = 60.0


def change_address(playground: Playground, number: int, address: IPv4Address, *, restart: bool) -> None:
    """Replaces a node's address, with `restart` while its daemon is down, and waits until the cluster knows it."""
    layout = playground.node_layout(number)
    if restart:
        playground.playground("kill", layout.hostname, "--part", "orchd")
    commands = f"address flush dev eth0\naddress add {address}/{playground.layout.subnet.prefixlen} dev eth0\n"
    subprocess.run(["ip", "-netns", layout.namespace, "-batch", "-"], input=commands, text=True, check=True)
    if restart:
        playground.restart_daemon(number)

    def is_known() -> bool:
        nodes = (item.node for item in playground.objects(types_pb2.OBJECT_KIND_NODE))
        node = next(item for item in nodes if item.description.hostname == layout.hostname)
        manager = f"{address}:2377" if number <= playground.managers else ""
        return (node.description.data_path_address, node.manager.address) == (str(address), manager)

    wait_for(is_known, f"{layout.hostname} is at {address}", LIMIT_S)


def overlay_works(playground: Playground) -> bool:
    """Returns whether every task can reach every other task."""
    for client, server in permutations(playground.running(), 2):
        (path,) = (path for node in playground.nodes for path in node.run_dir.glob(f"network/netns/task-{client.id}"))
        address = server.networks[0].addresses[0].partition("/")[0]
        try:
            ping(str(path), address, timeout_s=1)
        except OSError:
            return False
    return True


@pytest.mark.parametrize(("managers", "workers"), [(1, 0), (2, 1), (3, 0)])
def test_nodes_follow_their_address(tmp_path: Path, busybox: str, managers: int, workers: int) -> None:
    """Workers and managers recover with and without a restart and keep their tasks, even if the quorum needs them."""
    playground = Playground(f"moving-{os.getpid()}", unique_subnet(4), tmp_path, managers=managers, workers=workers)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("moving", STACK)
        tasks = {task.id for task in playground.running()}
        assert len(tasks) == managers + workers
        for offset, restart in ((20, False), (40, True)):
            for node in playground.nodes:
                change_address(playground, node.number, node.address + offset, restart=restart)
                wait_for(lambda: overlay_works(playground), f"the overlay after {node.hostname} moved", LIMIT_S)
        assert {task.id for task in playground.running()} == tasks
