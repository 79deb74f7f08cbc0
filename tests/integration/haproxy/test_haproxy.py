"""Serving routes with a real HAProxy."""

import asyncio
import os
import re
import signal
import ssl
from collections import Counter
from typing import Any
from unittest import TestCase
from unittest.mock import patch

import pytest

from orch_agent.ingress.desired import RouteKey
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.objects_pb2 import HostCertificate
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, certificate_pem, read_head, route, with_harness
from support.polling import until


@pytest.mark.slow
@with_harness()
async def test_routing(harness: Harness) -> None:
    """The longest prefix of whole segments wins, and a wildcard covers one label of hosts that have no route."""
    await harness.assign("web", SHOP, route("www.shop.test", redirect="shop.test"), tasks=["web"])
    deep = route("shop.test/a/b/c/d/e.f", strip_path=True)
    await harness.assign("api", route("shop.test/api"), deep, route("own.shop.test/api"), tasks=["api"])
    await harness.assign("any", route("*.shop.test"), tasks=["any"])
    for url, task, target in (
        ("shop.test/", "web", "/"),
        ("SHOP.test/apix", "web", "/apix"),
        ("shop.test/api", "api", "/api"),
        ("shop.test/api/x?y=/", "api", "/api/x?y=/"),
        ("shop.test/a/b/c/d/e.f", "api", "/"),
        ("shop.test/a/b/c/d/e.f?q", "api", "/?q"),
        ("shop.test/a/b/c/d/e.f/g:h/a%20b/?q=1", "api", "/g:h/a%20b/?q=1"),
        ("shop.test/a/b/c/d/exf", "web", "/a/b/c/d/exf"),
        ("x.shop.test/api", "any", "/api"),
    ):
        seen = (await harness.ask(url)).seen
        assert (seen["task"], seen["target"]) == (task, target), url
    for url in ("www.shop.test/a?b=c", "http://www.shop.test/a?b=c", "http://shop.test/a?b=c"):
        response = await harness.ask(url)
        assert (response.status, response.headers["location"]) == (308, "https://shop.test/a?b=c")
    for url in ("own.shop.test/", "http://other.test/", "http://x.y.shop.test/"):
        assert (await harness.ask(url)).status == 404, url
    assert (await harness.ask("shop.test/", {"Host": "shop.test:8443"})).seen["headers"]["x-forwarded-port"] == "8443"
    for host in ("shop.test/api", "*.shop.test", "shop.test,x"):
        assert (await harness.ask("shop.test/", {"Host": host})).status == 400
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await harness.connect("other.test")


@with_harness()
async def test_forwarded_headers_and_settings(harness: Harness) -> None:
    """Only trusted proxies may name the client and the protocol. Settings change without a reload."""
    await harness.assign("web", SHOP, tasks=["web"])
    worker, token = await harness.worker(), "t" * 43
    forged = {"X-Forwarded-For": "192.0.2.9, 2001:db8::7, 10.1.1.1", "X-Forwarded-Proto": "https"}
    forged |= dict.fromkeys(("Forwarded", "X-Real-IP", "X-Forwarded-Host", "X_Forwarded_For", "X-Forwarded-Ssl"), "x")
    for address in ("127.0.0.1", "::1"):
        assert (await (await harness.connect("shop.test", address=address)).ask("/", forged)).seen["headers"] == {
            "host": "shop.test",
            "content-length": "0",
            "x-real-ip": address,
            "x-forwarded-for": address,
            "x-forwarded-proto": "https",
            "x-forwarded-host": "shop.test",
            "x-forwarded-port": "443",
        }
    assert (await harness.ask("http://shop.test/", forged)).status == 308
    assert (await harness.ask(f"http://shop.test/.well-known/acme-challenge/{token}")).status == 308
    harness.assigned.ingress = dispatcher.AssignedIngress(
        acme_thumbprint="thumb-print", trusted_proxies=["127.0.0.1/32", "10.0.0.0/8"], access_log=True
    )
    await harness.ingress.apply([])
    assert (await harness.ask("http://shop.test/a?secret", forged)).seen["headers"]["x-forwarded-for"] == "2001:db8::7"
    assert (await harness.ask("http://shop.test/")).status == 308
    assert (
        await harness.ask(f"http://new.test/.well-known/acme-challenge/{token}")
    ).body.decode() == f"{token}.thumb-print"
    await until(lambda: len(harness.accesses) == 3)
    (access,) = (each for each in harness.accesses if each.server)
    assert access.route == RouteKey("web", "shop.test", "")
    assert [access.fields[name] for name in ("client", "status", "path")] == ["2001:db8::7", "200", "/a"]
    harness.assigned.ingress = dispatcher.AssignedIngress()
    await harness.ingress.apply([])
    assert (await harness.ask("http://shop.test/", forged)).status == 308
    assert await harness.worker() == worker


@pytest.mark.slow
@with_harness()
async def test_certificates(harness: Harness) -> None:
    """A certificate serves only its host. One that HAProxy refuses harms nothing, not even a restart."""
    await harness.assign("web", SHOP, route("b.test"), route("c.test"), tasks=["web"])
    good = certificate_pem("b.test", "shop.test", "c.test", serial=2)
    mismatched = good[: good.index(b"-----BEGIN PRIVATE")] + certificate_pem("x").partition(b"END CERTIFICATE-----")[2]
    for pem in (good.replace(b"\n", b"\r\n\n"), mismatched, b"junk\n\nshutdown frontend web\n"):
        harness.assigned.certificates["b.test"] = HostCertificate(pem=pem)
        await harness.ingress.apply([])
        assert [await harness.serial(host) for host in ("shop.test", "b.test", "c.test")] == [1, 2, 1]
    await harness.assign("web", SHOP, route("b.test"), tasks=["web"])
    assert len(list(harness.directory.glob("*.pem"))) == 2
    assert not any(path.stat().st_mode & 0o027 for path in (harness.directory, *harness.directory.iterdir()))
    await harness.stop_agent()
    os.kill(await harness.worker(), signal.SIGKILL)
    await until(lambda process=harness.process: harness.process is not process)
    assert await harness.serial("b.test") == 2
    assert (await harness.ask("shop.test/")).seen["task"] == "web"
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await harness.connect("c.test")


@pytest.mark.slow
@with_harness()
async def test_what_browsers_send(harness: Harness) -> None:
    """A login's cookies fit, and a host may end in a dot, also for a process that starts from the files."""
    await harness.assign("web", SHOP, route("*.shop.test"), tasks=["web"])
    headers = {f"h{number}": "x" * 190 for number in range(150)}
    assert headers.items() <= (await harness.ask("shop.test/", headers)).seen["headers"].items()
    for _ in range(2):
        assert [(await harness.ask(url)).status for url in ("shop.test./", "a.shop.test./")] == [200, 200]
        await harness.restart_agent()
        os.kill(await harness.worker(), signal.SIGKILL)
        await until(lambda process=harness.process: harness.process not in (process, None))  # type: ignore[misc]


@with_harness()
async def test_challenges_for_an_own_certificate_reach_the_task(harness: Harness) -> None:
    """Nothing is ordered for such a host, and an ACME client behind the route may renew the certificate."""
    harness.assigned.ingress = dispatcher.AssignedIngress(acme_thumbprint="thumb")
    await harness.assign("web", SHOP, route("mail.test", certificate_id="s"), tasks=["web"])
    path = f"/.well-known/acme-challenge/{'t' * 43}"
    assert (await harness.ask(f"http://shop.test{path}")).body.endswith(b".thumb")
    assert (await harness.ask(f"http://mail.test{path}")).status == 308
    assert (await harness.ask(f"mail.test{path}")).seen["target"] == path
    await harness.assign("web", route("mail.test"), tasks=["web"])
    assert (await harness.ask(f"http://mail.test{path}")).body.endswith(b".thumb")


@with_harness()
async def test_nothing_lingers(harness: Harness) -> None:
    """Unused connections to a task close before it closes them, which would lose a request that is on its way.

    A request ends when its client leaves, even if the task is silent.
    """
    await harness.assign("web", SHOP, tasks=["web"])
    client = await harness.connect("shop.test")
    await client.ask()
    async with asyncio.timeout(5):
        await until(lambda: not harness.connections["web"])
    client.writer.write(b"GET /stream HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    await read_head(client.reader)
    client.writer.transport.abort()
    async with asyncio.timeout(20):
        while any(sample.in_flight for sample in await harness.ingress.samples()):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@with_harness()
async def test_queueing(harness: Harness) -> None:
    """Requests wait for a task and ask for it. Redirects do neither."""
    await harness.assign("web", SHOP)
    assert (await harness.ask("http://shop.test/")).status == 308
    assert not harness.woken
    queued = [asyncio.create_task(harness.ask("shop.test/", body=bytes(size))) for size in (0, 5 << 20)]
    await until(lambda: harness.woken)
    await harness.assign("web", SHOP, tasks=["t1"])
    assert [response.seen["size"] for response in await asyncio.gather(*queued)] == [0, 5 << 20]
    assert set(harness.woken) == {"web"}


@with_harness(queue_timeout_ms=50, backends=2)
async def test_counters(harness: Harness) -> None:
    """Every request counts once for its route, also when it got 503, and not for the next route of the backend."""
    await harness.assign("keep", route("keep.test"))
    await harness.assign("web", SHOP)
    response = await harness.ask("shop.test/")
    assert (response.status, response.headers["retry-after"]) == (503, "5")
    await harness.assign("web", SHOP, tasks=["t1"])
    await harness.ask("shop.test/")
    samples = await harness.ingress.samples()
    await harness.ask("shop.test/")
    await harness.ask("http://shop.test/")
    await harness.assign("web")
    await until(lambda: len(harness.finals) == 2)
    worker = await harness.worker()
    await harness.assign("next", route("next.test"), tasks=["t2"])
    counted = Counter[tuple[str, str, str]]()
    for each in (*samples, *harness.finals, *await harness.ingress.samples()):
        for name in ("hrsp_2xx", "hrsp_3xx", "hrsp_5xx"):
            counted[each.route.host, each.server.task_id if each.server else "", name] += each.increase[name]
    assert +counted == {
        ("shop.test", "", "hrsp_2xx"): 2,
        ("shop.test", "", "hrsp_3xx"): 1,
        ("shop.test", "", "hrsp_5xx"): 1,
        ("shop.test", "t1", "hrsp_2xx"): 2,
    }
    assert await harness.worker() == worker


@with_harness()
async def test_draining(harness: Harness) -> None:
    """A task that leaves finishes its request and then has no connection, also if the agent restarts meanwhile."""
    await harness.assign("web", SHOP, tasks=["old"])
    worker, client = await harness.worker(), await harness.connect("shop.test")
    slow = asyncio.create_task(client.ask("/slow"))
    await until(lambda: harness.waiting)
    await harness.assign("web", SHOP, tasks=["new"])
    await harness.restart_agent()
    assert {(await harness.ask("shop.test/")).seen["task"] for _ in range(4)} == {"new"}
    assert harness.targets["web"] == {("old", 80), ("new", 80)}
    harness.release.set()
    assert (await slow).seen["task"] == "old"
    await until(lambda: not harness.connections["old"] and harness.targets["web"] == {("new", 80)})
    assert (await client.ask()).seen["task"] == "new"
    assert await harness.worker() == worker


@with_harness()
async def test_a_service_with_too_many_targets(harness: Harness) -> None:
    """It keeps the tasks that it had and gives up those that leave. Other services keep changing."""
    harness.max_targets = 2
    await harness.assign("big", route("big.test"), tasks=["a", "b"])
    await harness.assign("big", route("big.test"), route("new.test"), tasks=["b", "c", "d"])
    await harness.assign("web", SHOP, tasks=["web"])
    assert {(await harness.ask("big.test/")).seen["task"] for _ in range(4)} == {"b"}
    assert (await harness.ask("shop.test/")).seen["task"] == "web"
    await until(lambda: harness.targets["big"] == {("b", 80)})


@pytest.mark.guarantee("a slow link cuts no request")
@pytest.mark.slow
@with_harness()
async def test_silent_node(harness: Harness) -> None:
    """Open requests to a task on a silent node continue. It gets new ones only while no other task exists."""
    await harness.assign("web", SHOP, tasks=["far"])
    client, socket = await harness.connect("shop.test"), await harness.connect("shop.test")
    assert (await socket.ask("/", UPGRADE)).status == 101
    slow = [asyncio.create_task(harness.ask(f"shop.test/{path}")) for path in ("slow", "stream")]
    await until(lambda: harness.waiting == len(slow))
    suspect = RouteEndpoint("far", 1, is_silent=True)
    await harness.assign("web", SHOP, tasks=[suspect])
    assert (await client.ask()).seen["task"] == "far"
    await harness.assign("web", SHOP, tasks=[suspect, "near"])
    assert {(await client.ask()).seen["task"] for _ in range(4)} == {"near"}
    await harness.restart_agent()
    harness.release.set()
    assert {(await each).seen["task"] for each in slow} == {"far"}
    socket.writer.write(b"x")
    assert await socket.reader.read(1) == b"x"
    await harness.assign("web", SHOP, tasks=["far", "near"])
    assert {(await harness.ask("shop.test/")).seen["task"] for _ in range(8)} == {"far", "near"}


@with_harness()
async def test_requests_to_a_dead_node_end(harness: Harness) -> None:
    """Without a leader, the node's long silence is enough. For a node that is down, see network/test_resets.py."""
    for task in ("lost", "stopping"):
        suspect = RouteEndpoint(task, 1, is_silent=True)
        await harness.assign("web", SHOP, tasks=[suspect])
        harness.waiting = 0
        slow = asyncio.create_task(harness.ask("shop.test/slow"))
        await until(lambda: harness.waiting)
        on = dispatcher.ServiceOnNetwork()
        harness.lost_nodes = frozenset({"192.0.2.1"})
        (on.endpoints if task == "lost" else on.silent).add(task_id=task, data_path_address="192.0.2.1")
        await harness.assign("web", SHOP, tasks=[suspect] if task == "lost" else [], networks=[on])
        assert (await slow).status == 502


@with_harness()
async def test_canary(harness: Harness) -> None:
    """The canaries get their share."""
    tasks = ["a", "b", "c", RouteEndpoint("new", 2)]
    await harness.assign("web", SHOP, tasks=tasks, canary=dispatcher.CanaryShare(stable_revision=1, traffic=0.1))
    client = await harness.connect("shop.test")
    assert 27 <= [(await client.ask()).seen["task"] for _ in range(300)].count("new") <= 33


@with_harness()
async def test_no_spelling_of_a_header_forges_the_client(harness: Harness) -> None:
    """Frameworks turn all punctuation into "_". In an h2c tunnel, the client would write all headers itself."""
    await harness.assign("web", SHOP, tasks=["web"])
    plain = (await harness.ask("shop.test/")).seen["headers"]
    forged = dict.fromkeys(("X.Forwarded.For", "x~forwarded-host", "X.Real_IP"), "x")
    forged |= dict.fromkeys(("True-Client-IP", "true_client_ip", "Proxy", "Client-IP", "CF-Connecting-IP"), "x")
    forged |= dict.fromkeys(("X-Cluster-Client-IP", "Forwarded-For", "X-Original-Forwarded-For", "X-Scheme"), "x")
    forged |= dict.fromkeys(("X-Vercel-Forwarded-For", "X-Nf-Client-Connection-Ip", "X-Client-Address"), "x")
    forged |= dict.fromkeys(("HTTP_X_FORWARDED_FOR", "X-True-IP", "X-Source-IP", "X-Original-Remote-Addr"), "x")
    forged |= dict.fromkeys(("X-Original-For", "X-Forward-For", "Remote-Host", "X-Coming-From", "X-ARR-SSL"), "x")
    kept = dict.fromkeys(("x-client-id", "x-user-address", "x-client-ip-country", "x-proxy-token", "x-zip"), "x")
    assert (await harness.ask("shop.test/", kept)).seen["headers"] == plain | kept
    for headers in (forged, {"Connection": "X-Forwarded-For"}, {"Connection": "upgrade", "Upgrade": "H2C"}):
        seen = (await harness.ask("shop.test/", headers)).seen["headers"]
        assert seen | {"connection": ""} == plain | {"connection": ""}
        assert "forwarded" not in seen.get("connection", "").lower()
    answer = await harness.ask("shop.test/", {"Connection": "upgrade", "Upgrade": "foo, H2C"})
    assert answer.headers.get("asked-for") in (None, "foo")  # HAProxy 3.0 removes only that protocol


@pytest.mark.slow
@with_harness(local_clients=("198.51.100.0/24",))
async def test_private_names_answer_only_their_clients(harness: Harness) -> None:
    """A trusted proxy stands in for the clients. What a CDN's own header says is replaced with the checked address."""
    harness.assigned.ingress = dispatcher.AssignedIngress(trusted_proxies=["127.0.0.1/32"])
    hosts = ("a.localhost", "a.internal", "a.internal.test")
    await harness.assign("web", *map(route, hosts), tasks=["web"])
    for clients, expected in (
        (("127.0.0.1", "::1", "198.51.100.7"), [200, 200, 200]),
        (("10.1.1.1", "::ffff:192.168.0.1", "fd00::1", "100.64.0.1"), [403, 200, 200]),
        (("203.0.113.9", "2001:db8::1", "2002:7f00:1::1", "2002:a00:1::1", "::127.0.0.1"), [403, 403, 200]),
    ):
        for client in clients:
            responses = [await harness.ask(f"{host}/", {"X-Forwarded-For": client}) for host in hosts]
            assert [each.status for each in responses] == expected, client
    stranger = {"X-Forwarded-For": "203.0.113.9", "CF-Connecting-IP": "127.0.0.1"}
    assert (await harness.ask("a.internal.test/", stranger | {"Host": "A.LocalHost.:443"})).status == 403
    connection = await harness.connect("a.internal.test")
    for zone in ("localhost", "internal"):
        for status, forms in ((403, ("{}", ".{}", "{}..", "a..{}", "a.b.{}:1")), (404, ("a{}", "a.b-{}", "{}.a", "."))):
            for host in (form.format(zone) for form in forms):
                assert (await connection.ask("/", stranger | {"Host": host})).status == status, host
    assert (await harness.ask("a.internal.test/", stranger)).seen["headers"]["cf-connecting-ip"] == "203.0.113.9"


@patch("orch_agent.ingress.config._MAX_THREADS", 1)  # with several, a limit may be hit a request early
@with_harness(connection_limit=6)
async def test_floods(harness: Harness) -> None:
    """One client cannot use up the proxy, and neither can the requests that wait for one route."""
    await harness.assign("web", SHOP, tasks=["web"])
    await harness.assign("idle", route("idle.test"))
    first, *others = [await harness.connect("shop.test") for _ in range(5)]
    for _ in range(10):
        assert (await first.ask()).status == 200
    slow = asyncio.create_task(others[0].ask("/slow"))
    await until(lambda: harness.waiting)
    assert (await first.ask()).status == 429
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await harness.connect("shop.test")
    assert (await (await harness.connect("shop.test", address="::1")).ask()).status == 200
    harness.assigned.ingress = dispatcher.AssignedIngress(trusted_proxies=["127.0.0.1/32"])
    await harness.ingress.apply([])
    queued = [asyncio.create_task(harness.ask("idle.test/")) for _ in range(7)]
    assert (await next(asyncio.as_completed(queued))).headers["retry-after"] == "5"
    await harness.assign("idle", route("idle.test"), tasks=["idle"])
    harness.release.set()
    assert Counter(each.status for each in await asyncio.gather(slow, *queued)) == {200: 7, 503: 1}


def stopping(task_id: str) -> dict[str, Any]:
    return {"networks": [{"silent": [{"task_id": task_id, "ends_streams": True}]}]}


@with_harness()
async def test_streams_do_not_prolong_a_drain(harness: Harness) -> None:
    """A stopping task's WebSockets and event streams end as soon as its other requests have."""
    await harness.assign("web", SHOP, tasks=["old"])
    tunnel, events = [await harness.connect("shop.test") for _ in range(2)]
    assert (await tunnel.ask("/", UPGRADE)).status == 101
    events.writer.write(b"GET /events HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    await read_head(events.reader)
    await harness.assign("web", SHOP)  # as while its node is down
    await harness.assign("web", SHOP, tasks=["old"])
    slow = asyncio.create_task(harness.ask("shop.test/slow"))
    await until(lambda: harness.waiting)
    await harness.assign("web", SHOP, **stopping("old"))
    tunnel.writer.write(b"x")
    assert await tunnel.reader.readexactly(1) == b"x"
    harness.release.set()
    assert (await slow).status == 200
    await until(lambda: not harness.connections["old"])


@pytest.mark.long
@with_harness(queue_timeout_ms=2000)
async def test_queueing_outlasts_a_drain(harness: Harness) -> None:
    """A request that arrives during a drain is still queued when one for a service without tasks has got 503."""
    await harness.assign("web", SHOP, tasks=["old"])
    await harness.assign("none", route("none.test"))
    slow = asyncio.create_task(harness.ask("shop.test/slow"))
    await until(lambda: harness.waiting)
    await harness.assign("web", SHOP, **stopping("old"))
    queued = asyncio.create_task(harness.ask("shop.test/"))
    await until(lambda: harness.woken)
    assert (await harness.ask("none.test/")).status == 503
    harness.release.set()
    await harness.assign("web", SHOP, tasks=["new"])
    assert [(await each).seen["task"] for each in (slow, queued)] == ["old", "new"]


@with_harness(backends=1, queue_timeout_ms=5000)
async def test_reload_while_queueing(harness: Harness) -> None:
    """The old process passes the requests that it has queued to the new one, unchanged."""
    api = route("shop.test/api", strip_path=True)
    await harness.assign("web", api)
    queued = asyncio.create_task(harness.ask("shop.test/api/api", body=bytes(1 << 20)))
    await until(lambda: harness.woken)
    await harness.assign("more", route("a.test"), tasks=["more"])
    await harness.assign("web", api, tasks=["new"])
    seen = (await queued).seen
    assert (seen["target"], seen["size"], seen["headers"]["x-real-ip"]) == ("/api", 1 << 20, "127.0.0.1")


@pytest.mark.long
@with_harness(start_ms=3000)
async def test_failed_reload(harness: Harness) -> None:
    """The log has HAProxy's reason, and the old process continues."""
    await harness.assign("web", SHOP, tasks=["web"])
    harness.haproxy.files.write("backends/b0.cfg", "global\n  damaged\n")
    api = await harness.haproxy.connect()
    assert api is not None
    await api.do("prompt")
    with TestCase().assertLogs("orch.ingress") as logs:
        assert not await harness.haproxy.reload(api, "a test")
    api.close()
    assert "unknown keyword 'damaged'" in logs.output[-1]
    assert (await harness.ask("shop.test/")).status == 200


@pytest.mark.long
@pytest.mark.needs("h2load")
@with_harness()
async def test_the_only_task_is_replaced_under_load(harness: Harness) -> None:
    """A request that arrives just as the last task goes, or the first one comes, is queued or served."""
    await harness.assign("web", SHOP, tasks=["t0"])
    command = ["h2load", "--h1", "-c32", "-D25", f"--connect-to=127.0.0.1:{harness.options.ports[1]}"]
    load = await asyncio.create_subprocess_exec(*command, "https://shop.test/", stdout=asyncio.subprocess.PIPE)
    output = asyncio.create_task(load.communicate())
    for number in range(1, 2000):
        await until(lambda: harness.connections.total() or output.done())
        if output.done():
            break
        await harness.assign("web", SHOP)
        await until(lambda: not harness.connections.total())
        await harness.assign("web", SHOP, tasks=[f"t{number}"])
    summary = (await output)[0].decode()
    print(f"{number} replacements,", *re.findall("status codes.*", summary))
    assert re.search(r"status codes: [1-9]\d* 2xx, 0 3xx, 0 4xx, 0 5xx", summary), summary
    assert number > 10
