"""Changes that could cost requests: updates with open WebSockets, other ports, moved routes, and a reboot."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest

import orch
from orch_proto.specs_pb2 import ServiceSpec
from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import HEALTH_CHECK, Lab, service
from support.cluster.web_clients import Connection, Site, open_websocket, posting

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.guarantee("HTTPS is automatic")]


@pytest.mark.parametrize("replicas", [1, 3])
def test_websockets_do_not_hold_up_an_update(lab: Lab, replicas: int) -> None:
    """No request fails, and the update ends long before one task's stop delay would."""
    lab.deploy("chat", web=service("chat.example.com", replicas=replicas))
    sites = lab.sites("chat.example.com")
    with ExitStack() as stack:
        for site in sites * replicas:
            stack.enter_context(open_websocket(site, survives=False))
        with posting(sites) as tally:
            web = service("chat.example.com", replicas=replicas, version=2)
            result = lab.deploy("chat", "--timeout", "28s", web=web, ok=False)
    assert not tally.failures
    assert result.status == 0


@pytest.mark.parametrize("canary", [{}, {"canary": {"replicas": 1}}], ids=["rolling", "canary"])
def test_old_tasks_keep_their_port(lab: Lab, canary: dict[str, Any]) -> None:
    """A release that listens on another port loses no request, and neither does its rollback."""

    def web(port: int) -> dict[str, Any]:
        check = HEALTH_CHECK | {"test": ["CMD", "wget", "-qO-", f"http://localhost:{port}/health"]}
        spec = service({"host": "port.example.com", "port": port}, replicas=2, **canary)
        return spec | {"environment": {"PORT": str(port), "VERSION": str(port)}, "healthcheck": check}

    lab.deploy("port", web=web(8080))
    with posting(lab.sites("port.example.com")) as tally:
        lab.deploy("port", web=web(9090))
        if canary:  # the additional tasks have the stable revision, and its port
            lab.playground.orch("service", "scale", "port_web=4")
            site = lab.sites("port.example.com")[0]
            wait_for(lambda: len({site.post().headers["Task"] for _ in range(12)}) == 4, "responses from all tasks")
        tally.wait_for_more(30)
        lab.playground.orch("service", "rollback", "port_web")
    assert not tally.failures
    assert tally.by_version.keys() == {"8080", "9090"}


@pytest.mark.parametrize("change", ["removed", "moved", "renamed"])
def test_requests_outlast_their_route(lab: Lab, change: str) -> None:
    """Every node finishes its request, although the old service's task stops and the new one has another network."""
    host, networks = f"{change}.example.com", {"default": {}, "other": {}}
    lab.deploy("move", old=service(host), networks=networks)
    sites = lab.sites(host)
    after = {} if change == "renamed" else {"old": service(version=2)}
    after |= {} if change == "removed" else {"new": service(host, version=3) | {"networks": ["other"]}}
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        slow = [stack.enter_context(closing(Connection(site))) for site in sites]
        for connection in slow:
            connection.post()
            connection.request("POST", "/", b"x", {"Sleep": "10000"})
        deploy = thread.submit(lab.deploy, "move", "--prune", networks=networks, **after)
        assert [connection.getresponse().headers["Version"] for connection in slow] == ["1"] * len(sites)
    deploy.result()


def test_a_node_that_reboots_without_a_leader_keeps_its_ports_closed(lab: Lab) -> None:
    """It has no keys. It serves again as soon as it reaches the leader."""
    playground = lab.playground
    lab.deploy("boot", web=service("boot.example.com", replicas=3))
    site = lab.sites("boot.example.com")[2]
    try:
        playground.power_off(3)
        playground.partition("node-3")
        playground.playground("start", "node-3", ok=False)
        playground.process("network", 3)
        wait_for(lambda: playground.info().nodes_by_state["down"], "the node to be down", 90)
        for port in (80, 443):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((site.address, port), 5)
        assert not lab.haproxies(3)
    finally:
        playground.recover()
    assert lab.sites(site.host)[2].post().status == 200


def test_a_playground_forwards_its_ports_whoever_adds_a_route(lab: Lab) -> None:
    """Only the CLI knows about playgrounds. The ports are free again after the last route."""

    def is_open() -> bool:
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", 443)) == 0

    async def create() -> None:
        async with orch.connect(f"unix://{lab.playground.node.manager_socket}") as cluster:
            spec = ServiceSpec(annotations={"name": "local"}, task={"container": {"image": "webapp:1"}})
            spec.endpoint.routes.add(host="local.example.com", port=8080)
            await cluster.services.create(spec)

    wait_for(lambda: not is_open(), "a free port", 60)
    asyncio.run(create())
    try:
        lab.sites("local.example.com")
        assert Site("local.example.com", "127.0.0.1", lab.pebble.root).post().status == 200
    finally:
        lab.playground.orch("service", "rm", "local")
    wait_for(lambda: not is_open(), "a free port")
