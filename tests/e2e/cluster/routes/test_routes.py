"""Routes on three nodes, with the real HAProxy and a real ACME server. `-s` shows what the tests counted."""

import asyncio
import re
import shutil
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

import orch
from orch_model.services.rollouts import update_state
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import TASK_STATE_RUNNING, UPDATE_STATE_ROLLBACK_COMPLETED
from support.cluster.playground_driver import on_node, wait_for
from support.cluster.route_lab import Lab, service
from support.cluster.web_clients import Connection, Site, open_websocket, posting
from support.network.netlab import tool

FORGED = {"X-Forwarded-For": "203.0.113.9", "X-Real-IP": "203.0.113.9", "Forwarded": "for=203.0.113.9"}


@pytest.mark.guarantee("releases lose no request")
def test_a_certificate_is_issued_and_an_update_loses_no_request(lab: Lab) -> None:
    """One order gives every node HTTP/2 with a valid certificate. Tasks see the client's true address."""
    orders = lab.pebble.orders()
    assert "https://shop.example.com" in lab.deploy("shop", web=service("shop.example.com", replicas=2)).stdout
    sites = lab.sites("shop.example.com")
    assert len({site.serial() for site in sites}) == 1
    client = str(lab.playground.layout.gateway)
    for site in sites:
        assert site.curl("--output", "/dev/null", "--write-out", "%{http_version}") == "2"
        response = site.post(headers=FORGED)
        assert response.seen("X-Forwarded-For") == [client]
        assert "203.0.113.9" not in response.body
    with posting(sites * 2) as tally:
        lab.deploy("shop", web=service("shop.example.com", replicas=2, version=2))
    print(tally)
    assert not tally.failures
    assert tally.by_version.keys() == {"1", "2"}
    assert lab.pebble.orders() == orders + 1


@pytest.mark.guarantee("HTTPS is automatic")
@pytest.mark.slow
def test_one_line_is_enough(lab: Lab) -> None:
    """The port comes from the image. The HAProxy on PATH runs without root, and only while there is a route."""

    def is_free(node: int) -> bool:
        with ExitStack() as stack:
            try:
                for port in (80, 443):
                    layout = lab.playground.node_layout(node)
                    stack.enter_context(on_node(layout, partial(socket.create_server, ("0.0.0.0", port))))
            except OSError:
                return False
        return not lab.haproxies(node)

    wait_for(lambda: all(map(is_free, (1, 2, 3))), "free ports before the first route")
    lab.playground.deploy("line", "services: {web: {image: 'webapp:1', x-orch: {routes: [line.example.com]}}}")
    for node, site in enumerate(lab.sites("line.example.com"), 1):
        assert site.curl().startswith("GET / HTTP/1.1")
        assert not is_free(node)
        for process in lab.haproxies(node):
            assert Path(f"/proc/{process.pid}/exe").samefile(shutil.which("haproxy") or "")
            status = Path(f"/proc/{process.pid}/status").read_text()
            assert re.search(r"^Uid:\t[1-9].*^CapEff:\t0+$.*^NoNewPrivs:\t1$", status, re.DOTALL | re.MULTILINE)
    lab.playground.orch("stack", "rm", "line")
    wait_for(lambda: all(map(is_free, (1, 2, 3))), "free ports after the last route")


@contextmanager
def changing_routes(lab: Lab, name: str) -> Iterator[list[str]]:
    """Replaces a service's second route twice a second during a block. Yields a list of the routes so far."""
    over, hosts = threading.Event(), list[str]()

    def change(spec: ServiceSpec) -> None:
        del spec.endpoint.routes[1:]
        spec.endpoint.routes.add(host=hosts[-1], path=f"/p{len(hosts)}", port=8080)

    async def run() -> None:
        async with orch.connect(f"unix://{lab.playground.node.manager_socket}") as cluster:
            started_s = time.monotonic()
            while not over.is_set():
                hosts.append(f"n{len(hosts) % 20}.changing.test")
                await cluster.services.edit(name, change)
                await asyncio.sleep(started_s + len(hosts) / 2 - time.monotonic())

    with ThreadPoolExecutor(1) as thread:
        changes = thread.submit(asyncio.run, run())
        try:
            yield hosts
        finally:
            over.set()
    changes.result()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_ten_updates_lose_no_request_while_routes_change(lab: Lab, order: str, replicas: int) -> None:
    """Busy and idle clients lose nothing, HAProxy is never reloaded, and another service's WebSocket stays open.

    The four cases send at least 50,000 requests together.
    """
    web = partial(service, "updates.example.com", replicas=replicas, order=order)
    lab.deploy("chat", web=service("chat.example.com"))
    lab.deploy("updates", web=web(version=0))
    sites, chat = lab.sites("updates.example.com"), lab.sites("chat.example.com")
    proxies, chat_tasks = [lab.haproxies(node) for node in (1, 2, 3)], lab.playground.running("chat_web")
    with (
        open_websocket(chat[1]),
        posting(sites * 3) as busy,
        posting(sites * 4, pause_s=4) as idle,
        changing_routes(lab, "chat_web") as changes,
    ):
        for version in range(1, 11):
            lab.deploy("updates", web=web(version=version))
            wait_for(lambda version=version: busy.sent >= 1250 * version, "enough requests", 120)  # type: ignore[misc]
    print(f"busy: {busy}\nidle: {idle}\n{len(changes)} route changes")
    assert not busy.failures
    assert not idle.failures
    assert busy.by_version.keys() == {str(version) for version in range(11)}
    assert [lab.haproxies(node) for node in (1, 2, 3)] == proxies
    assert [task.id for task in lab.playground.running("chat_web")] == [task.id for task in chat_tasks]


@pytest.mark.long
def test_an_update_loses_no_request_over_http2(lab: Lab, tmp_path: Path) -> None:
    """Several streams share each connection."""
    if shutil.which("h2load") is None:
        pytest.skip("h2load is missing (Debian: nghttp2-client)")
    lab.deploy("streams", web=service("streams.example.com", replicas=3))
    site = lab.sites("streams.example.com")[0]
    (tmp_path / "body").write_text("x")
    command = ["h2load", "-n1000", "-c4", "-m5", "-HSleep: 20", f"-d{tmp_path}/body"]
    command += [f"--connect-to={site.address}:443", f"https://{site.host}/"]
    sent = 0
    with ThreadPoolExecutor(1) as thread:
        update = thread.submit(lab.deploy, "streams", web=service(site.host, replicas=3, version=2))
        while not update.done():
            output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
            assert "Application protocol: h2" in output
            assert "status codes: 1000 2xx" in output, output
            sent += 1000
    update.result()
    print(f"0 of {sent} lost")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_canary_gets_its_share_and_its_errors_are_counted_apart(lab: Lab) -> None:
    """A canary that always fails gets 9 to 11 % of 2,000 requests. The metrics agree with the client's counts."""
    web = partial(service, "canary.example.com", replicas=3, canary={"replicas": 1, "traffic": "10%"})
    lab.deploy("canary", web=web())
    sites = lab.sites("canary.example.com")
    failing = web() | {"environment": {"VERSION": "2", "STATUS": "500"}}
    failing["deploy"]["update_config"]["failure_action"] = "pause"
    lab.deploy("canary", web=failing)

    counts = Counter[int]()
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(Connection(site))) for site in sites]

        def send(number: int) -> int:
            status = connections[number % len(sites)].post().status
            counts[status] += 1
            return status

        for number in range(len(sites)):
            wait_for(lambda number=number: send(number) == 500, "a response from the canary", 60)  # type: ignore[misc]
        share = Counter(map(send, range(2000)))
    print(f"the canary answered {share[500]} of {share.total()} requests; in all: {dict(counts)}")
    assert share.keys() == {200, 500}
    assert 180 <= share[500] <= 220

    metric = partial(lab.metric, host="canary.example.com")
    wait_for(
        lambda: {status: metric("orch_route_requests_total", code=f"{status // 100}xx") for status in counts} == counts,
        f"counters of {counts}",
    )
    versions = sorted({task.spec_version for task in lab.playground.running("canary_web")})
    for name, expected in (("requests", [counts[200], counts[500]]), ("errors", [0, counts[500]])):
        assert [metric(f"orch_route_version_{name}_total", version=str(each)) for each in versions] == expected

    compared = f"{counts[500]} (100.0%)"
    wait_for(lambda: compared in lab.playground.orch("service", "ps", "canary_web").stderr, "the canary's errors")
    problem = "has a canary that fails requests"
    wait_for(lambda: problem in lab.playground.orch("status", "canary", ok=False).stdout, "the stored failure")
    for name in ("canary_web", "canary"):
        refused = lab.playground.orch("rollout", "promote", name, ok=False)
        assert f"orch rollout promote --force {name}" in refused.stderr

    lab.playground.orch("service", "rollback", "canary_web")
    assert {site.post().status for site in sites * 20} == {200}


@pytest.mark.slow
def test_a_healthy_release_that_answers_500_is_rolled_back(lab: Lab) -> None:
    """The leader does that within 30 s, and no client is attached."""
    web = service("analysis.example.com", order="start-first")
    web["deploy"]["rollback_config"] = {"order": "start-first", "monitor": "500ms"}
    lab.deploy("analysis", web=web)
    sites = lab.sites("analysis.example.com")
    web["deploy"]["update_config"] |= {"monitor": "20s", "failure_action": "rollback"}
    web["environment"] = {"VERSION": "2", "STATUS": "500"}

    def is_rolled_back() -> bool:
        return update_state(lab.playground.services()["analysis_web"]) == UPDATE_STATE_ROLLBACK_COMPLETED

    with posting(sites, pause_s=0.1) as tally:
        tally.wait_for_more(20)
        lab.deploy("analysis", "--detach", web=web)
        wait_for(is_rolled_back, "the end of the rollback", 30)
    assert {site.post().status for site in sites * 5} == {200}
    assert "stable revision" in lab.playground.orch("status", "analysis", ok=False).stdout


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_requests_wake_an_idle_service(lab: Lab) -> None:
    """From zero tasks, 200 concurrent requests and an upload of 5 MiB are all answered."""
    lab.deploy("idle", web=service("idle.example.com", idle_after="10s"))
    sites = lab.sites("idle.example.com")
    lab.wait_idle("idle_web")
    for command in (("service", "ps"), ("logs", "--tail=0")):
        assert "idle_web is idle" in lab.playground.orch(*command, "idle_web").stderr
    sizes = [5 << 20] + [1] * 200
    with ThreadPoolExecutor(len(sizes)) as threads:
        sending = [threads.submit(sites[index % 3].post, body=b"x" * size) for index, size in enumerate(sizes)]
    responses = [each.result() for each in sending]
    print(f"statuses: {dict(Counter(response.status for response in responses))}")
    assert [(each.status, each.headers["Received"]) for each in responses] == [(200, str(size)) for size in sizes]


@pytest.mark.long
def test_a_request_of_20_seconds_survives_an_update(lab: Lab) -> None:
    """The old task answers it, although the update has begun and its program would exit at once."""
    lab.deploy("slow", web=service("slow.example.com"))
    (old,) = lab.playground.running("slow_web")
    with closing(Connection(lab.sites("slow.example.com")[0])) as connection:
        connection.request("POST", "/", b"x", {"Sleep": "20000"})
        lab.deploy("slow", web=service("slow.example.com", version=2))
        with connection.getresponse() as response:
            assert (response.status, response.headers["Version"]) == (200, "1")
    assert all(task.desired_state > TASK_STATE_RUNNING for task in lab.playground.tasks() if task.id == old.id)


def spread(host: str) -> dict[str, object]:
    """Returns a service with one task on each node."""
    return service(host) | {"deploy": {"mode": "global"}}


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_node_that_is_cut_off_costs_only_the_requests_in_flight(lab: Lab) -> None:
    """Each client loses at most one request, and the node's task is used again when it is back."""
    lab.deploy("cut", web=spread("cut.example.com"))
    sites = lab.sites("cut.example.com")[:2]
    try:
        with posting(sites * 4) as tally:
            lab.playground.partition("node-3")
            wait_for(lambda: lab.playground.info().nodes_by_state["down"], "the node to be down", 90)
            tally.wait_for_more(200)
    finally:
        lab.playground.recover()
    print(tally)
    assert len(tally.failures) <= tally.clients
    wait_for(lambda: len({sites[0].post().headers["Task"] for _ in range(6)}) == 3, "responses from all tasks", 60)


@pytest.mark.long
@pytest.mark.parametrize("victims", [slice(-1, None), slice(1), slice(None)], ids=["newest", "oldest", "all"])
def test_a_killed_proxy_costs_only_the_requests_in_flight(lab: Lab, victims: slice) -> None:
    """Each kill costs a client at most its open connection. No connection is refused."""
    lab.deploy("killed", web=spread("killed.example.com"))
    with posting(lab.sites("killed.example.com")[1:2] * 4) as tally:
        for _ in range(3):
            processes = lab.haproxies(2)[victims]
            assert processes
            for process in processes:
                process.kill()
            wait_for(lambda: lab.haproxies(2) and not set(processes) & set(lab.haproxies(2)), "a new HAProxy")  # noqa: B023
            tally.wait_for_more(200)
    print(tally)
    assert len(tally.failures) <= 3 * tally.clients
    assert not [failure for failure in tally.failures if "Refused" in failure]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_restarting_orchd_costs_no_request(lab: Lab) -> None:
    """HAProxy keeps running while orchd or the network process restarts, and follows an update afterwards."""
    playground = lab.playground
    lab.deploy("restart", web=service("restart.example.com", replicas=3))
    sites = lab.sites("restart.example.com")
    proxies = [lab.haproxies(node) for node in (1, 2, 3)]
    with open_websocket(sites[1]), posting(sites * 2) as restarts:
        for node, signal in ((2, "KILL"), (3, "TERM"), (1, "KILL")):
            daemon = playground.process("orchd", node)
            playground.playground("kill", f"node-{node}", "--part", "orchd", "--signal", signal)
            wait_for(lambda daemon=daemon: not daemon.is_alive(), "orchd to exit")  # type: ignore[misc]
            restarts.wait_for_more(100)
            playground.restart_daemon(node)
            restarts.wait_for_more(500)
        playground.kill("network", 2)
        playground.recover()
        restarts.wait_for_more(500)
    with posting(sites * 2) as update:
        lab.deploy("restart", web=service("restart.example.com", replicas=3, version=2))
    print(f"restarts: {restarts}\nupdate: {update}")
    assert not restarts.failures
    assert not update.failures
    assert [lab.haproxies(node) for node in (1, 2, 3)] == proxies


@pytest.mark.long
@pytest.mark.parametrize(
    "network",
    [
        {"internal": True},
        {"enable_ipv4": False, "enable_ipv6": True},
        {"enable_ipv4": False, "enable_ipv6": True, "internal": True},
        {"enable_ipv6": True},
    ],
    ids=["internal", "ipv6-only", "internal-ipv6-only", "dual-stack"],
)
def test_routes_work_on_every_kind_of_network(lab: Lab, network: dict[str, bool]) -> None:
    """Every node reaches the only task, also during an update. test_encrypted.py covers encrypted networks."""
    lab.deploy("kinds", web=service("kinds.example.com"), networks={"default": network})
    with posting(lab.sites("kinds.example.com")) as tally:
        lab.deploy("kinds", web=service("kinds.example.com", version=2), networks={"default": network})
    print(tally)
    assert not tally.failures
    assert tally.by_version.keys() == {"1", "2"}


@pytest.mark.long
def test_ipv6_clients_are_served(lab: Lab) -> None:
    """Every node answers at its IPv6 address, and the task sees the client's."""
    lab.deploy("six", web=service("six.example.com"))
    lab.sites("six.example.com")
    links = [("/proc/self/ns/net", lab.playground.layout.host_link, "fd98::100")]
    links += [(str(node.namespace_path), "eth0", f"fd98::{node.number}") for node in lab.playground.nodes]
    with ExitStack() as stack:
        for namespace, link, address in links:
            tool(namespace, "ip", "address", "add", f"{address}/64", "dev", link, "nodad")
            stack.callback(tool, namespace, "ip", "address", "delete", f"{address}/64", "dev", link)
        for _, _, address in links[1:]:
            site = Site("six.example.com", address, lab.pebble.root)
            assert site.post(headers=FORGED).seen("X-Forwarded-For") == ["fd98::100"]
            assert site.curl("--output", "/dev/null", "--write-out", "%{http_version}") == "2"
