"""Routes with `protocol: h2c` in the real HAProxy, between real gRPC clients and servers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch_agent.ingress import config
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.hanging import HangDetector
from orch_agent.ingress.reports import Sample
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto.types_pb2 import ROUTE_PROTOCOL_H2C, ROUTE_PROTOCOL_UNSPECIFIED
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, route, with_harness
from support.polling import until

H2C = route("shop.test", protocol=ROUTE_PROTOCOL_H2C)


def echo_server(task: str) -> Any:
    """Returns a server that answers each message with its name and the message, and an empty one with NOT_FOUND."""

    async def echo(messages: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for message in messages:
            if not message:
                await context.abort(grpc.StatusCode.NOT_FOUND, "empty")
            if message == b"crash":
                raise RuntimeError
            yield task.encode() + message

    methods: Any = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    return grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])


@asynccontextmanager
async def connected(harness: Harness) -> AsyncIterator[Any]:
    """Starts the tasks "a" and "b", routes to the first, and yields a channel that never repeats a call."""
    async with AsyncExitStack() as stack:
        for task in "ab":
            server = echo_server(task)
            harness.ports[task] = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            stack.push_async_callback(server.stop, None)
        await harness.assign("web", H2C, tasks=["a"])
        trust = grpc.ssl_channel_credentials(harness.assigned.certificates[H2C.host].pem)
        options = [("grpc.default_authority", H2C.host), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
        async with grpc.aio.secure_channel(f"127.0.0.1:{harness.options.ports[1]}", trust, options) as channel:
            yield channel


def call(channel: Any, message: bytes = b"!") -> Any:
    return channel.unary_unary("/test/Echo")(message)


async def exchange(stream: Any) -> Any:
    await stream.write(b"!")
    return await stream.read()


async def refuse_http_2(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readline()
    writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    writer.close()


def is_connected(port: int) -> bool:
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return any(row[2].endswith(f":{port:04X}") and row[3] == "01" for row in rows)


async def errors(traffic: TrafficCounter) -> int:
    """Returns the new errors that count against a release."""
    report = await traffic.report()
    assert report is not None
    return sum(each.errors for each in report.counts if each.spec_version)


@pytest.mark.slow
@with_harness()
async def test_calls(harness: Harness) -> None:
    """Large messages and statuses arrive, and either side may end a stream. Only the wrong protocol is an error."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    async with connected(harness) as channel:
        assert await call(channel, bytes(2 << 20)) == b"a" + bytes(2 << 20)
        assert await call(channel, b"").code() == grpc.StatusCode.NOT_FOUND
        failing, cancelled = (channel.stream_stream("/test/Echo")() for _ in range(2))
        assert await exchange(failing) == await exchange(cancelled) == b"a!"
        await failing.write(b"")
        assert await failing.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.CANCELLED)  # the latter in 2.6
        cancelled.cancel()
        await until(lambda: not is_connected(harness.ports["a"]))
        assert await errors(traffic) == 0
        await harness.assign("web", SHOP, tasks=["a"])
        assert await call(channel).code() == grpc.StatusCode.UNAVAILABLE
        assert await errors(traffic) == 1
        async with await asyncio.start_server(refuse_http_2, "127.0.0.1") as plain:
            harness.ports["plain"] = plain.sockets[0].getsockname()[1]
            await harness.assign("web", H2C, tasks=["plain"])
            assert (await harness.ask("shop.test/")).status in (502, 503)
            assert await errors(traffic) == 1


@pytest.mark.slow
@with_harness()
async def test_failed_calls_are_errors(harness: Harness) -> None:
    """They count once, for the route and the revision, unless the client is at fault."""
    traffic = TrafficCounter(harness.ingress, lambda: harness.assigned)
    async with connected(harness) as channel:
        for message in (b"crash", b"crash", b"", b"!"):
            await call(channel, message).code()
        await until(lambda: not is_connected(harness.ports["a"]))
        report = await traffic.report()
        assert report is not None
        assert [(each.requests, each.errors, each.successes) for each in report.counts] == [(4, 2, 0), (4, 2, 2)]
        await harness.assign("web", H2C, tasks=["b"])
        await until(lambda: harness.targets["web"] == {("b", 80)})
        await harness.assign("web", H2C, tasks=["a"])
        assert await call(channel) == b"a!"
        assert await errors(traffic) == 0


@pytest.mark.slow
@with_harness()
async def test_draining(harness: Harness) -> None:
    """New calls leave a task although its stream continues. Once that ends, no connection holds up the task."""
    async with connected(harness) as channel:
        stream = channel.stream_stream("/test/Echo")()
        assert await exchange(stream) == b"a!"
        for task in "ab" * 10:
            calls = [call(channel) for _ in range(10)]
            await harness.assign("web", H2C, tasks=[task])
            await asyncio.gather(*calls)
            assert await call(channel) == f"{task}!".encode()
        await harness.restart_agent()
        assert await exchange(stream) == b"a!"
        await stream.done_writing()
        assert await stream.code() == grpc.StatusCode.OK
        await until(lambda: harness.targets["web"] == {("b", 80)} and not is_connected(harness.ports["a"]))


@pytest.mark.slow
@with_harness()
async def test_a_refused_call_goes_to_another_task(harness: Harness) -> None:
    async with connected(harness) as channel:
        harness.ports["refusing"] = 1
        await harness.assign("web", H2C, tasks=["a", "refusing"])
        assert await asyncio.gather(*(call(channel) for _ in range(20))) == [b"a!"] * 20


@pytest.mark.slow
@with_harness(backends=1)
async def test_queued_calls_survive_a_reload(harness: Harness) -> None:
    """They wake the service, and the old process passes them on with their trailers."""
    async with connected(harness) as channel:
        await harness.assign("web", H2C)
        queued, stream = call(channel), channel.stream_stream("/test/Echo")()
        await stream.write(b"!")
        while sum(each.in_flight for each in await harness.ingress.samples()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await until(lambda: "web" in harness.woken)
        await harness.assign("more", route("a.test"), tasks=["more"])
        await harness.assign("web", H2C, tasks=["b"])
        assert await queued == await stream.read() == await exchange(stream) == b"b!"
        assert await call(channel) == b"b!"
        await harness.assign("more", *(route(f"{name}.test") for name in "abcde"), tasks=["more"])
        assert await exchange(stream) == b"b!"
        assert await call(channel, b"").code() == grpc.StatusCode.NOT_FOUND
        assert await call(channel) == b"b!"


@pytest.mark.slow
@with_harness()
async def test_http_1_where_it_is_needed(harness: Harness) -> None:
    """The tasks of an older revision keep their protocol, and WebSockets always use HTTP/1.1."""
    targets = {1: {"protocols": {H2C.host: ROUTE_PROTOCOL_UNSPECIFIED}}}
    await harness.assign("web", H2C, tasks=["old"], targets=targets)
    assert (await harness.ask("shop.test/")).seen["task"] == "old"
    await harness.assign("web", H2C, tasks=[RouteEndpoint("new", 2)], targets=targets)
    assert (await harness.ask("shop.test/", UPGRADE)).status == 101


@pytest.mark.slow
@with_harness()
async def test_streams_outlast_the_timeout_for_clients(harness: Harness) -> None:
    """A stream may be silent before its first message and after it."""
    assert "timeout client 2m" in config._MAIN
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(config, "_MAIN", config._MAIN.replace("timeout client 2m", "timeout client 2s"))
        await harness.restart_agent()
        async with connected(harness) as channel:
            begun, waiting = (channel.stream_stream("/test/Echo")() for _ in range(2))
            assert await exchange(begun) == b"a!"
            await harness.assign("web", route("shop.test", protocol=ROUTE_PROTOCOL_H2C, compress=True), tasks=["a"])
            with_compress = channel.stream_stream("/test/Echo")()
            await asyncio.sleep(3)
            assert await exchange(begun) == await exchange(waiting) == await exchange(with_compress) == b"a!"


def test_silent_streams_are_a_hang_only_if_a_client_gives_up() -> None:
    detector, key, server = HangDetector(), RouteKey("web", "shop.test", ""), ServerKey.parse("web.a.1.80.h2c")
    for now_s in (0, 1000):
        assert not detector.hung_requests([Sample(key, server, {"stot": 3}, 3)], now_s)
    assert detector.hung_requests([Sample(key, server, {"cli_abrt": 1}, 5)], 1001) == {(key, 1): 6}
