"""A worker that is cut off from the managers or loses power, on the real kernel."""

import os
import re
import signal
import socket
from pathlib import Path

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


QUEUE_STACK = """\
services:
  queue:
    image: queue:1
    stop_signal: KILL
    environment: {VERSION: %d}
    volumes: [%s]
    deploy:
      restart_policy: {delay: 0s}
      update_config: {monitor: 100ms}
      placement: {constraints: ["node.role == worker"]}
volumes: {data: {}}
"""


@pytest.mark.timeout(180)
def test_anonymous_volumes_stay_with_their_replica(healthy_cluster: Playground, tmp_path: Path) -> None:
    """They outlast an update, a crash, a prune and a power cut. Their data can be copied into a named volume."""
    cluster, seen = healthy_cluster, set[str]()

    def files_of_next_task() -> list[str]:
        (task,) = wait_for(
            lambda: [each for each in cluster.running("shop_queue") if each.id not in seen], "a task", 60
        )
        seen.add(task.id)
        return cluster.orch("exec", task.id, "find", "/data", "/cache", "-type", "f").stdout.split()

    (tmp_path / "Dockerfile").write_text("FROM test:1\nVOLUME /data\n")
    cluster.orch("image", "build", "--tag", "queue:1", str(tmp_path))
    assert "data in /cache, /data" in str(cluster.deploy("shop", QUEUE_STACK % (1, "/cache")))
    assert not files_of_next_task()
    files = ["/data/job", "/cache/page"]
    for path in files:
        cluster.orch("exec", "shop_queue", "dd", "if=/etc/hostname", f"of={path}", "conv=fsync")
    cluster.deploy("shop", QUEUE_STACK % (2, "/cache"))
    assert files_of_next_task() == files
    (task,) = cluster.running("shop_queue")
    os.kill(task.status.container.pid, signal.SIGKILL)
    assert files_of_next_task() == files
    cluster.orch("stack", "stop", "shop")
    cluster.orch("volume", "prune", "--force")
    cluster.orch("stack", "start", "shop")
    assert files_of_next_task() == files
    nodes = {item.node.id: item.node.description.hostname for item in cluster.objects(types_pb2.OBJECT_KIND_NODE)}
    cluster.power_off(nodes[task.node_id])
    cluster.start(nodes[task.node_id])
    assert files_of_next_task() == files

    result = cluster.deploy("shop", QUEUE_STACK % (2, "/cache, data:/data"))
    assert files_of_next_task() == ["/cache/page"]
    for command in re.findall(r"orch (volume \w+ .*?)data\.tar", str(result)):
        cluster.orch(*command.split(), str(tmp_path / "data.tar"))
    assert files_of_next_task() == files
    cluster.deploy("shop", QUEUE_STACK % (2, "/cache, data:/data"), "--renew-anon-volumes")
    assert files_of_next_task() == ["/data/job"]
    assert len(cluster.orch("volume", "ls", "-q").stdout.split()) == 4
    cluster.orch("stack", "rm", "--volumes", "--yes", "shop")
    assert not cluster.orch("volume", "ls", "-q").stdout
