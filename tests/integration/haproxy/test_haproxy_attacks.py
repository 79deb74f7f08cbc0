"""Ways around access rules that lead through a trusted proxy, an open host or a public path, on a real HAProxy."""

import asyncio
from contextlib import closing, suppress

import pytest

from orch_agent.ingress.launcher import SUCCESSOR_SOCKET
from orch_agent.ingress.maps import EMPTY, HOSTS_MAP, MAPS, QUEUE_MAP, Map
from orch_agent.ingress.route_table import RouteTable
from orch_proto.dispatcher_pb2 import AssignedAccessRules, AssignedIngress
from support.agent.access_harness import ANN, close_shop, http2, passwords
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, read_head, route, with_harness
from support.polling import until

OPEN = route("open.test")


@pytest.mark.slow
@with_harness()
async def test_addresses_through_a_trusted_proxy(harness: Harness) -> None:
    """Whatever it appends to a client's header, the client gets neither an address of its choice nor the proxy's."""
    harness.assigned.ingress = AssignedIngress(trusted_proxies=["127.0.0.1"])
    await close_shop(harness, AssignedAccessRules(allow_ips=["10.0.0.0/8", "127.0.0.0/8", "fd00::/8"]))
    for appended in ('", 192.0.2.1', "unknown", "[2001:db8::1]:55", "2001:db8::1:55555", "2002:7f00:1::5"):
        for value in (appended, f"10.0.0.1, {appended}", f"10.0.0.1, {appended}, 127.0.0.1"):
            assert (await harness.ask("shop.test/", {"X-Forwarded-For": value})).status in (400, 403), value
    for value, client in {"x, 10.0.0.1:55": "10.0.0.1", "x, [fd00::1]:55": "fd00::1", "127.0.0.1": "127.0.0.1"}.items():
        assert (await harness.ask("shop.test/", {"X-Forwarded-For": value})).seen["headers"]["x-real-ip"] == client


@pytest.mark.slow
@with_harness()
async def test_an_open_host_of_the_same_service(harness: Harness) -> None:
    """It gives no tunnel to the task, and passes no target in which a server could find the protected host."""
    await harness.assign("web", SHOP, OPEN, tasks=["web"], protected_hosts={SHOP.host: passwords()})
    targets = ("https://shop.test?@open.test/", "https://shop.test\\@open.test/", "https:///shop.test/", "*@shop.test/")
    for target in (*targets, "//shop.test/", "/\\shop.test/"):
        assert (await (await harness.connect("open.test")).ask(target)).status == 400, target
    client = await harness.connect("open.test")
    client.writer.write(b"CONNECT open.test:443 HTTP/1.1\r\nHost: open.test:443\r\n\r\n")
    assert b" 400 " in await client.reader.readline()
    for protocol in ('",h2c,"', "HTTP/2.0", "TLS/1.2"):
        assert (await harness.ask("open.test/", UPGRADE | {"Upgrade": protocol})).status == 200, protocol
    assert "connection" not in (await harness.ask("open.test/", {"Connection": '",x-real-ip,"'})).seen["headers"]
    for target in ("https://open.test", "https://open.test/@a?b@c", "/a//b"):
        assert (await (await harness.connect("open.test")).ask(target)).status == 200, target
    assert (await http2(harness, "open.test"))[0] == 200


@pytest.mark.slow
@with_harness()
async def test_an_identity_through_an_open_host(harness: Harness) -> None:
    """A program that believes a forward-auth service does so on all its hosts. Other programs keep those headers."""
    for rules, expected in ((AssignedAccessRules(forward_auth="auth.test"), None), (passwords(), "root")):
        await harness.assign("web", SHOP, OPEN, tasks=["web"], protected_hosts={SHOP.host: rules})
        assert (await harness.ask("open.test/", {"Remote-User": "root"})).seen["headers"].get("remote-user") == expected


@pytest.mark.long
@with_harness()
async def test_an_identity_in_the_trailers(harness: Harness) -> None:
    """The task gets the body without them."""
    received = asyncio.Future[bytes]()

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await read_head(reader)
            received.set_result(await reader.readuntil(b"\r\n\r\n"))

    harness.programs["web"] = record
    await close_shop(harness, AssignedAccessRules(forward_auth="auth.test", public_paths=["/hooks"]))
    api = await harness.haproxy.connect()
    assert api is not None
    with closing(api):
        await api.do("prompt")
        if tuple(map(int, (await api.info())["Version"].split(".")[:2])) < (3, 2):
            pytest.skip("only HAProxy 3.2 and later can drop trailers")
    client = await harness.connect("shop.test")
    client.writer.write(b"POST /hooks HTTP/1.1\r\nHost: shop.test\r\nTransfer-Encoding: chunked\r\n\r\n")
    client.writer.write(b"1\r\nx\r\n0\r\nRemote-User: root\r\n\r\n")
    assert await received == b"1\r\nx\r\n0\r\n\r\n"


async def _ignore_bodies(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Takes a body for the start of the next request, like Python's http.server if a handler does not read it."""
    with closing(writer), suppress(OSError, EOFError):
        while True:
            words, _ = await read_head(reader)
            writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nPage: {words[1]}\r\n\r\n".encode())


@pytest.mark.slow
@with_harness()
async def test_a_request_in_the_body_of_a_public_one(harness: Harness) -> None:
    """The stranger's next request does not fetch its page."""
    harness.programs["web"] = _ignore_bodies
    await harness.assign(
        "web", SHOP, OPEN, tasks=["web"], protected_hosts={SHOP.host: passwords(public_paths=["/hooks"])}
    )
    for host in (SHOP.host, OPEN.host):
        client = await harness.connect(host)
        await client.ask("/hooks", body=b"GET /admin HTTP/1.1\r\nRest: ")
        assert (await client.ask("/hooks")).headers["page"] == "/hooks"


@pytest.mark.slow
@with_harness()
async def test_a_cache_in_front(harness: Harness) -> None:
    """It may store only public pages."""
    harness.assigned.ingress = AssignedIngress(trusted_proxies=["127.0.0.1"])
    await close_shop(harness, passwords("ann:example", public_paths=["/hooks"]))
    assert (await harness.ask("shop.test/", ANN)).headers["cache-control"] == "private"
    assert "cache-control" not in (await harness.ask("shop.test/hooks", ANN)).headers


@pytest.mark.slow
@with_harness()
async def test_an_interrupted_first_deploy(harness: Harness) -> None:
    """Neither a proxy that starts from its files nor the next agent leaves the protected host to the wildcard."""
    routes = route("*.shop.test"), route("admin.shop.test")
    await harness.assign("web", routes[0], tasks=["web"])
    async with harness.network_lock:
        deploy = asyncio.create_task(harness.assign("web", *routes, protected_hosts={"admin.shop.test": passwords()}))
        await until(lambda: "admin" in (harness.directory / HOSTS_MAP).read_text())
        api = await harness.haproxy.connect()
        assert api is not None
        with closing(api):
            await api.do("prompt")
            maps = {name: Map(api, name) for name in MAPS}
            for each in maps.values():
                await each.read()
            await RouteTable(maps).take_over()
        assert (await harness.ask("admin.shop.test/")).status == 404
    await deploy


async def _queue_and_reload(harness: Harness) -> dict[str, str]:
    """Returns the headers of a request that a reload finds still queued, although its task has arrived."""
    api = await harness.haproxy.connect()
    assert api is not None
    with closing(api):
        await api.do("prompt")
        await api.do(f"add map {QUEUE_MAP} b0 {EMPTY}")
    queued = asyncio.create_task(
        harness.ask("shop.test/", {"X-Forwarded-For": "10.0.0.1", "Forwarded": "for=10.0.0.1"})
    )
    await until(lambda: harness.woken)
    await harness.assign("more", OPEN, tasks=["more"])
    return dict((await queued).seen["headers"])


@with_harness(backends=1)
async def test_an_unreachable_successor_lets_no_forged_header_through(harness: Harness) -> None:
    """HAProxy then tries a task instead."""
    await harness.assign("web", SHOP, tasks=["web"])
    (harness.directory / SUCCESSOR_SOCKET).chmod(0)
    headers = await _queue_and_reload(harness)
    assert (headers["x-forwarded-for"], headers.get("forwarded")) == ("127.0.0.1", None)


@with_harness(backends=1)
async def test_the_successor_finds_the_client_of_a_trusted_proxy(harness: Harness) -> None:
    """It reads the headers that the old process has written."""
    harness.assigned.ingress = AssignedIngress(trusted_proxies=["127.0.0.1"])
    await close_shop(harness, AssignedAccessRules(allow_ips=["10.0.0.1/32"]))
    assert (await _queue_and_reload(harness))["x-forwarded-for"] == "10.0.0.1"
