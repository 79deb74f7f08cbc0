"""No request is lost while tasks start and stop under constant load.

Requests go from outside to each node's published port, and from a task to the virtual IP. They use new connections,
persistent connections and UDP.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch_model.templates.placeholders import docker_id
from orch_proto import objects_pb2, types_pb2
from support.cluster.load import Load, Tally
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_talker_image, build_test_image, running_playground

PORT = 8090
PER_SECOND = 100.0
#: The minimum number of requests per generator in the short variant.
MIN_REQUESTS = 100
STACK = """
services:
  web:
    image: talker:1
    environment: {VERSION: "%s"}
    ports: ["8090:7", "8090:7/udp"]
    stop_signal: KILL
    healthcheck: {test: [CMD-SHELL, "echo | nc 127.0.0.1 7 | grep 127.0.0.1"], interval: 500ms, timeout: 20s}
    deploy:
      replicas: 3
      restart_policy: {delay: 0s}
      update_config: {order: %s, monitor: 0s}
  client:
    image: test:1
    command: [sleep, "1000000"]
    stop_signal: KILL
    deploy: {placement: {constraints: [node.role == manager]}}
"""


@pytest.fixture(scope="module")
def web(trio: Playground, talker: str) -> Iterator[Playground]:
    """Three published servers with health checks, and a client task."""
    assert talker in STACK
    trio.deploy("load", STACK % ("1", "stop-first"))
    trio.prioritize_containers()
    yield trio
    trio.orch("stack", "rm", "load")


class Loads:
    """Two load generators: one outside the cluster and one in a task."""

    def __init__(self, web: Playground, nodes: tuple[int, ...] = (1, 2, 3)) -> None:
        (self.client,) = web.wait_running("load_client", 1)
        (netns,) = (path for node in web.nodes for path in node.run_dir.glob(f"**/netns/task-{self.client.id}"))
        (vip,) = web.services()["load_web"].endpoint.virtual_ips
        # Every other request opens a new connection.
        kinds = ("new", "kept", "new", "udp")
        outside = [f"{kind}:{web.node_layout(node).address}:{PORT}" for node in nodes for kind in kinds]
        self._outside = Load(PER_SECOND, outside)
        self._inside = Load(PER_SECOND, [f"{kind}:{vip.address}:7" for kind in kinds], str(netns))
        self.began_s = time.monotonic()

    def completed(self) -> int:
        """Returns how many requests the slower generator has completed."""
        return min(self._outside.completed(), self._inside.completed())

    def stop(self) -> tuple[Tally, Tally]:
        """Stops both generators."""
        for load in (self._outside, self._inside):
            load.end()
        return self._outside.tally(), self._inside.tally()


def drains(web: Playground) -> Counter[str]:
    """Counts the tasks that stopped after all nodes had confirmed, and those whose stop delay expired first.

    Requests that are lost while none has expired point to a defect, not to a busy machine.
    """
    logs = "".join(node.log_file.read_text(errors="replace") for node in web.nodes)
    found = re.findall(r"task\.stop_delay_ended.*confirmed\W+(\w+)", logs)
    return Counter("confirmed" if value.lower() == "true" else "expired" for value in found)


def update(order: str) -> Callable[[Playground], None]:
    def change(web: Playground) -> None:
        before = {task.id for task in web.running("load_web")}
        web.deploy("load", STACK % (f"{time.monotonic()}", order))
        assert before.isdisjoint(task.id for task in web.wait_running("load_web", 3))

    return change


def scale(web: Playground) -> None:
    for count in (6, 1, 3):
        web.orch("service", "scale", f"load_web={count}")
        web.wait_running("load_web", count)


def drain(web: Playground) -> None:
    name = web.node_layout(2).hostname
    web.orch("node", "drain", name)
    try:
        wait_for(lambda: name not in web.orch("ps", "--filter", "desired-state=running").stdout, "an empty node")
        web.wait_running("load_web", 3)
    finally:
        web.orch("node", "activate", name)


@pytest.mark.guarantee("releases lose no request")
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("change", "requests"),
    [
        pytest.param(update("stop-first"), MIN_REQUESTS, marks=pytest.mark.slow),
        pytest.param(drain, MIN_REQUESTS, marks=pytest.mark.slow),
        *(
            pytest.param(change, 10_000, marks=pytest.mark.long)
            for change in (update("stop-first"), update("start-first"), scale, drain)
        ),
    ],
)
def test_no_request_is_lost(web: Playground, change: Callable[[Playground], None], requests: int) -> None:
    """Every TCP request succeeds while a service is updated, scaled or drained from a node.

    One datagram in several hundred may be lost. Connections to the remaining tasks stay open.
    """
    assert_nothing_lost(web, Loads(web), change, requests)


def assert_nothing_lost(web: Playground, loads: Loads, change: Callable[[Playground], None], requests: int) -> None:
    """Repeats a change until each generator has completed that many requests, and stops them."""
    survivors = {task.id for task in web.running("load_web")}
    try:
        wait_for(loads.completed, "the first requests", 60)
        change(web)
        while loads.completed() < requests:
            change(web)
            survivors &= {task.id for task in web.running("load_web")}
    finally:
        tallies = loads.stop()
    survivors &= {task.id for task in web.running("load_web")}
    assert [task.id for task in web.running("load_client")] == [loads.client.id], "the client itself was replaced"
    print("from outside: {}\nfrom a task: {}\nstopped tasks so far: {}".format(*tallies, dict(drains(web))))
    for tally in tallies:
        datagrams = [failure for failure in tally.failures if " udp:" in failure]
        assert len(datagrams) == len(tally.failures), str(tally)
        # A response that is in flight when the kernel deletes its flow cannot be delivered.
        assert len(datagrams) <= max(2, tally.answered // 500), str(tally)
        assert len(tally.by_server) >= 3, "the load was spread"
        assert tally.ended.keys().isdisjoint(docker_id(task_id)[:12] for task_id in survivors), (
            "a persistent connection was broken"
        )


@pytest.mark.long
@pytest.mark.timeout(900)
def test_twenty_nodes_lose_no_request(tmp_path: Path, busybox: str) -> None:
    """Rolling updates lose no request to any of twenty nodes. A node that is down does not hold up the draining."""
    web = Playground(f"twenty-{os.getpid()}", unique_subnet(4), tmp_path, managers=3, workers=17)

    def update_in_both_orders(web: Playground) -> None:
        update("stop-first")(web)
        update("start-first")(web)

    with running_playground(web):
        build_test_image(web, Path(busybox))
        build_talker_image(web)
        web.deploy("load", STACK % ("1", "stop-first"))
        web.prioritize_containers()
        assert_nothing_lost(web, Loads(web, tuple(range(1, 21))), update_in_both_orders, 3000)

        web.power_off(20)
        wait_for(lambda: web.info().nodes_by_state["down"], "the node to be down", 60)
        web.wait_running("load_web", 3)
        before = drains(web)
        assert_nothing_lost(web, Loads(web, tuple(range(1, 20))), update_in_both_orders, 3000)
        since = drains(web) - before
        assert since["confirmed"] > since["expired"]


@pytest.mark.long
@pytest.mark.timeout(150)
def test_a_dead_node_costs_the_requests_in_flight(web: Playground) -> None:
    """A node failure loses only the requests in flight.

    The other nodes detect the failure and reroute long before the managers do.
    """
    name = web.node_layout(3).hostname

    def state() -> int:
        nodes = [item.node for item in web.objects(types_pb2.OBJECT_KIND_NODE)]
        return next(node.status.state for node in nodes if node.description.hostname == name)

    loads = Loads(web, (1, 2))
    try:
        wait_for(lambda: loads.completed() >= 200, "requests before the failure", 60)
        web.power_off(3)
        died_s = time.monotonic() - loads.began_s
        wait_for(lambda: state() == objects_pb2.NODE_STATE_DOWN, "the node to be DOWN", 40)
        missed_s = time.monotonic() - loads.began_s
        web.wait_running("load_web", 3)
    finally:
        tallies = loads.stop()
        web.start(3)
        wait_for(lambda: state() == objects_pb2.NODE_STATE_READY, "the node's return", 40)
    for tally in tallies:
        # Datagrams are lost until the failure is detected, whereas TCP retransmits.
        late = [
            failure
            for failure in tally.failures
            if float(failure.partition(" ")[0]) > (missed_s - 5 if " udp:" in failure else died_s)
        ]
        assert not late, f"died at {died_s:.2f} s, missed at {missed_s:.2f} s: {tally}"
