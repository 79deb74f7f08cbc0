"""gRPC and Socket.IO through routes, with their real servers and clients."""

import asyncio
import itertools
import socket
import ssl
import sys
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pytest
import socketio
from aiohttp.abc import ResolveResult

from support.cluster.route_lab import HEALTH_CHECK, Lab, service
from support.cluster.web_clients import TIMEOUT_S, Site
from support.paths import TESTS
from support.polling import until

pytestmark = [pytest.mark.local_ca, pytest.mark.timeout(300)]
APP = TESTS / "support/cluster/protocol_app.py"
METHOD = "/test/Who"


def deploy(lab: Lab, host: str, program: str, version: int = 1, *, idle_after: str = "", **options: object) -> None:
    """Runs two replicas of the application with this machine's Python."""
    paths = {"/usr", "/lib", "/lib64", sys.base_prefix, sys.prefix}
    web = service({"host": host, "port": 8080, **options}, replicas=2) | {
        "command": [sys.executable, "/app.py", program, str(version)],
        "volumes": [f"{APP}:/app.py:ro", *(f"{path}:{path}:ro" for path in sorted(paths) if Path(path).exists())],
        "healthcheck": HEALTH_CHECK | {"test": ["CMD", "/bin/busybox", "nc", "127.0.0.1", "8080", "-e", "true"]},
    }
    if idle_after:
        web["x-orch"]["idle_after"] = idle_after
    lab.deploy("app", "--grant", web=web)


def channel_to(site: Site) -> Any:
    """Returns a channel that never repeats a call."""
    options = [("grpc.default_authority", site.host), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
    return grpc.secure_channel(f"{site.address}:443", grpc.ssl_channel_credentials(site.root.read_bytes()), options)


def two_messages(pause_s: float) -> Iterator[bytes]:
    yield b"x"
    time.sleep(pause_s)
    yield b"x"


@pytest.mark.guarantee("HTTPS is automatic")
@pytest.mark.slow
def test_a_rolling_update_loses_no_grpc_call(lab: Lab) -> None:
    """Single calls and short streams go through every node, each on one connection."""
    host = "grpc.example.com"
    deploy(lab, host, "grpc", protocol="h2c")
    sites = lab.sites(host)
    versions = set()
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        channels = [stack.enter_context(channel_to(site)) for site in sites]
        update = thread.submit(deploy, lab, host, "grpc", 2, protocol="h2c")
        while not update.done():
            streams = [each.stream_stream(METHOD)(two_messages(0.3), TIMEOUT_S) for each in channels * 2]
            versions |= {each.unary_unary(METHOD)(b"x", TIMEOUT_S).split()[0] for each in channels * 10}
            assert all(len(list(stream)) == 2 for stream in streams)
    update.result()
    assert versions == {b"1", b"2"}


@pytest.mark.long
def test_a_release_changes_the_protocol(lab: Lab) -> None:
    """Each revision speaks only its own. No request fails in the release or in its rollback."""
    host = "switch.example.com"
    deploy(lab, host, "http")
    sites = lab.sites(host)

    def there_and_back() -> None:
        deploy(lab, host, "grpc", 2, protocol="h2c")
        lab.playground.orch("service", "rollback", "app_web")

    headers = {"Content-Type": "application/grpc", "TE": "trailers"}
    answers = set()
    with ThreadPoolExecutor(1) as thread:
        change = thread.submit(there_and_back)
        while not change.done():
            responses = (site.post(METHOD, bytes(5), headers) for site in sites)
            answers |= {(each.status, each.headers.get_content_type()) for each in responses}
    change.result()
    assert answers == {(200, "text/plain"), (200, "application/grpc")}


@pytest.mark.long
def test_a_grpc_call_wakes_an_idle_service(lab: Lab) -> None:
    deploy(lab, "sleepy.example.com", "grpc", idle_after="10s", protocol="h2c")
    with channel_to(lab.sites("sleepy.example.com")[0]) as channel:
        lab.wait_idle("app_web")
        assert channel.unary_unary(METHOD)(b"x", TIMEOUT_S).startswith(b"1 ")


class EachNodeInTurn(aiohttp.ThreadedResolver):
    """Sends each connection to the next node."""

    def __init__(self, sites: list[Site]) -> None:
        super().__init__()
        self._sites = itertools.cycle(sites)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        address = next(self._sites).address
        return [ResolveResult(hostname=host, host=address, port=port, family=family, proto=0, flags=0)]


@asynccontextmanager
async def session_through(sites: list[Site]) -> AsyncIterator[aiohttp.ClientSession]:
    """Yields a session whose requests each enter at the next node."""
    sockets: list[socket.socket] = []

    def create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
        sockets.append(socket.socket(*address[:3]))
        return sockets[-1]

    trust = ssl.create_default_context(cafile=sites[0].root)
    connector = aiohttp.TCPConnector(
        resolver=EachNodeInTurn(sites), ssl=trust, use_dns_cache=False, force_close=True, socket_factory=create_socket
    )
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session
    # The session does not wait for the TLS connections that were already closing, and they must not outlive the loop.
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
    await until(lambda: all(each.fileno() < 0 for each in sockets))


async def chat(sites: list[Site], transports: list[str], limit_s: float) -> str:
    """Connects a new Socket.IO client, and returns the task that answers its event, or an empty string."""
    async with session_through(sites) as session:
        client = socketio.AsyncClient(http_session=session, reconnection=False, handle_sigint=False)
        try:
            async with asyncio.timeout(limit_s):  # a client that has failed waits for its open poll
                await client.connect(f"https://{sites[0].host}", transports=transports, wait_timeout=limit_s)
                answer = await client.call("who")
        except socketio.exceptions.SocketIOError, TimeoutError:
            return ""
        return str(answer) if client.transport() == transports[-1] else ""


async def twenty_chats(sites: list[Site], transports: list[str], limit_s: float) -> list[str]:
    return await asyncio.gather(*(chat(sites, transports, limit_s) for _ in range(20)))


@pytest.mark.guarantee("HTTPS is automatic")
@pytest.mark.slow
def test_socket_io_needs_sticky(lab: Lab) -> None:
    """With it, 20 of 20 clients connect to two replicas, although each of their requests enters at another node."""
    host = "socket.example.com"
    deploy(lab, host, "http")
    sites = lab.sites(host)
    assert not all(asyncio.run(twenty_chats(sites, ["polling"], limit_s=2)))
    deploy(lab, host, "http", sticky=True)
    for transports in (["polling"], ["polling", "websocket"]):
        tasks = asyncio.run(twenty_chats(sites, transports, TIMEOUT_S))
        assert all(tasks)
        assert len(set(tasks)) == 2
    first = sites[0].post(METHOD)
    cookie = {"Cookie": first.headers["Set-Cookie"].partition(";")[0]}
    assert {site.post(METHOD, headers=cookie).body for site in sites * 4} == {first.body}
