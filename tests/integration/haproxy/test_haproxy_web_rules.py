"""A route's redirects, headers, compression and rate limits in the real HAProxy, over HTTP/1.1 and HTTP/2."""

import asyncio
import gzip
import json
import time
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from orch_agent.ingress.maps import WEB_RULES_MAP
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AssignedAccessRules, CanaryShare
from support.agent.access_harness import ANN, basic, passwords
from support.agent.haproxy_harness import UPGRADE, Harness, Response, read_head, route, with_harness
from support.polling import until

VERSIONS = ("--http1.1", "--http2")
PAGE = b"<p>A page that is larger than the proxy's buffer.</p>\n" * 2000
GZIP = {"Accept-Encoding": "gzip"}
CHALLENGE = "/.well-known/acme-challenge/" + "a" * 43
#: Text that means something in HAProxy's configuration, its log formats, its runtime API, or Lua's patterns.
HOSTILE = "%[env(HOME)] ${HOME} \"a\" 'b' #c \\n \\x41 ; del map routes.map << %1, d: e"
Program = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def page_server(task: str) -> Program:
    """Returns a task that answers with `PAGE`, and with the headers that the query names."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError):
            while True:
                words, received = await read_head(reader)
                headers = {"Content-Type": "text/html", "Task": task, "Content-Length": str(len(PAGE))}
                headers |= {"Accepted": received.get("accept-encoding", "none")}
                headers |= parse_qsl(urlsplit(words[1]).query)
                head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
                writer.write(f"HTTP/1.1 200 OK\r\nServer: a\r\nServer: b\r\n{head}\r\n".encode() + PAGE)
        writer.close()

    return serve


async def start_curl(harness: Harness, version: str, target: str, headers: dict[str, str]) -> Any:
    command = ["curl", "--silent", "--insecure", "--include", "--no-buffer", "--path-as-is", "--globoff", version]
    command += ["--noproxy", "*", "--connect-to", f"::127.0.0.1:{harness.options.ports[1]}"]
    command += [f"-H{name}: {value}" for name, value in headers.items()]
    return await asyncio.create_subprocess_exec(*command, f"https://shop.test{target}", stdout=asyncio.subprocess.PIPE)


async def get(harness: Harness, version: str, target: str = "/", headers: dict[str, str] | None = None) -> Response:
    curl = await start_curl(harness, version, target, headers or {})
    words, received = await read_head(curl.stdout)
    body = await curl.stdout.read()
    assert (await curl.wait(), words[0]) == (0, f"HTTP/{version.removeprefix('--http')}")
    return Response(int(words[1]), received, body)


def client(address: str) -> dict[str, str]:
    """Returns the header with which a trusted proxy names its client."""
    return {"X-Forwarded-For": address}


def trust_loopback(harness: Harness) -> None:
    assert harness.assigned.ingress is not None
    harness.assigned.ingress.trusted_proxies.append("127.0.0.1/32")


async def wait_for_room(period_s: int, needed_s: int) -> None:
    """Waits until a period of the clock has enough time left, because all counts start again when it ends."""
    await until(lambda: time.time() % period_s < period_s - needed_s)


@with_harness()
async def test_redirects(harness: Harness) -> None:
    """The longest match wins, the query is kept, and no path turns a prefix into a redirect to another host."""
    redirects = {
        "/old": "/new",
        "/sale": "/offers?from=sale#top 302",
        "/blog/*": "https://blog.example.com/* 301",
        "/blog/about": "/about 307",
        "/blog/2020/*": "/archive 303",
        "/en/*": "/*",
        "/caf%C3%A9;a'$(b)": "/%25%5Bsrc%5D;$a'",
        "/.well-known/*": "/",
    }
    await harness.assign("web", route("shop.test", redirects=redirects, hsts_s=60), tasks=["web"])
    await harness.assign("other", route("shop.test/blog/api"), tasks=["other"])
    expected = {
        "/old": (308, "/new"),
        "/old?a=%20&b": (308, "/new?a=%20&b"),
        "/sale?a=b": (302, "/offers?from=sale&a=b#top"),
        "/blog": (301, "https://blog.example.com/"),
        "/blog/a/B%2fc?d": (301, "https://blog.example.com/a/B%2fc?d"),
        "/blog/about": (307, "/about"),
        "/blog/about/": (301, "https://blog.example.com/about/"),
        "/blog/2020/a": (303, "/archive"),
        "/en//evil.example": (308, "/evil.example"),
        "/en/\\evil.example": (308, "/%5Cevil.example"),
        "/en/" + "a" * 20_000: (308, "/" + "a" * 20_000),
        "/caf%c3%a9;a'$(b)": (308, "/%25%5Bsrc%5D;$a'"),
    }
    for version in VERSIONS:
        for target, answer in expected.items():
            response = await get(harness, version, target)
            assert (response.status, response.headers.get("location")) == answer, target[:40]
            assert response.headers["strict-transport-security"] == "max-age=60"
        for target in ("/", "/old/", "/older", "/blogs", CHALLENGE, "//a"):
            assert (await get(harness, version, target)).seen["target"] == target
        assert (await get(harness, version, "/blog/api/a")).seen["task"] == "other"
    assert (await harness.ask("http://shop.test/old?a")).headers["location"] == "https://shop.test/old?a"
    connection = await harness.connect("shop.test")
    assert (await connection.ask("/old", body=b"a form")).headers["content-length"] == "0"


@with_harness()
async def test_headers(harness: Harness) -> None:
    """They replace the task's own, arrive as written, and fit beside a full buffer. Other routes do not get them."""
    harness.programs["web"] = page_server("web")
    headers = {"X-Frame-Options": "DENY", "server": "", "Odd": HOSTILE, "Cache-Control": "public, max-age=60"}
    headers |= {f"Filler-{number}": "a" for number in range(27)}
    headers["Long"] = "a" * (defaults.ROUTE_HEADERS_BYTES - len("Long" + "".join([*headers, *headers.values()])))
    routes = route("shop.test", headers=headers, sticky=True), route("shop.test/plain")
    await harness.assign("web", *routes, tasks=["web"])
    for version in VERSIONS:
        response = await get(harness, version, "/?X-Frame-Options=SAMEORIGIN")
        assert (response.body, response.headers.get("server")) == (PAGE, None)
        for name in headers.keys() - {"server", "Cache-Control"}:
            assert response.headers[name.lower()] == headers[name]
        assert response.headers["cache-control"] == "public, max-age=60, private", "it has the sticky cookie"
        cookie = {"Cookie": response.headers["set-cookie"].partition(";")[0]}
        assert (await get(harness, version, "/", cookie)).headers["cache-control"] == "public, max-age=60"
        plain = await get(harness, version, "/plain")
        assert (plain.headers["server"], plain.headers.get("odd")) == ("a, b", None)


@with_harness()
async def test_compression(harness: Harness) -> None:
    """Only text is compressed, only once, and only on its route. A cache learns that each variant is one of several."""
    harness.programs["web"] = page_server("web")
    await harness.assign("web", route("shop.test", compress=True), route("shop.test/plain"), tasks=["web"])
    for version in VERSIONS:
        response = await get(harness, version, '/?ETag="a"', GZIP)
        assert gzip.decompress(response.body) == PAGE
        assert len(response.body) < len(PAGE) / 10
        shown = [response.headers[name] for name in ("content-encoding", "vary", "etag", "accepted")]
        assert shown == ["gzip", "Accept-Encoding", 'W/"a"', "gzip"]
        for headers in (GZIP, {}):
            vary = (await get(harness, version, "/?Vary=Origin", headers)).headers["vary"]
            assert vary.replace(" ", "") == "Origin,Accept-Encoding"
            vary = (await get(harness, version, "/?Vary=accept-encoding", headers)).headers["vary"]
            assert set(vary.lower().split(", ")) == {"accept-encoding"}
        assert (await get(harness, version)).body == PAGE
        for query in ("Content-Encoding=br", "Cache-Control=no-transform"):
            assert (await get(harness, version, f"/?{query}", GZIP)).body == PAGE
        for target in ("/plain", "/?Content-Type=image/png", "/?Content-Type=application/grpc"):
            response = await get(harness, version, target, GZIP)
            assert (response.body, response.headers["accepted"], response.headers.get("vary")) == (PAGE, "gzip", None)


@with_harness()
async def test_compression_holds_back_no_part_of_a_stream(harness: Harness) -> None:
    """The task sends each part only after the client has got all of the previous one."""
    parts: asyncio.Queue[bytes] = asyncio.Queue()

    async def stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        words, _ = await read_head(reader)
        writer.write(f"HTTP/1.1 200 OK\r\nContent-Type: {words[1][1:]}\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
        while part := await parts.get():
            writer.write(b"%x\r\n%s\r\n" % (len(part), part))
        writer.write(b"0\r\n\r\n")
        writer.close()

    harness.programs["web"] = stream
    await harness.assign("web", route("shop.test", compress=True, headers={"A": "b"}), tasks=["web"])
    for version in VERSIONS:
        for media_type in ("text/event-stream", "application/x-ndjson", "application/json", "text/html"):
            curl = await start_curl(harness, version, f"/{media_type}", GZIP)
            parts.put_nowait(b"\n")
            _, headers = await read_head(curl.stdout)
            decode = zlib.decompressobj(31).decompress if "content-encoding" in headers else bytes
            sent, received = b"\n", b""
            for number in range(4):
                part = json.dumps({"data": "é" * number}, ensure_ascii=False).encode() + b"\n\n"
                parts.put_nowait(part)
                sent += part
                while received != sent:
                    received += decode(await curl.stdout.readexactly(1))
            if media_type in ("text/event-stream", "application/x-ndjson"):
                assert "content-encoding" not in headers
            parts.put_nowait(b"")
            await curl.communicate()
            assert curl.returncode == 0


@with_harness(backends=1)
async def test_changing_the_options_loses_no_request(harness: Harness) -> None:
    """Open requests finish, HAProxy reloads only for more capacity, and the entries that are unused are removed."""
    await harness.assign("web", route("shop.test"), tasks=["web"])
    worker = await harness.worker()
    slow = asyncio.create_task(harness.ask("shop.test/slow"))
    await until(lambda: harness.waiting)

    async def keep_asking() -> None:
        while not harness.release.is_set():
            assert (await harness.ask("shop.test/")).status == 200

    asking = asyncio.create_task(keep_asking())
    for number in range(5):
        changed = route("shop.test", compress=number % 2 == 0, headers={"Number": str(number)})
        await harness.assign("web", changed, tasks=["web"])
        assert (await harness.ask("shop.test/")).headers["number"] == str(number)
    await harness.restart_agent()
    harness.release.set()
    await asking
    assert ((await slow).status, await harness.worker()) == (200, worker)

    harness.programs["page"] = page_server("page")
    await harness.assign("page", route("shop.test/page", compress=True, headers={"Odd": HOSTILE}), tasks=["page"])
    response = await get(harness, "--http2", "/page", GZIP)
    assert (response.headers["content-encoding"], response.headers["odd"]) == ("gzip", HOSTILE)
    connection = await harness.connect("shop.test")
    assert (await connection.ask("/", UPGRADE | GZIP)).status == 101
    connection.writer.write(b"!")
    assert await connection.reader.readexactly(1) == b"!"
    await harness.assign("page")
    await harness.assign("web", route("shop.test"), tasks=["web"])
    await until(lambda: not (harness.directory / WEB_RULES_MAP).read_text())


@with_harness()
async def test_a_rate_limit_counts_each_client_however_it_spells_the_path(harness: Harness) -> None:
    """A count survives other changes. The answer says when the period ends."""
    trust_loopback(harness)
    routes = [route("shop.test", rate_limit=["4/h", "/login 2/h"]), route("shop.test/open")]
    routes.append(route("shop.test/api", rate_limit=["/api/login 3/h"]))
    await harness.assign("web", *routes, tasks=["web"])
    await wait_for_room(3600, 20)
    spellings = ["/login/", "//login", "/%6cogin", "/%256cogin", "/a/../login", "/LOGIN", "/login;a", "/./login?a"]
    spellings += ["/\\login", "/login/../a", "/a/..;/login", "/a%2F%2e%2E/login", "/open/../login", "/login%00"]
    spellings += ["/" * 5000 + "login"]
    for number, version in enumerate(VERSIONS):
        ann = client(f"2001:db8:{number}::1")
        assert [(await get(harness, version, "/login", ann)).status for _ in range(3)] == [200, 200, 429]
        routes[0].redirects[f"/{number}"] = "/a"
        routes[0].compress = not routes[0].compress
        await harness.assign("web", *routes, tasks=["web"])
        for target in spellings:
            assert (await get(harness, version, target, client(f"2001:db8:{number}::2"))).status == 429, target[:40]
        before_s = int(time.time())
        refused = await get(harness, version, "/login", ann)
        assert 3600 - int(refused.headers["retry-after"]) in range(before_s % 3600, int(time.time()) % 3600 + 1)
        assert [(await get(harness, version, "/logins", ann)).status for _ in range(5)] == [200] * 4 + [429]
        for target in (CHALLENGE, "/.well-known/orch/ready", "/open", "/api"):
            assert (await get(harness, version, target, ann)).status == 200, target
        assert [(await get(harness, version, "/api/login", ann)).status for _ in range(4)] == [200] * 3 + [429]
        assert (await get(harness, version, "//api/login", ann)).status == 429
        for other in (f"2001:db8:{number}:1::1", f"203.0.113.{number}"):
            assert (await get(harness, version, "/login", client(other))).seen["headers"]["x-real-ip"] == other


@with_harness()
async def test_a_client_is_served_again_after_retry_after(harness: Harness) -> None:
    """It cannot pose as another client, and its refused requests do not prolong the wait."""
    await harness.assign("web", route("shop.test", rate_limit=["3/s"]), tasks=["web"])
    connection = await harness.connect("shop.test")
    for number in range(250):
        response = await connection.ask("/", client(f"203.0.113.{number}"))
        if response.status != 200:
            break
        assert response.seen["headers"]["x-real-ip"] == "127.0.0.1"
    assert (response.status, response.headers["retry-after"]) == (429, "1")
    retry_at_s = time.time() + 1
    await until(lambda: time.time() >= retry_at_s)
    assert (await connection.ask("/")).status == 200


@with_harness()
async def test_refused_and_redirected_requests_neither_count_nor_wake(harness: Harness) -> None:
    """The service has no task, so any request that reached its backend would wait."""
    counter = TrafficCounter(harness.ingress, lambda: harness.assigned)
    options: dict[str, Any] = {"redirects": {"/old": "/new"}, "rate_limit": ["1/h"]}
    await harness.assign("web", route("shop.test", **options), idle_after_ms=60_000)
    await wait_for_room(3600, 10)
    urls = ("http://shop.test/old", "shop.test/old", "shop.test/old", "shop.test/")
    assert [(await harness.ask(url)).status for url in urls] == [308, 308, 429, 429]
    report = await counter.report()
    assert report is not None
    assert not report.counts


@with_harness()
async def test_all_options_beside_access_rules_and_with_a_canary(harness: Harness) -> None:
    """Strangers learn no target of a redirect and are limited too. Both revisions answer with the options."""
    trust_loopback(harness)
    harness.programs |= {"old": page_server("old"), "new": page_server("new")}
    await harness.assign("sso", route("sso.test"), tasks=["sso"], route_owner="shop")
    shop = route(
        "shop.test",
        redirects={"/old": "/new", "/hooks/old": "/hooks/new"},
        headers={"Cache-Control": "public"},
        compress=True,
        rate_limit=["/login 1/h"],
    )
    rules = passwords("ann:example", allow_ips=["203.0.113.0/24"], public_paths=["/hooks"])
    rules.MergeFrom(AssignedAccessRules(forward_auth="sso.test/verify", forward_auth_owner="shop"))
    tasks = [RouteEndpoint("old", 1), RouteEndpoint("new", 2)]
    canary = CanaryShare(stable_revision=1, traffic=0.5)
    await harness.assign(
        "web", shop, tasks=tasks, canary=canary, protected_hosts={"shop.test": rules}, route_owner="shop"
    )
    await wait_for_room(3600, 20)
    for number, version in enumerate(VERSIONS):
        inside, outside = client(f"203.0.113.{number}"), client(f"198.51.100.{number}")
        answers = [await get(harness, version, "/old", each) for each in (outside | ANN, inside, inside | ANN)]
        assert [(each.status, each.headers.get("location")) for each in answers] == [
            (403, None),
            (401, None),
            (308, "/new"),
        ]
        assert (await get(harness, version, "/hooks/old", outside)).status == 308
        assert [(await get(harness, version, "/login", outside)).status for _ in range(2)] == [403, 429]
        assert [(await get(harness, version, "/login", inside | ANN)).status for _ in range(2)] == [200, 429]
        pages = [await get(harness, version, "/", inside | ANN | GZIP) for _ in range(6)]
        assert {each.headers["task"] for each in pages} == {"old", "new"}
        assert {(gzip.decompress(each.body), each.headers["cache-control"]) for each in pages} == {
            (PAGE, "public, private")
        }


@with_harness()
async def test_wrong_passwords_are_limited_and_reported(harness: Harness) -> None:
    """A blocked client cannot tell a right guess from a wrong one, but whoever had signed in there keeps working."""
    trust_loopback(harness)
    counter = TrafficCounter(harness.ingress, lambda: harness.assigned)
    rules = passwords("ann:example", "bob:sesame", public_paths=["/hooks"])
    await harness.assign("web", route("shop.test"), tasks=["web"], protected_hosts={"shop.test": rules})
    office, limit = client("203.0.113.1"), defaults.WRONG_PASSWORDS_PER_MINUTE
    await wait_for_room(60, 15)
    assert (await harness.ask("shop.test/", office | ANN)).seen["headers"]["x-real-ip"] == "203.0.113.1"
    for number in range(limit):
        assert (await harness.ask("shop.test/", office)).status == 401
        assert (await harness.ask("shop.test/hooks", office | basic("for:the application"))).status == 200
        assert (await harness.ask("shop.test/", office | basic(f"user{number}:guess"))).status == 401
    for version in VERSIONS:
        for guess in ("bob:guess", "bob:sesame"):
            refused = await get(harness, version, "/", office | basic(guess))
            assert (refused.status, 0 < int(refused.headers["retry-after"]) <= 60) == (429, True)
        assert (await get(harness, version, "/", office | ANN)).status == 200
        assert (await get(harness, version, "/", office)).status == 401
        assert (await get(harness, version, "/", client("203.0.113.2") | basic("bob:sesame"))).status == 200
    for expected in ([("web", "shop.test", limit + 4)], []):
        report = await counter.report()
        assert report is not None
        assert [(each.service_id, each.host, each.requests) for each in report.wrong_passwords] == expected


@with_harness()
async def test_a_node_ignores_values_that_the_managers_should_have_refused(harness: Harness) -> None:
    """The route still serves."""
    bad: list[dict[str, Any]] = [
        {"headers": {"A": "b\r\nSet-Cookie: c"}},
        {"redirects": {"/\nshutdown frontend web": "/a"}},
        {"rate_limit": ["/a;b 1/s"]},
    ]
    for options in bad:
        await harness.assign("web", route("shop.test", **options), tasks=["web"])
        response = await harness.ask("shop.test/")
        assert (response.status, response.headers.get("set-cookie")) == (200, None)
        assert not (harness.directory / WEB_RULES_MAP).read_text()
