"""The way from the proxy to a task: slow and dead links, and servers that listen only at their host name."""

from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from typing import Any

import pytest

from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab, placed_on, service
from support.cluster.web_clients import TIMEOUT_S, Connection, open_websocket

pytestmark = [pytest.mark.local_ca, pytest.mark.timeout(300)]


@pytest.mark.guarantee("a slow link cuts no request")
@pytest.mark.parametrize(
    ("delay", "work_ms"),
    [pytest.param("350ms", 6000, marks=pytest.mark.slow), pytest.param("600ms", 45_000, marks=pytest.mark.long)],
)
def test_a_slow_link_cuts_no_request(lab: Lab, delay: str, work_ms: int) -> None:
    """A long poll, an upload and a WebSocket continue, however long the link is slow.

    The only task takes new requests.
    """
    lab.deploy("slow", web=service("delayed.example.com") | placed_on(3))
    site = lab.sites("delayed.example.com")[0]
    log = lab.playground.node.log_file
    site.post(headers={"Sleep": "2000"})  # only a node that has answered a ping can become a suspect
    with ExitStack() as stack:
        stack.callback(lab.playground.heal)
        stack.enter_context(open_websocket(site))
        poll, upload = (stack.enter_context(closing(Connection(site))) for _ in range(2))
        upload.request("POST", "/", b"x", {"Content-Length": "2"})
        poll.request("POST", "/", b"x", {"Sleep": str(work_ms)})
        start = log.stat().st_size
        lab.playground.playground("delay", "node-3", delay)
        wait_for(lambda: b"unresponsive_peers_changed" in log.read_bytes()[start:], "node-3 to be a suspect", 60)
        assert poll.getresponse().status == 200
        assert site.post().status == 200
        upload.send(b"y")
        assert upload.getresponse().headers["Received"] == "2"


@pytest.mark.long
@pytest.mark.parametrize("cut_off", ["node-3", "node-2"], ids=["down", "leaderless"])
def test_requests_over_a_dead_link_end(lab: Lab, cut_off: str) -> None:
    """They end whether or not they have data to send, also on a node that hears nothing from a leader."""
    lab.deploy("dead", web=service("dead.example.com") | placed_on(3))
    site = lab.sites("dead.example.com")[1]
    with ExitStack() as stack:
        stack.callback(lab.playground.recover)
        poll, upload = (stack.enter_context(closing(Connection(site))) for _ in range(2))
        upload.request("POST", "/", b"x", {"Content-Length": "2"})
        poll.request("POST", "/", b"x", {"Sleep": "600000"})
        site.post(headers={"Sleep": "3000"})
        lab.playground.partition(cut_off)
        upload.send(b"y")
        for connection in (poll, upload):
            with suppress(ConnectionError):
                assert connection.getresponse().status in (502, 504)


@pytest.mark.slow
def test_a_server_at_its_host_name_is_reachable(lab: Lab) -> None:
    """Routes and ports lead to the name's first address, also in a pod, and if a route is added while the task runs."""
    networks = {
        "back": {"internal": True},
        "front": {"enable_ipv6": True},
        "local": {"driver": "bridge"},
    }
    idle = {"image": "test:1", "stop_signal": "KILL"}
    server = idle | {"command": ["sh", "-c", "set -- $$(hostname -i); exec httpd -f -h /etc -p $$1:80"]}
    services: dict[str, Any] = {
        "plain": server | placed_on(1) | {"networks": ["back", "front"], "hostname": "chosen"},
        "inner": server | placed_on(1) | {"networks": ["local", "back"]},
        "pod": idle | placed_on(1) | {"networks": ["back", "front"]},
        "sidecar": server | {"network_mode": "service:pod"},
    }
    ports = {"plain": 8181, "inner": 8182, "pod": 8183}
    for name, port in ports.items():
        services[name]["ports"] = [f"{port}:80"]
    lab.deploy("bound", networks=networks, **services)
    tasks = {task.id for task in lab.playground.running()}
    for name in ports:
        services[name]["x-orch"] = {"routes": [f"{name}.example.com"]}
    lab.deploy("bound", networks=networks, **services)
    assert {task.id for task in lab.playground.running()} <= tasks
    for name, port in ports.items():
        expected = lab.playground.get(port, "/hostname").strip()
        for site in lab.sites(f"{name}.example.com"):
            assert site.curl(path="/hostname").strip() == expected
            with closing(HTTPConnection(site.address, port, timeout=TIMEOUT_S)) as published:
                published.request("GET", "/hostname")
                assert published.getresponse().read().decode().strip() == expected
