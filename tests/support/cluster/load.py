"""Sends small requests to a `talker` at a constant rate and records each outcome.

As a program, it takes the requests per second followed by addresses, which it uses round-robin. For each line of
input, it prints the number of completed requests. When standard input is closed, it prints a `Tally` as JSON.

An address is KIND:HOST:PORT. `new` opens a connection per request, `kept` reuses one per address, and `udp` uses one
flow per address. `optional` is like `new`, for a node that may be down: as with a load balancer, a request counts as
lost only if the node accepted the connection.
"""

import asyncio
import contextlib
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from orch_support.cancellation import TaskGroup

#: The server name under which `optional` requests without a connection are counted.
UNREACHABLE = "unreachable"
OPTIONAL_CONNECT_S = 2.0
#: How long a datagram may stay unanswered after a later one of its flow was answered.
REORDER_S = 2.0
#: Connect and response timeouts. The kernel retransmits after 1, 3, 7, 15 and 31 s.
CONNECT_S, ANSWER_S = 45.0, 20.0


@dataclass
class Tally:
    """Counts of successful and failed requests."""

    answered: int = 0
    slowest_s: float = 0.0
    by_server: Counter[str] = field(default_factory=Counter)
    #: Persistent connections that were closed, by server.
    ended: Counter[str] = field(default_factory=Counter)
    #: "seconds since the start, address: what happened"
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.answered} answered, slowest {self.slowest_s:.2f} s, failed {len(self.failures)}: " + "; ".join(
            self.failures[:20]
        )


class Load:
    """A load generator running in a separate process."""

    def __init__(self, per_second: float, addresses: list[str], netns: str = "") -> None:
        enter = ["nsenter", f"--net={netns}", "--"] if netns else []
        self._process = subprocess.Popen(
            [*enter, sys.executable, __file__, str(per_second), *addresses],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def completed(self) -> int:
        """Returns how many requests have been answered or have failed so far."""
        assert self._process.stdout is not None
        print(file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline())

    def end(self) -> None:
        """Stops sending requests."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def tally(self) -> Tally:
        """Waits for outstanding responses and returns the result. Call `end` first."""
        assert self._process.stdout is not None
        with self._process:
            found = json.loads(self._process.stdout.read())
        counted = {name: Counter(found.pop(name)) for name in ("by_server", "ended")}
        return Tally(**found, **counted)


class Connection:
    """A connection to a server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.server = ""

    @classmethod
    async def open(cls, host: str, port: int) -> Connection:
        async with asyncio.timeout(CONNECT_S):
            return cls(*await asyncio.open_connection(host, port))

    async def request(self) -> str:
        """Returns the server's name. Raises ConnectionError if the server closes the connection."""
        async with asyncio.timeout(ANSWER_S):
            self._writer.write(b"?\n")
            response = await self._reader.readline()
        if not response:
            raise ConnectionResetError("it was ended")
        self.server = response.split()[0].decode()
        return self.server

    def close(self) -> None:
        self._writer.close()


class Flow(asyncio.DatagramProtocol):
    """A UDP flow with one response per datagram."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[str]] = {}
        self._number = 0
        self._transport: asyncio.DatagramTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.DatagramTransport)
        self._transport = transport

    def datagram_received(self, data: bytes, addr: object) -> None:
        del addr
        server, _, number = data.decode().split()
        response = self._waiting.pop(int(number), None)
        if response is not None and not response.done():
            response.set_result(server)
        asyncio.get_running_loop().call_later(REORDER_S, self._expire_before, int(number))

    def _expire_before(self, answered: int) -> None:
        for number in [number for number in self._waiting if number < answered]:
            response = self._waiting.pop(number)
            if not response.done():
                response.set_exception(TimeoutError("later datagrams were answered"))

    def error_received(self, exc: Exception) -> None:
        """Ignores the error, which cannot be matched to a request. The affected request times out."""

    async def request(self) -> str:
        """Returns the name of the server that responded."""
        self._number += 1
        response = self._waiting[self._number] = asyncio.get_running_loop().create_future()
        self._transport.sendto(f"{self._number}\n".encode())
        async with asyncio.timeout(ANSWER_S):
            return await response


class Client:
    """A client for all request kinds, which holds the persistent connections and flows."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._idle: dict[str, Connection] = {}
        self._flows: dict[str, Flow] = {}
        self.ways: dict[str, Callable[[str, int], Awaitable[str]]] = {
            "new": self.request_on_new_connection,
            "optional": self.request_if_reachable,
            "kept": self.request_on_open_connection,
            "udp": self.request_over_udp,
        }

    async def request_on_new_connection(self, host: str, port: int) -> str:
        connection = await Connection.open(host, port)
        try:
            return await connection.request()
        finally:
            connection.close()

    async def request_if_reachable(self, host: str, port: int) -> str:
        try:
            connection = await asyncio.wait_for(Connection.open(host, port), OPTIONAL_CONNECT_S)
        except OSError:
            return UNREACHABLE
        with contextlib.closing(connection):
            return await connection.request()

    async def request_on_open_connection(self, host: str, port: int) -> str:
        """Reuses the open connection. Like an HTTP client, it reconnects if the server has closed it."""
        key = f"{host}:{port}"
        connection = self._idle.pop(key, None)
        if connection is not None:
            try:
                server = await connection.request()
            except ConnectionError:
                self._tally.ended[connection.server] += 1
                connection.close()
            else:
                self._idle[key] = connection
                return server
        connection = await Connection.open(host, port)
        server = await connection.request()
        self._idle[key] = connection
        return server

    async def request_over_udp(self, host: str, port: int) -> str:
        flow = self._flows.get(f"{host}:{port}")
        if flow is None:
            loop = asyncio.get_running_loop()
            _, flow = await loop.create_datagram_endpoint(Flow, remote_addr=(host, port))
            self._flows[f"{host}:{port}"] = flow
        return await flow.request()


async def _request(client: Client, address: str, tally: Tally, start_s: float) -> None:
    started_s = time.monotonic()
    kind, _, where = address.partition(":")
    host, _, port = where.rpartition(":")
    try:
        server = await client.ways[kind](host.strip("[]"), int(port))
    except (OSError, TimeoutError) as error:
        label = f"{started_s - start_s:.2f} s, {address}: {type(error).__name__} {error}"
        tally.failures.append(f"{label} after {time.monotonic() - started_s:.2f} s")
    else:
        tally.answered += 1
        tally.by_server[server] += 1
        tally.slowest_s = max(tally.slowest_s, time.monotonic() - started_s)


async def _run(per_second: float, addresses: list[str]) -> Tally:
    loop = asyncio.get_running_loop()
    over, tally = asyncio.Event(), Tally()

    def until_stdin_closes() -> None:
        for _ in sys.stdin:
            print(tally.answered + len(tally.failures), flush=True)
        loop.call_soon_threadsafe(over.set)

    threading.Thread(target=until_stdin_closes, daemon=True).start()
    started_s, count = time.monotonic(), 0
    client = Client(tally)
    async with TaskGroup() as group:
        while not over.is_set():
            group.create_task(_request(client, addresses[count % len(addresses)], tally, started_s))
            count += 1
            # Follow an absolute schedule, so that a stall does not reduce the load.
            await asyncio.sleep(max(0.0, started_s + count / per_second - time.monotonic()))
    return tally


def main() -> None:
    """Generates load until standard input is closed, then prints the tally."""
    tally = asyncio.run(_run(float(sys.argv[1]), sys.argv[2:]))
    print(json.dumps(tally.__dict__))


if __name__ == "__main__":
    main()
