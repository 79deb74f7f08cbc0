"""Nodes that shut down gracefully or leave the cluster."""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from orch_proto import objects_pb2, types_pb2
from support.cluster.commands import shut_down
from support.cluster.load import Load
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("releases lose no request")]

PORT = 8094
FORWARDED_PORT = 8095
WEB = f"""
services:
  web:
    image: talker:1
    ports: ["{PORT}:7"]
    stop_signal: KILL
    healthcheck: {{test: [CMD-SHELL, "echo | nc 127.0.0.1 7 | grep 127.0.0.1"], interval: 500ms, timeout: 20s}}
    x-orch: {{disconnect_grace: 10m, stop_delay: 5s}}
    deploy: {{replicas: 3, restart_policy: {{delay: 10m}}}}
  remote:
    image: talker:1
    ports: ["{FORWARDED_PORT}:7"]
    stop_signal: KILL
    deploy: {{placement: {{constraints: [node.hostname == node-1]}}}}
  slow:
    image: test:1
    command: [sh, -c, "trap 'until [ -e /shared/go ]; do sleep 0.1; done; exit 42' USR1; sleep infinity & wait"]
    stop_signal: USR1
    stop_grace_period: 40s
    volumes: ["%s:/shared"]
    deploy: {{placement: {{constraints: [node.hostname == node-3]}}}}
"""
SLEEPERS = """
services:
  deaf:
    image: test:1
    stop_grace_period: 1s
    x-orch: {disconnect_grace: 10m}
    deploy: {replicas: 5, restart_policy: {delay: 10m}}
  polite:
    image: test:1
    command: [sh, -c, "trap 'touch /shared/$$NODE; exit' USR1; sleep infinity & wait"]
    environment: {NODE: "{{.Node.Hostname}}"}
    stop_signal: USR1
    volumes: ["%s:/shared"]
    deploy: {mode: global}
"""


def node_object(playground: Playground, number: int) -> objects_pb2.Node:
    nodes = (item.node for item in playground.objects(types_pb2.OBJECT_KIND_NODE))
    return next(node for node in nodes if node.description.hostname == playground.node_layout(number).hostname)


def ask(connection: socket.socket) -> str:
    """Returns the host name of the talker that answers."""
    connection.sendall(b"?\n")
    return connection.recv(1000).decode().split()[0]


def refuses(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, timeout=10).close()
    except ConnectionRefusedError:
        return True
    return False


@pytest.fixture
def web(trio: Playground, talker: str, tmp_path: Path) -> Iterator[Playground]:
    """A published service on all nodes, and a task on node 3 that stops only once the file ``go`` exists."""
    assert talker in WEB
    trio.deploy("halt", WEB % tmp_path)
    yield trio
    (tmp_path / "go").touch()
    trio.recover()
    trio.orch("stack", "rm", "halt")


@pytest.mark.timeout(600)
def test_a_node_drains_before_it_shuts_down(web: Playground, tmp_path: Path) -> None:
    """No request is lost, tasks get their stop signal and grace period, and replacements start without any delay.

    The node's own published port refuses new connections, and still forwards the established ones.
    """
    node_id, address = node_object(web, 3).id, (str(web.node_layout(3).address), FORWARDED_PORT)
    (slow,) = web.wait_running("halt_slow", 1)
    with socket.create_connection(address, timeout=10) as forwarded, ThreadPoolExecutor() as pool:
        load = Load(100, [f"new:{web.node_layout(number).address}:{PORT}" for number in (1, 2)])
        try:
            wait_for(load.completed, "the first request")
            shutdown = pool.submit(shut_down, web, 3)
            wait_for(lambda: refuses(address), "the closed port")
            wait_for(lambda: sum(task.node_id != node_id for task in web.running("halt_web")) == 3, "the replacement")
            assert ask(forwarded)
            (tmp_path / "go").touch()
            shutdown.result()
        finally:
            load.end()
    tally = load.tally()
    assert tally.answered
    assert not tally.failures, tally
    status = node_object(web, 3).status
    assert (status.state, status.message) == (objects_pb2.NODE_STATE_DOWN, "it was shut down")
    ended = next(task.status for task in web.tasks("halt_slow") if task.id == slow.id)
    assert (ended.state, ended.container.exit_code) == (types_pb2.TASK_STATE_SHUTDOWN, 42)
    web.start(3)
    web.wait_running("halt_slow", 1)


@pytest.mark.timeout(300)
def test_a_leader_transfers_its_leadership_when_it_shuts_down(healthy_cluster: Playground, tmp_path: Path) -> None:
    """The next leader knows at once that the node is down. A program that ignores its stop signal is killed."""
    healthy_cluster.deploy("halt", SLEEPERS % tmp_path)
    leader = healthy_cluster.leader()
    log = healthy_cluster.node_layout(leader).log_file
    before = log.stat().st_size
    shut_down(healthy_cluster, leader)
    assert b"leader.transferred" in log.read_bytes()[before:]
    node = node_object(healthy_cluster, leader)
    assert node.status.state == objects_pb2.NODE_STATE_DOWN
    assert [
        task.status.container.exit_code for task in healthy_cluster.tasks("halt_deaf") if task.node_id == node.id
    ] == [137]
    healthy_cluster.wait_running("halt_deaf", 5)
    healthy_cluster.start(leader)
    healthy_cluster.wait_running("halt_polite", 5)


@pytest.mark.timeout(300)
def test_a_node_without_managers_stops_its_tasks_on_its_own(healthy_cluster: Playground, tmp_path: Path) -> None:
    """Tasks get their stop signal even if no leader is reachable."""
    healthy_cluster.deploy("halt", SLEEPERS % tmp_path)
    healthy_cluster.partition("node-5")
    shut_down(healthy_cluster, 5)
    assert [path.name for path in tmp_path.iterdir()] == ["node-5"]


@pytest.mark.timeout(300)
def test_tasks_of_a_node_that_leaves_are_replaced_at_once(tmp_path: Path, busybox: str) -> None:
    """Neither the disconnect grace nor the restart delay applies, for a worker and for the leader."""
    cluster = Playground(f"leave-{os.getpid()}", unique_subnet(7), tmp_path, managers=2, workers=1)
    with running_playground(cluster):
        build_test_image(cluster, Path(busybox))
        cluster.deploy("halt", SLEEPERS % tmp_path)
        for number in (3, cluster.leader()):
            cluster.orch("cluster", "leave", node=number)
            node = node_object(cluster, number)
            assert node.status.message == "it left the cluster"
            assert node.id not in {task.node_id for task in cluster.wait_running("halt_deaf", 5)}
