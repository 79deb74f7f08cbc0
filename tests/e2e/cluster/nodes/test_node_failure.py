"""A worker that is cut off from the managers or loses power, on the real kernel."""

from __future__ import annotations

import re
import signal
import socket

import pytest

from orch_proto import objects_pb2, types_pb2
from support.cluster.playground_driver import Playground, task_processes, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("the cluster heals itself")]

WORKER = 5
STACK = """\
services:
  kept:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; while :; do sleep 3600 & wait $!; done']
    deploy: {replicas: 2, restart_policy: {delay: 0s}, placement: {constraints: ["node.role == worker"]}}
    x-orch: {disconnect_grace: 2m}
  moved:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; while :; do sleep 3600 & wait $!; done']
    deploy: {replicas: 2, restart_policy: {delay: 0s}, placement: {constraints: ["node.role == worker"]}}
"""


def states(playground: Playground) -> dict[str, objects_pb2.NodeStatus]:
    """Returns each node's status by name."""
    nodes = [item.node for item in playground.objects(types_pb2.OBJECT_KIND_NODE)]
    return {node.description.hostname: node.status for node in nodes}


@pytest.mark.timeout(150)
def test_a_partition_moves_only_tasks_without_a_grace_period(healthy_cluster: Playground) -> None:
    """A service with a disconnect grace is unaffected. Another is rescheduled, and its stale task is stopped."""
    with healthy_cluster.heartbeats(2):
        _cut_off_and_back(healthy_cluster)


def _cut_off_and_back(healthy_cluster: Playground) -> None:
    healthy_cluster.deploy("cut", STACK)
    kept, moved = healthy_cluster.wait_running("cut_kept", 2), healthy_cluster.wait_running("cut_moved", 2)
    before = task_processes(kept)
    name = healthy_cluster.node_layout(WORKER).hostname
    healthy_cluster.partition(name)
    wait_for(lambda: states(healthy_cluster)[name].state == objects_pb2.NODE_STATE_DOWN, "the worker to be DOWN", 40)
    # A node that is cut off before its first heartbeat at the new period still has its earlier, longer deadline.
    silence = re.fullmatch(r"no heartbeat for (\d+) s", states(healthy_cluster)[name].message)
    assert silence
    assert int(silence[1]) >= 6
    shown = healthy_cluster.orch("stack", "ps", "cut", "--no-trunc", node=healthy_cluster.leader()).stdout
    assert "node down, last seen running; waiting up to" in shown
    healthy_cluster.wait_running("cut_moved", 2)
    healthy_cluster.heal()
    wait_for(lambda: states(healthy_cluster)[name].state == objects_pb2.NODE_STATE_READY, "the worker's return", 40)
    stale = {task.id for task in moved} - {task.id for task in healthy_cluster.running("cut_moved")}
    assert len(stale) == 1

    def stopped() -> bool:
        return all(
            task.status.state == types_pb2.TASK_STATE_SHUTDOWN
            for task in healthy_cluster.tasks("cut_moved")
            if task.id in stale
        )

    wait_for(stopped, "the stale task to exit")
    assert task_processes(healthy_cluster.wait_running("cut_kept", 2)) == before


ECHO = """\
services:
  echo:
    image: test:1
    command: [nc, -ll, -p, "80", -e, cat]
    stop_signal: KILL
    ports: ["8062:80"]
    deploy: {placement: {constraints: [node.hostname == node-5]}}
"""


@pytest.mark.timeout(150)
def test_a_connection_survives_the_loss_of_orchd_and_is_reset_by_a_power_loss(healthy_cluster: Playground) -> None:
    """The client is idle, and uses a published port of another node."""
    address = (str(healthy_cluster.node.address), 8062)

    def connect() -> socket.socket | None:
        try:
            return socket.create_connection(address, 20)
        except OSError:
            return None

    def is_refused() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) != 0

    healthy_cluster.deploy("peer", ECHO)
    with healthy_cluster.heartbeats(2), wait_for(connect, "a connection") as client:
        healthy_cluster.kill("orchd", WORKER)
        wait_for(is_refused, "the task to leave the load balancer", 60)
        client.send(b"?")
        assert client.recv(1) == b"?"
        healthy_cluster.power_off(WORKER)
        with pytest.raises(ConnectionResetError):
            client.recv(1)


EVERYWHERE = """\
services:
  web:
    image: test:1
    stop_signal: KILL
    deploy: {replicas: 5, placement: {max_replicas_per_node: 1}}
"""


def test_a_node_keeps_its_identity_after_a_power_loss(healthy_cluster: Playground) -> None:
    """After a power loss, a worker keeps its identity and becomes ready, and its tasks are replaced."""
    healthy_cluster.deploy("back", EVERYWHERE)
    before = {task.id: task.node_id for task in healthy_cluster.wait_running("back_web", 5)}
    healthy_cluster.power_off(5)
    healthy_cluster.start(5)
    healthy_cluster.recover()

    def replaced() -> bool:
        now = {task.id: task.node_id for task in healthy_cluster.running("back_web")}
        return len(now) == 5 and len(now.keys() & before.keys()) == 4 and set(now.values()) == set(before.values())

    wait_for(replaced, "the fifth task on the fifth node again", 30)


def test_a_daemon_that_is_stopped_gets_time_to_return(healthy_cluster: Playground) -> None:
    """A slow restart, as in an upgrade, replaces no task. A daemon that crashes later is declared down first."""
    healthy_cluster.deploy("slow", EVERYWHERE)
    node_id = next(
        each.node.id
        for each in healthy_cluster.objects(types_pb2.OBJECT_KIND_NODE)
        if each.node.description.hostname == "node-5"
    )
    before = {task.id for task in healthy_cluster.wait_running("slow_web", 5) if task.node_id == node_id}
    with healthy_cluster.heartbeats(2):
        daemon = healthy_cluster.process("orchd", 5)
        daemon.send(signal.SIGTERM)
        wait_for(lambda: not daemon.is_alive(), "orchd to exit")
        for _ in range(2):  # the first may still have had the deadline of the default period
            healthy_cluster.kill("orchd", 4)
            wait_for(lambda: states(healthy_cluster)["node-4"].state == objects_pb2.NODE_STATE_DOWN, "node-4", 40)
            assert states(healthy_cluster)["node-5"].state == objects_pb2.NODE_STATE_READY
            healthy_cluster.restart_daemon(4)
            wait_for(lambda: states(healthy_cluster)["node-4"].state == objects_pb2.NODE_STATE_READY, "its return", 40)
        healthy_cluster.restart_daemon(5)
    assert before
    assert before <= {task.id for task in healthy_cluster.running("slow_web")}
