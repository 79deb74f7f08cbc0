"""A real HAProxy behind a balancer, and the responses that it makes itself."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from unittest.mock import patch

import pytest

from orch_agent.ingress.front_rules import READY_PATH
from orch_manager.route_certificates.acme_client import _wait_for_nodes
from orch_manager.route_certificates.orders import Order
from orch_proto.dispatcher_pb2 import AssignedAccessRules, AssignedIngress
from support.agent.haproxy_harness import SHOP, Connection, Harness, read_head, route, with_harness
from support.any_certificate import ANY_CERTIFICATE
from support.polling import until

HSTS = "strict-transport-security"
V2 = b"\r\n\r\n\0\r\nQUIT\n"
LOCAL = V2 + b"\x20\0\0\0"
#: 127.0.0.1 is the balancer, 127.0.0.2 and 198.51.100.0/24 are a CDN, and 127.0.0.3 is a tunnel's network.
BALANCED = AssignedIngress(
    trusted_proxies=["127.0.0.1", "127.0.0.2", "198.51.100.0/24"],
    proxy_protocol_sources=["127.0.0.1"],
    trusted_network_ids=["127.0.0.3"],
)
FORGED = {"X-Forwarded-For": "192.0.2.66", "X-Forwarded-Proto": "https"}


def v1(source: str, port: int = 8443) -> bytes:
    return f"PROXY TCP{6 if ':' in source else 4} {source} {source} 5000 {port}\r\n".encode()


def v2(source: str) -> bytes:
    return V2 + b"\x21\x21\0\x24" + 2 * socket.inet_pton(socket.AF_INET6, source) + struct.pack("!HH", 5000, 8443)


@asynccontextmanager
async def connect(
    harness: Harness, header: bytes, *, tls: bool = True, peer: str = "127.0.0.1"
) -> AsyncIterator[Connection]:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.options.ports[tls], local_addr=(peer, 0))
    with closing(writer.transport):
        writer.write(header)
        if tls:
            await writer.start_tls(ANY_CERTIFICATE, server_hostname="shop.test")
        with closing(writer):
            yield Connection("shop.test", reader, writer)


@pytest.mark.slow
@with_harness()
async def test_readiness(harness: Harness) -> None:
    """Any request gets the answer, before access rules. It fails while a closing node still serves."""
    await harness.assign(
        "web", SHOP, tasks=["web"], protected_hosts={"shop.test": AssignedAccessRules(allow_ips=["::1"])}
    )
    assert await harness.ingress.announce_closing() == 0, "nobody checks"
    await harness.restart_agent()
    assert (await harness.ask(f"shop.test{READY_PATH}")).status == 200
    for method, version, host in (
        ("GET", "1.1", "Host: [::1]:80\r\n"),
        ("GET", "1.1", "Host: 192.0.2.1\r\n"),
        ("HEAD", "1.1", "Host: no_route\r\n"),
        ("OPTIONS", "1.0", ""),
    ):
        client = await harness.connect("", tls=False, address="::1")
        client.writer.write(f"{method} {READY_PATH}?x HTTP/{version}\r\n{host}\r\n".encode())
        words, headers = await read_head(client.reader)
        assert (words[1], headers["cache-control"]) == ("200", "no-store")
    assert await harness.ingress.announce_closing() > 0
    await harness.ingress.apply([])
    assert (await harness.ask(f"shop.test{READY_PATH}")).status == 503
    assert (await (await harness.connect("shop.test", address="::1")).ask()).status == 200


@pytest.mark.slow
@with_harness()
async def test_not_ready_without_a_way_to_tasks(harness: Harness) -> None:
    """A running proxy is not enough."""
    harness.max_targets = 0
    await harness.assign("web", SHOP, tasks=["web"])
    assert (await harness.ask(f"shop.test{READY_PATH}")).status == 503


@pytest.mark.guarantee("client addresses cannot be forged")
@pytest.mark.slow
@with_harness()
async def test_proxy_protocol(harness: Harness) -> None:
    """The balancer must send a header, and nobody else can. It needs no reload."""
    await harness.assign("web", SHOP, tasks=["web"])
    worker = await harness.worker()
    earlier = await harness.connect("shop.test")
    harness.assigned.ingress = BALANCED
    await harness.ingress.apply([])
    with pytest.raises((EOFError, ConnectionError)):
        await earlier.ask("/", FORGED)
    for peer, header, expected in (
        ("127.0.0.1", v1("203.0.113.9"), "203.0.113.9"),
        ("127.0.0.1", v2("2001:db8::9"), "2001:db8::9"),
        ("127.0.0.1", v2("::ffff:203.0.113.9"), "203.0.113.9"),
        ("127.0.0.1", v1("198.51.100.1"), "192.0.2.66"),
        ("127.0.0.1", v1("127.0.0.3"), "169.254.64.0"),
        ("127.0.0.2", b"", "192.0.2.66"),
        ("127.0.0.3", b"", "192.0.2.66"),
        ("127.0.0.4", b"", "127.0.0.4"),
    ):
        async with connect(harness, header, peer=peer) as client:
            assert (await client.ask("/", FORGED)).seen["headers"]["x-real-ip"] == expected
    for header in (LOCAL, b"PROXY UNKNOWN\r\n"):
        async with connect(harness, header, tls=False) as client:
            assert (await client.ask(READY_PATH)).status == 200
            assert (await client.ask()).status == 308
    for peer in ("127.0.0.2", "127.0.0.3", "127.0.0.4"):
        async with connect(harness, v1("203.0.113.9"), tls=False, peer=peer) as client:
            assert (await client.ask()).status == 400
    with pytest.raises((EOFError, ConnectionError)):
        await harness.ask("http://shop.test/")
    assert await harness.worker() == worker


@pytest.mark.slow
@with_harness(backends=2)
async def test_a_header_decides_neither_scheme_nor_localhost(harness: Harness) -> None:
    """That also holds for the requests that an old process passes on."""
    harness.assigned.ingress = BALANCED
    await harness.assign("web", route("shop.test", hsts_s=5), route("a.localhost"), tasks=["web"])
    worker = await harness.worker()
    async with (
        connect(harness, v1("203.0.113.9", harness.options.ports[1]), tls=False) as plain,
        connect(harness, v1("203.0.113.9", 80)) as secure,
        connect(harness, v2("::ffff:203.0.113.9")) as mapped,
        connect(harness, v1("::1")) as local,
    ):
        for _ in range(2):
            assert (await plain.ask("/", FORGED)).status == 308
            for client in (secure, mapped):
                response = await client.ask("/", FORGED)
                assert (response.seen["headers"]["x-real-ip"], response.headers[HSTS]) == ("203.0.113.9", "max-age=5")
            assert (await local.ask("/", {"Host": "a.localhost"})).status == 403
            await harness.assign("more", route("more.test"))
            assert await harness.worker() != worker


@pytest.mark.slow
@with_harness()
async def test_self_check_from_a_balancers_range(harness: Harness) -> None:
    """The leader's self-check succeeds although the node expects a header from it."""
    harness.assigned.ingress = AssignedIngress(acme_thumbprint="print", proxy_protocol_sources=["127.0.0.0/8", "::1"])
    await harness.assign("web", SHOP)
    for address in ("127.0.0.1", "[::1]"):
        order = Order(
            "shop.test", "", "", nodes=(f"{address}:{harness.options.ports[0]}",), wait_ms=20_000, needs_node=True
        )
        await asyncio.to_thread(_wait_for_nodes, order, "print")


@patch("orch_agent.ingress.config._MAX_THREADS", 1)  # with several, a limit may be hit a request early
@pytest.mark.slow
@with_harness(connection_limit=3)
async def test_each_client_of_a_balancer_has_its_limit(harness: Harness) -> None:
    """One client's flood does not close the balancer's other connections."""
    harness.assigned.ingress = BALANCED
    await harness.assign("web", SHOP, tasks=["web"])
    async with AsyncExitStack() as stack:

        async def status(source: str) -> int:
            client = await stack.enter_async_context(connect(harness, v2(source), tls=False))
            return (await client.ask()).status

        assert [await status("::ffff:203.0.113.9") for _ in range(3)] == [308, 308, 429]
        with pytest.raises((EOFError, ConnectionError)):
            await status("::ffff:203.0.113.9")
        assert await status("::ffff:203.0.113.10") == 308


async def _busy_program(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        await read_head(reader)
        writer.write(f"HTTP/1.0 503 Busy\r\n{HSTS}: max-age=1\r\nContent-Length: 4\r\n\r\nbusy".encode())


@pytest.mark.slow
@with_harness(queue_timeout_ms=1)
async def test_hsts_and_the_page_of_a_service_that_is_down(harness: Harness) -> None:
    """Every response over HTTPS has one header. A program's own 503 keeps its body."""
    harness.programs["busy"] = _busy_program
    await harness.assign("busy", route("busy.test", hsts_s=60), route("own.test"), tasks=["busy"])
    await harness.assign("web", route("shop.test", hsts_s=0), route("none.test"), tasks=["web"])
    await harness.assign("down", route("down.test", hsts_s=60), route("www.test", redirect="shop.test", hsts_s=60))
    await harness.assign(
        "shut", route("shut.test", hsts_s=60), protected_hosts={"shut.test": AssignedAccessRules(password_salt="a")}
    )
    for host, status, header in (
        ("shop", 200, "max-age=0"),
        ("none", 200, None),
        ("busy", 503, "max-age=60"),
        ("own", 503, "max-age=1"),
        ("down", 503, "max-age=60"),
        ("www", 308, "max-age=60"),
        ("shut", 401, "max-age=60"),
    ):
        response = await harness.ask(f"{host}.test/")
        assert (response.status, response.headers.get(HSTS)) == (status, header), host
        assert HSTS not in (await harness.ask(f"http://{host}.test/")).headers
    assert (await harness.ask("http://www.test/a")).headers["location"] == "https://www.test/a"
    assert (await harness.ask("busy.test/")).body == b"busy"
    down = await harness.ask("down.test/")
    assert b"Temporarily unavailable" in down.body
    assert (down.headers["content-type"], down.headers["cache-control"]) == ("text/html; charset=utf-8", "no-store")


@pytest.mark.slow
@with_harness(queue_timeout_ms=600_000)
async def test_a_stopped_service_answers_at_once(harness: Harness) -> None:
    """That includes queued requests, but not those that access rules deny. After a start, requests wait again."""
    routes = (SHOP, route("shut.test"))
    await harness.assign("web", *routes)
    queued = asyncio.create_task(harness.ask("shop.test/"))
    await until(lambda: harness.woken)
    await harness.assign(
        "web", *routes, is_stopped=True, protected_hosts={"shut.test": AssignedAccessRules(allow_ips=["::1"])}
    )
    first = await queued
    await harness.restart_agent()
    harness.woken.clear()
    for response in (first, await harness.ask("shop.test/")):
        assert (response.status, response.headers["retry-after"]) == (503, "60")
        assert b"Down for maintenance" in response.body
    assert (await harness.ask("shut.test/")).status == 403
    assert sum(each.increase.get("hrsp_5xx", 0) for each in await harness.ingress.samples()) >= 1
    await harness.assign("web", *routes)
    queued = asyncio.create_task(harness.ask("shop.test/"))
    await until(lambda: harness.woken)
    await harness.assign("web", *routes, tasks=["web"])
    assert (await queued).status == 200
