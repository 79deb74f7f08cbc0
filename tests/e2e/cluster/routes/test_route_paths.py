"""The way from the proxy to a task, on three nodes: networks, ingress nodes and the stop delay."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from orch_proto.types_pb2 import TASK_STATE_RUNNING
from support.cluster.commands import shut_down
from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab, service
from support.cluster.web_clients import Connection, posting
from support.process_state import in_network_namespace

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
NETWORKS = {"front": {}, "back": {"internal": True}, "six": {"enable_ipv4": False, "enable_ipv6": True}}


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_a_service_moves_between_networks_without_losing_a_request(lab: Lab, order: str) -> None:
    """It starts without networks, and ends with DNS round robin."""
    route = "moving.example.com,port=8080"
    lab.playground.orch("service", "create", "--name", "bare", "--route", route, "--replicas", "2", "webapp:1")
    with posting(lab.sites("moving.example.com")) as tally:
        lab.playground.orch("network", "create", "--driver", "overlay", "joined")
        lab.playground.orch("service", "update", "--update-order", order, "--network-add", "joined", "bare")
        lab.playground.orch("service", "update", "--network-rm", "joined", "bare")
    lab.playground.orch("service", "rm", "bare")
    lab.playground.orch("network", "rm", "joined")
    assert not tally.failures

    def deploy(*networks: str, endpoint_mode: str = "vip") -> None:
        web: dict[str, Any] = service("moving.example.com", replicas=2, order=order) | {"networks": list(networks)}
        web["deploy"]["endpoint_mode"] = endpoint_mode
        lab.deploy("moving", web=web, networks={name: NETWORKS[name] for name in networks})

    deploy("front")
    with posting(lab.sites("moving.example.com") * 2, work_ms=200) as tally:
        for networks in (["back"], ["back", "front"], ["six"]):
            deploy(*networks)
        deploy("front", endpoint_mode="dnsrr")
        deploy("back", endpoint_mode="dnsrr")
    print(tally)
    assert not tally.failures


def test_a_task_reaches_its_own_route_at_every_node(lab: Lab) -> None:
    """The connection leaves the task's network, and comes back through the proxy."""
    lab.deploy("loop", web=service("loop.example.com"))
    (task,) = lab.playground.running("loop_web")
    namespace = f"/proc/{task.status.container.pid}/ns/net"
    for site in lab.sites("loop.example.com"):
        assert "POST / HTTP" in in_network_namespace(namespace, site.post).body


def test_only_ingress_nodes_have_keys(lab: Lab) -> None:
    """A node that the constraint excludes stops its proxy and deletes the keys. A label brings them back."""
    playground = lab.playground
    lab.deploy("edge", web=service("edge.example.com", replicas=3))
    sites = lab.sites("edge.example.com")

    def has_keys(node: int) -> bool:
        return any(playground.node_layout(node).run_dir.glob("ingress/*.pem"))

    assert has_keys(2)
    playground.orch("node", "update", "--label-add", "edge=yes", "node-1")
    try:
        with posting(sites[:1]) as tally:
            playground.orch("cluster", "update", "--ingress-constraint", "node.labels.edge==yes")
            wait_for(lambda: not any(has_keys(node) or lab.haproxies(node) for node in (2, 3)), "the keys to go")
            tally.wait_for_more(30)
            playground.orch("node", "update", "--label-add", "edge=yes", "node-2")
            wait_for(sites[1].serial, "the labelled node to serve the route")
        assert not tally.failures
        assert not sites[2].serial()
    finally:
        playground.orch("cluster", "update", "--ingress-constraint", "")
        for node in ("node-1", "node-2"):
            playground.orch("node", "update", "--label-rm", "edge", node, ok=False)


def test_a_draining_task_stops_when_its_stack_is_removed(lab: Lab) -> None:
    """It got its route after it started, and outlasts the usual stop delay until then."""
    playground = lab.playground
    lab.deploy("late", web=service(order="start-first"))
    (old,) = playground.running("late_web")
    lab.deploy("late", web=service("late.example.com", order="start-first"))
    site = lab.sites("late.example.com")[0]
    with closing(Connection(site)) as endless, ThreadPoolExecutor() as threads:
        endless.request("POST", "/", b"x", {"Sleep": "100000"})
        slow = threads.submit(site.post, headers={"Sleep": "8000"})
        lab.deploy("late", "--detach", web=service("late.example.com", order="start-first", version=2))
        assert slow.result().headers["Version"] == "1"
        assert any(task.id == old.id and task.status.state == TASK_STATE_RUNNING for task in playground.tasks())
        playground.orch("stack", "rm", "--detach", "late")
        wait_for(lambda: all(task.id != old.id for task in playground.tasks()), "the task to go", 12)


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_a_node_finishes_requests_before_it_shuts_down(lab: Lab, order: str) -> None:
    """Its only task answers a slow request from another node, and then moves without losing a request."""
    playground, web = lab.playground, service("reboot.example.com", order=order)
    lab.deploy(
        "reboot", web=web | {"deploy": {**web["deploy"], "placement": {"constraints": ["node.hostname==node-3"]}}}
    )
    lab.deploy("reboot", web=web)
    sites = lab.sites("reboot.example.com")
    with closing(Connection(sites[0])) as slow, posting(sites[:2]) as tally:
        slow.request("POST", "/", b"x", {"Sleep": "8000"})
        shut_down(playground, 3)
        assert slow.getresponse().status == 200
    playground.start(3)
    playground.recover()
    print(tally)
    assert not tally.failures
