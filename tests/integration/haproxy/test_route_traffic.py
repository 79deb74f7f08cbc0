"""Request metrics, reports to the leader and the access log, with a real HAProxy."""

import asyncio
import json
import threading
from collections import Counter
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import cast

import pytest

from orch_agent.ingress.access_log import AccessLog
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_model.usage import RESPONSE_BOUNDS_MS
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from support.agent.access_harness import http2
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, read_head, route, with_harness
from support.polling import until

pytestmark = pytest.mark.slow


async def scrape(traffic: TrafficCounter) -> dict[str, float]:
    """Returns the values above 0, by name and labels, such as "requests_total shop shop_web shop.test / 2xx"."""
    return {
        " ".join([sample.name.removeprefix("orch_route_"), *filter(None, sample.labels.values())]): sample.value
        for family in await traffic.metrics()
        for sample in family.samples
        if sample.value and family.type != "histogram"
    }


async def reported(traffic: TrafficCounter) -> set[tuple[int, int, int, int]]:
    report = await traffic.report()
    assert report is not None
    return {(each.spec_version, each.requests, each.errors, each.in_flight) for each in report.counts}


async def requests_finish(traffic: TrafficCounter) -> None:
    """Waits until no request is in flight. A client can have its response before HAProxy has counted it."""
    async with asyncio.timeout(20):
        while True:
            if not any(name.startswith("requests_in_flight") for name in await scrape(traffic)):
                return
            await asyncio.sleep(0.01)


@with_harness(backends=2)
async def test_counters_equal_the_clients_count(harness: Harness) -> None:
    """They outlast their servers. A revision's series end with it, and a new route inherits nothing."""
    traffic, web = TrafficCounter(harness.ingress, lambda: harness.assigned), {"name": "shop_web", "stack_name": "shop"}
    assert await traffic.report() is None
    await harness.assign("keep", route("keep.test"))
    for revision in (1, 2, 3):
        await harness.assign("web", SHOP, tasks=[RouteEndpoint(f"t{revision}", revision)], **web)
        for _ in range(revision):
            await harness.ask("shop.test/")
    await harness.ask("http://shop.test/")
    labels = "shop shop_web shop.test /"
    lasting = {f"requests_total {labels} 2xx": 6, f"requests_total {labels} 3xx": 1}
    revisions = [{f"version_requests_total {labels} {revision}": revision} for revision in (1, 2, 3)]
    await until(lambda: len(harness.targets["web"]) == 1)
    await requests_finish(traffic)
    assert await scrape(traffic) == lasting | revisions[0] | revisions[1] | revisions[2]
    assert await reported(traffic) == {(0, 7, 0, 0), (1, 1, 0, 0), (2, 2, 0, 0), (3, 3, 0, 0)}
    assert await reported(traffic) == set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "REVISION_METRICS_KEPT_MS", 0)
        assert await scrape(traffic) == lasting | revisions[2]
    await harness.assign("web")
    await until(lambda: not harness.targets["web"])
    await harness.assign("next", route("next.test/api"), tasks=["t4"], name="next")
    await harness.ask("next.test/api/x")
    await requests_finish(traffic)
    assert await scrape(traffic) == {
        "requests_total next next.test /api 2xx": 1,
        "version_requests_total next next.test /api 1": 1,
    }


@with_harness()
async def test_a_canarys_errors_show_apart(harness: Harness) -> None:
    """They include the statuses that HAProxy makes up. A request that another task answers counts for that one."""
    answers = [b"HTTP/1.1 500 No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", b"", b"junk\r\n\r\n"]

    async def fail(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(EOFError):
            await read_head(reader)
            writer.write(answers.pop())
        writer.close()

    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    canary = harness._servers["new"] = await asyncio.start_server(fail, "127.0.0.1")
    await harness.assign("web", SHOP, tasks=[RouteEndpoint("old", 1), RouteEndpoint("new", 2)])
    assert Counter([(await harness.ask("shop.test/")).status for _ in range(6)]) == {200: 3, 500: 1, 502: 2}
    await requests_finish(traffic)
    assert await reported(traffic) == {(0, 6, 3, 0), (1, 3, 0, 0), (2, 3, 3, 0)}
    canary.close()
    assert {(await harness.ask("shop.test/")).status for _ in range(4)} == {200}
    await requests_finish(traffic)
    assert await reported(traffic) == {(0, 4, 0, 0), (1, 4, 0, 0)}


@with_harness()
async def test_reports_tell_a_hang_from_slow_answers(harness: Harness) -> None:
    """A task hangs once a client has given up. Open WebSockets have had their answer."""
    traffic, totals = TrafficCounter(harness.ingress, lambda: harness.assigned), Counter[str]()

    async def count() -> Counter[str]:
        report = await traffic.report()
        assert report is not None
        for each in report.counts:
            totals.update(successes=each.successes, hung=each.hung, broken=each.connection_errors)
        return +totals

    await harness.assign("web", SHOP, tasks=["t1"])
    socket, *clients = [await harness.connect("shop.test") for _ in range(4)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "ROUTE_HANG_MS", 0)
        await socket.ask("/", UPGRADE)
        assert await count() == {"successes": 1}
        for client in clients:
            client.writer.write(b"GET /slow HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        await until(lambda: harness.connections["t1"] == 4)
        assert await count() == {"successes": 1}
        clients[0].writer.close()
        while await count() != {"successes": 1, "hung": 3}:  # noqa: ASYNC110 -- the harness has a deadline
            await asyncio.sleep(0.02)


@with_harness()
async def test_reports_count_the_requests_without_a_response(harness: Harness) -> None:
    """They wait, become overdue, and are abandoned or answered. Streams and downloads never count."""
    traffic, totals = TrafficCounter(harness.ingress, lambda: harness.assigned), Counter[str]()

    async def reaches(**expected: int) -> None:
        while True:
            report = await traffic.report()
            assert report is not None
            gauges = Counter[str]()
            for each in report.counts:
                totals.update(successes=each.successes, abandoned=each.abandoned, errors=each.errors)
                gauges.update(waiting=each.waiting, overdue=each.overdue)
                gauges.update(in_flight=each.in_flight if each.spec_version else 0)
            if totals + gauges == expected:
                return
            assert totals["abandoned"] <= expected.get("abandoned", 0)
            await asyncio.sleep(0.02)

    async def get(path: str) -> asyncio.StreamWriter:
        client = await harness.connect("shop.test")
        client.writer.write(f"GET {path} HTTP/1.1\r\nHost: shop.test\r\n\r\n".encode())
        return client.writer

    await harness.assign("web", SHOP, tasks=["t1"])
    await reaches()
    socket = await harness.connect("shop.test")
    await socket.ask("/", UPGRADE)
    streams = [socket.writer, await get("/events")]
    download = await get("/stream")
    slow = [await get("/slow") for _ in range(3)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "ANALYSIS_OVERDUE_MS", 3_600_000)
        await reaches(successes=3, waiting=3, in_flight=6)
        patch.setattr(defaults, "ANALYSIS_OVERDUE_MS", 0)
        await reaches(successes=3, waiting=3, overdue=3, in_flight=6)
        download.transport.abort()
        await reaches(successes=3, waiting=3, overdue=3, in_flight=5)
        slow[0].close()
        await reaches(successes=3, abandoned=1, waiting=2, overdue=2, in_flight=4)
        harness.release.set()
        await reaches(successes=5, abandoned=1, in_flight=2)
        for writer in streams:
            writer.transport.abort()
        await reaches(successes=5, abandoned=1)


@with_harness()
async def test_reports_tell_404_from_good_answers(harness: Harness) -> None:
    """A scanner must not be able to promote a canary."""

    async def not_found(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    harness.programs["t1"] = not_found
    await harness.assign("web", SHOP, tasks=["t1"])
    client = await harness.connect("shop.test")
    await client.ask("/")
    report = await TrafficCounter(harness.ingress, lambda: harness.assigned).report()
    assert report is not None
    assert [(each.successes, each.client_errors) for each in report.counts if each.spec_version] == [(1, 1)]


@with_harness()
async def test_a_new_agent_finds_the_long_polls_that_are_open(harness: Harness) -> None:
    """Otherwise they would be missing from the stable revision's figures, and count against the next revision."""
    await harness.assign("web", SHOP, tasks=["t1"])
    socket, poll = [await harness.connect("shop.test") for _ in range(2)]
    await socket.ask("/", UPGRADE)
    poll.writer.write(b"GET /slow HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    await until(lambda: harness.waiting)
    await harness.restart_agent()
    await until(lambda: harness.ingress.is_serving)
    report = await TrafficCounter(harness.ingress, lambda: harness.assigned).report()
    assert report is not None
    assert [(each.in_flight, each.waiting) for each in report.counts if each.spec_version] == [(2, 1)]


@with_harness()
async def test_a_wrong_port_is_no_hang(harness: Harness) -> None:
    """That holds even if the clients leave before the proxy has tried again."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    await harness.assign("web", SHOP, tasks=["t1"])
    harness._servers["t1"].close()
    clients = [await harness.connect("shop.test") for _ in range(3)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "ROUTE_HANG_MS", 0)
        for client in clients:
            client.writer.write(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        while (await scrape(traffic)).get("version_requests_total shop.test / 1", 0) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        for client in clients:
            client.writer.close()
        await requests_finish(traffic)
        report = await traffic.report()
    assert report is not None
    whole, revision = report.counts
    assert (whole.errors + whole.connection_errors, revision.hung, revision.successes) == (3, 0, 0)


@with_harness()
async def test_a_visitor_who_breaks_off_causes_no_errors(harness: Harness) -> None:
    """Such a request has no status, like one for which no task accepts a connection."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    await harness.assign("web", SHOP, tasks=["t1"])
    client = await harness.connect("shop.test")
    client.writer.write(b"POST / HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 9\r\n\r\n")
    await until(lambda: harness.connections["t1"])
    await harness.ask("shop.test/")
    client.writer.close()
    await requests_finish(traffic)
    report = await traffic.report()
    assert report is not None
    assert [each.errors + each.connection_errors for each in report.counts] == [0, 0]


@with_harness()
async def test_queued_requests_and_websockets_are_reported(harness: Harness) -> None:
    """A queued request asks for its service at once. Both are in every report until they end."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    await harness.assign("web", SHOP, idle_after_ms=1000)
    connection = await harness.connect("shop.test")
    upgrade = asyncio.create_task(connection.ask("/", UPGRADE))
    assert (await traffic.next_queued()).service_ids == ["web"]
    assert await reported(traffic) == {(0, 0, 0, 1)}
    await harness.assign("web", SHOP, tasks=["t1"], idle_after_ms=1000)
    assert (await upgrade).status == 101
    assert await reported(traffic) == {(0, 0, 0, 1), (1, 1, 0, 1)}
    assert await reported(traffic) == {(0, 0, 0, 1), (1, 0, 0, 1)}


@with_harness(backends=2)
async def test_response_times_are_counted_once_and_without_streams(harness: Harness) -> None:
    """A slow response is in a slow bucket. WebSockets and redirects are in none, and a new route inherits nothing."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    moved = route("www.test", redirect="shop.test")
    await harness.assign("web", SHOP, moved, tasks=["t1"])
    slow = asyncio.create_task(harness.ask("shop.test/slow"))
    await until(lambda: harness.waiting)
    await asyncio.sleep(0.11)
    harness.release.set()
    await slow
    await harness.ask("www.test/")
    assert (await harness.ask("shop.test/", UPGRADE)).status == 101
    await requests_finish(traffic)
    requests, errors, *buckets = (await traffic.take_counts())["web"]
    assert (requests, errors, sum(buckets), sum(buckets[: RESPONSE_BOUNDS_MS.index(250)])) == (2, 0, 1, 0)
    assert not any((await traffic.take_counts())["web"])
    (histogram,) = (family for family in await traffic.metrics() if family.type == "histogram")
    exported = {each.labels["le"]: each.value for each in histogram.samples if each.labels["host"] == "shop.test"}
    assert (exported["0.1"], exported["+Inf"]) == (0, 1)

    await harness.assign("web", moved)
    await until(lambda: not harness.targets["web"])
    await harness.assign("next", route("next.test"), tasks=["t2"])
    await harness.ask("next.test/")
    await requests_finish(traffic)
    requests, _, *buckets = (await traffic.take_counts())["next"]
    assert (requests, sum(buckets)) == (1, 1)


@with_harness()
async def test_the_access_log(harness: Harness) -> None:
    """It has no query strings, cannot be forged, and does not outgrow two files."""
    path = harness.directory.with_name("access.log")

    def logged() -> str:
        try:
            return path.read_text()
        except FileNotFoundError:  # it is being rotated
            return ""

    access_log = AccessLog(path, lambda: harness.assigned, file_bytes=1500)
    harness.ingress.observers.on_access = access_log.add
    writer = asyncio.create_task(access_log.run())
    harness.assigned.ingress = dispatcher.AssignedIngress(access_log=True)
    await harness.assign("web", SHOP, tasks=["t1"], name="shop_web")
    await harness.ask('shop.test/a"},{"b\\%0a?token=secret')
    await harness.ask("shop.test/", {"Host": 'x" \x1b[2J \x9b'})  # HAProxy 3.0 neither parses nor logs this
    assert (await harness.ask("shop.test/\x1b[2J")).status == 400  # not HTTP, and not logged
    await harness.ask("shop.test/", {"Host": "x_y"})
    await until(lambda: '"status": 200' in logged() and '"status": 400' in logged())
    assert all(line.isascii() and line.isprintable() for line in path.read_text().split("\n"))
    records = sorted(map(json.loads, path.read_text().splitlines()), key=lambda record: record["status"])
    first = next(record for record in records if record["path"].startswith("/a"))
    assert {name: first[name] for name in first.keys() - {"time", "bytes", "duration_ms"}} == {
        "client": "127.0.0.1",
        "method": "POST",
        "host": "shop.test",
        "path": '/a"},{"b\\%0a',
        "status": 200,
        "service": "shop_web",
        "revision": 1,
        "task": "t1",
    }
    assert (records[-1]["status"], records[-1]["service"], path.stat().st_mode & 0o777) == (400, "", 0o600)
    for number in range(4):
        await harness.ask(f"shop.test/{str(number) * 700}")
        await until(lambda text=str(number) * 700: text in logged())
    assert [each.stat().st_size <= 1500 for each in path.parent.glob("access.log*")] == [True, True]
    writer.cancel()


@pytest.mark.long
@with_harness()
async def test_queued_requests_do_not_overrun_a_small_listen_queue(harness: Harness) -> None:
    """Python's and BusyBox's HTTP servers queue fewer than ten connections."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(204)
            self.end_headers()

    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    await harness.assign("web", SHOP)
    queued = [asyncio.create_task(harness.ask("shop.test/")) for _ in range(200)]
    while await reported(traffic) != {(0, 0, 0, 200)}:  # noqa: ASYNC110 -- the harness has a deadline
        await asyncio.sleep(0.05)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        harness._servers["t1"] = cast("asyncio.Server", SimpleNamespace(sockets=[server.socket], close=lambda: None))
        await harness.assign("web", SHOP, tasks=["t1"])
        statuses = Counter(response.status for response in await asyncio.gather(*queued))
        server.shutdown()
    assert statuses == {204: 200}


@with_harness()
async def test_a_task_that_hangs_up_fails_its_requests(harness: Harness) -> None:
    """HAProxy gives no status to such a request on a reused connection, nor in 2.6 to any over HTTP/2."""

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(EOFError):
            await read_head(reader)

    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    harness.programs["new"] = hang_up
    await harness.assign("web", SHOP, tasks=[RouteEndpoint("old", 1), RouteEndpoint("new", 2)])
    statuses = [(await http2(harness, "shop.test"))[0] for _ in range(6)]
    await requests_finish(traffic)
    whole, old, new = sorted(await reported(traffic))
    assert old == (1, statuses.count(200), 0, 0)
    assert new[1] == new[2] >= 2
    assert whole == (0, old[1] + new[1], new[2], 0)
