"""`wait_for_exit` returns when a process that listened has ended, and at no other time."""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from orch_consensus import exit_watch
from orch_consensus.exit_watch import wait_for_exit
from orch_rpc import servers, tls
from orch_rpc.addresses import Address
from orch_rpc.connection_limits import ConnectionLimiter
from orch_rpc.identity import IdentitySource
from support.free_ports import free_ports
from support.raft.tls_member import TIMEOUT_S, run, until
from support.rpc.servers import TestCluster, store_with

_LISTENER = """
import socket, sys
listener = socket.create_server((sys.argv[1], int(sys.argv[2])), family=socket.AF_INET6 if ":" in sys.argv[1] else 2)
connection, _ = listener.accept()
print(flush=True)
sys.stdin.read()
"""


@asynccontextmanager
async def watching(host: str, port: int) -> AsyncIterator[asyncio.Task[None]]:
    watch = asyncio.create_task(wait_for_exit(host, port))
    try:
        yield watch
    finally:
        watch.cancel()
        await asyncio.gather(watch, return_exceptions=True)


@pytest.mark.parametrize(("bound", "host"), [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "manager.test")])
def test_kill_is_noticed(bound: str, host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watch waits for a late listener and notices its death, also by a name with addresses that it never used."""
    if bound == "::1" and not Path("/proc/net/if_inet6").read_text():
        pytest.skip("this host has no IPv6")
    resolve = socket.getaddrinfo

    def with_test_name(name: str, *rest: Any) -> Any:
        return [found for each in ("127.0.0.2", "127.0.0.1") for found in resolve(each, *rest)]

    monkeypatch.setattr(socket, "getaddrinfo", with_test_name)

    async def body() -> None:
        port, pipe = free_ports(), asyncio.subprocess.PIPE
        async with watching(host, port) as watch:
            command = (sys.executable, "-c", _LISTENER, bound, str(port))
            child = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
            try:
                assert await child.stdout.readline()
                assert not watch.done()
            finally:
                child.kill()
                await child.communicate()
            await asyncio.wait_for(watch, TIMEOUT_S)

    run(body)


def test_closed_connections_are_renewed_with_growing_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A listener that closes every connection, as one at its limit does, is neither suspected nor flooded."""
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def record(pause_s: float) -> None:
        is_watch = asyncio.current_task().get_coro().__name__ == "wait_for_exit"
        pauses.extend([pause_s] * is_watch)
        await sleep(0.001)

    monkeypatch.setattr(asyncio, "sleep", record)

    async def body() -> None:
        port = free_ports()
        async with (
            await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port),
            watching("127.0.0.1", port) as watch,
        ):
            await until(lambda: exit_watch._MAX_PAUSE_S in pauses, "the pauses have grown")
            assert not watch.done()

    run(body)


def test_tls_listener_of_a_manager_is_not_disturbed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Renewed connections to a gRPC port with connection limits raise no suspicion and log nothing."""
    monkeypatch.setattr(exit_watch, "_CONNECTION_LIFETIME_S", 0.02)

    async def body() -> None:
        address, accepted = Address("127.0.0.1", free_ports()), []
        limiter, server = ConnectionLimiter(address.port), servers.new_server()
        source = IdentitySource(store_with(tmp_path, TestCluster().manager("node-1")))
        credentials = tls.mutual_server_credentials(source, lambda: accepted.append(limiter.accepted()))
        await servers.start_on_tls(server, address, credentials)
        async with watching(address.host, address.port) as watch:
            await until(lambda: len(accepted) >= 5, "the connection was renewed")
            assert not watch.done()
            await server.stop(None)
            await asyncio.wait_for(watch, TIMEOUT_S)

    run(body)
    assert capfd.readouterr() == ("", "")
