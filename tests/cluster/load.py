"""A constant load of small requests to a `talker`, and what became of every one.

Run as a program it speaks from the network namespace in which it was started: first argument the requests per second,
then addresses, asked in turn. It goes on until its standard input ends, then prints a `Tally` as JSON.

An address is KIND:HOST:PORT. Requests of the kind `new` have a connection each, those of `kept` share one per address,
those of `udp` are datagrams of one flow per address. The kind `optional` is `new` for a node that may be away: as for a
load balancer, a request counts as lost only if the node has accepted its connection.
"""

from __future__ import annotations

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
from typing import cast

#: The server name under which `optional` requests without a connection are counted.
UNREACHABLE = "unreachable"
OPTIONAL_CONNECT_S = 2.0
#: How long a datagram may stay unanswered after a later one of its flow was answered.
REORDER_S = 2.0
#: How long a request may take to be connected and to be answered; the kernel asks again after 1, 3, 7, 15 and 31 s.
CONNECT_S, ANSWER_S = 45.0, 20.0


@dataclass
class Tally:
    """How many requests were answered, by whom, and what became of the others."""

    answered: int = 0
    slowest_s: float = 0.0
    by_server: Counter[str] = field(default_factory=Counter)
    #: Kept connections that ended, by server.
    ended: Counter[str] = field(default_factory=Counter)
    #: "seconds since the start, address: what happened"
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.answered} answered, slowest {self.slowest_s:.2f} s, failed {len(self.failures)}: " + "; ".join(
            self.failures[:20]
        )


class Load:
    """A running load, in a process of its own."""

    def __init__(self, per_second: float, addresses: list[str], netns: str = "") -> None:
        enter = ["nsenter", f"--net={netns}", "--"] if netns else []
        self._process = subprocess.Popen(
            [*enter, sys.executable, __file__, str(per_second), *addresses],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def end(self) -> None:
        """Asks nothing more."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def tally(self) -> Tally:
        """After `end`: waits for the answers under way."""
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

    async def ask(self) -> str:
        """The server's name; ConnectionError if it ends the connection instead."""
        async with asyncio.timeout(ANSWER_S):
            self._writer.write(b"?\n")
            answer = await self._reader.readline()
        if not answer:
            raise ConnectionResetError("it was ended")
        self.server = answer.split()[0].decode()
        return self.server

    def close(self) -> None:
        self._writer.close()


class Flow(asyncio.DatagramProtocol):
    """Datagrams from one socket, each answered by one."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[str]] = {}
        self._number = 0
        self._transport: asyncio.DatagramTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)  # what asyncio gives says so from 3.12 on

    def datagram_received(self, data: bytes, addr: object) -> None:
        del addr
        server, _, number = data.decode().split()
        answer = self._waiting.pop(int(number), None)
        if answer is not None and not answer.done():
            answer.set_result(server)
        asyncio.get_running_loop().call_later(REORDER_S, self._expire_before, int(number))

    def _expire_before(self, answered: int) -> None:
        for number in [number for number in self._waiting if number < answered]:
            answer = self._waiting.pop(number)
            if not answer.done():
                answer.set_exception(TimeoutError("later datagrams were answered"))

    def error_received(self, exc: Exception) -> None:
        """A refusal belongs to no request: who is not answered runs out of time."""

    async def ask(self) -> str:
        """The name of the server that answered."""
        self._number += 1
        answer = self._waiting[self._number] = asyncio.get_running_loop().create_future()
        self._transport.sendto(f"{self._number}\n".encode())
        async with asyncio.timeout(ANSWER_S):
            return await answer


class Client:
    """Asks in each of the ways, and keeps what is kept between requests."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._idle: dict[str, Connection] = {}
        self._flows: dict[str, Flow] = {}
        self.ways: dict[str, Callable[[str, int], Awaitable[str]]] = {
            "new": self.ask_anew,
            "optional": self.ask_if_reachable,
            "kept": self.ask_again,
            "udp": self.ask_by_datagram,
        }

    async def ask_anew(self, host: str, port: int) -> str:
        connection = await Connection.open(host, port)
        try:
            return await connection.ask()
        finally:
            connection.close()

    async def ask_if_reachable(self, host: str, port: int) -> str:
        try:
            connection = await asyncio.wait_for(Connection.open(host, port), OPTIONAL_CONNECT_S)
        except OSError:
            return UNREACHABLE
        with contextlib.closing(connection):
            return await connection.ask()

    async def ask_again(self, host: str, port: int) -> str:
        """Over the connection that stands; where the server ended it, over another one, as HTTP's clients do."""
        key = f"{host}:{port}"
        connection = self._idle.pop(key, None)
        if connection is not None:
            try:
                server = await connection.ask()
            except ConnectionError:
                self._tally.ended[connection.server] += 1
                connection.close()
            else:
                self._idle[key] = connection
                return server
        connection = await Connection.open(host, port)
        server = await connection.ask()
        self._idle[key] = connection
        return server

    async def ask_by_datagram(self, host: str, port: int) -> str:
        flow = self._flows.get(f"{host}:{port}")
        if flow is None:
            loop = asyncio.get_running_loop()
            _, flow = await loop.create_datagram_endpoint(Flow, remote_addr=(host, port))
            self._flows[f"{host}:{port}"] = flow
        return await flow.ask()


async def _ask(client: Client, address: str, tally: Tally, began_s: float) -> None:
    started_s = time.monotonic()
    kind, _, where = address.partition(":")
    host, _, port = where.rpartition(":")
    try:
        server = await client.ways[kind](host.strip("[]"), int(port))
    except (OSError, TimeoutError) as error:
        what = f"{started_s - began_s:.2f} s, {address}: {type(error).__name__} {error}"
        tally.failures.append(f"{what} after {time.monotonic() - started_s:.2f} s")
    else:
        tally.answered += 1
        tally.by_server[server] += 1
        tally.slowest_s = max(tally.slowest_s, time.monotonic() - started_s)


async def _run(per_second: float, addresses: list[str]) -> Tally:
    loop = asyncio.get_running_loop()
    over = asyncio.Event()

    def until_told() -> None:
        sys.stdin.read()
        loop.call_soon_threadsafe(over.set)

    threading.Thread(target=until_told, daemon=True).start()
    tally, began_s, count = Tally(), time.monotonic(), 0
    client = Client(tally)
    async with asyncio.TaskGroup() as group:
        while not over.is_set():
            group.create_task(_ask(client, addresses[count % len(addresses)], tally, began_s))
            count += 1
            # By the clock and not by pauses: a slow moment must not lower the load.
            await asyncio.sleep(max(0.0, began_s + count / per_second - time.monotonic()))
    return tally


def main() -> None:
    """See the module."""
    tally = asyncio.run(_run(float(sys.argv[1]), sys.argv[2:]))
    print(json.dumps(tally.__dict__))


if __name__ == "__main__":
    main()
