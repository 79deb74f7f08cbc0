"""A real HAProxy on loopback, driven by `Ingress`, with small HTTP servers as its tasks."""

import asyncio
import datetime as dt
import functools
import json
import os
import shutil
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import LinkRefused
from orch_agent.host.processes import haproxy_command
from orch_agent.ingress.installation import Installation, find_haproxy
from orch_agent.ingress.process import HaproxyOptions, HaproxyProcess
from orch_agent.ingress.reports import Access, Observers, Sample
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_agent.ingress.service import Ingress
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_kernel import fdstore
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.objects_pb2 import HostCertificate
from orch_proto.types_pb2 import Route
from orch_runtime.keeper import ManagedProcess
from support.any_certificate import ANY_CERTIFICATE
from support.free_ports import free_ports

UPGRADE = {"Connection": "upgrade", "Upgrade": "websocket", "Sec-WebSocket-Key": "a" * 22 + "=="}


def certificate_pem(*names: str, serial: int = 1) -> bytes:
    """Returns a self-signed certificate and its key."""
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, names[0])])
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), serial, now, now + dt.timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return builder.sign(key, hashes.SHA256()).public_bytes(pem) + private


async def read_head(reader: asyncio.StreamReader) -> tuple[list[str], dict[str, str]]:
    """Returns the words of a message's first line, and its headers. Repeated headers are joined."""
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers: dict[str, str] = {}
    for name, _, value in (line.partition(": ") for line in lines):
        headers[name.lower()] = f"{headers[name.lower()]}, {value}" if name.lower() in headers else value
    return first.split(), headers


@dataclass
class Response:
    """A response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def seen(self) -> Any:
        """What the task saw: its ID, the target, the headers and the size of the body."""
        assert self.status == 200, self
        return json.loads(self.body)


@dataclass
class Connection:
    """A client's connection."""

    host: str
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def ask(self, target: str = "/", headers: dict[str, str] | None = None, body: bytes = b"") -> Response:
        """Sends a POST request."""
        fields = {"Host": self.host, "Content-Length": str(len(body))} | (headers or {})
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        self.writer.write(f"POST {target} HTTP/1.1\r\n{head}\r\n".encode() + body)
        words, received = await read_head(self.reader)
        return Response(int(words[1]), received, await self.reader.readexactly(int(received.get("content-length", 0))))


class Harness:
    """Stands in for the leader, the network process and the keeper's loop."""

    def __init__(self, directory: Path, options: HaproxyOptions) -> None:
        self.directory = directory
        self.options = options
        self.assigned = AssignedObjects(ingress=dispatcher.AssignedIngress())
        self.endpoints: dict[str, list[RouteEndpoint]] = {}
        self.targets: dict[str, set[tuple[str, int]]] = {}
        self.max_targets = 1000
        #: The network process hangs while a test holds this.
        self.network_lock = asyncio.Lock()
        #: What serves the connections of the tasks that do not run the usual server.
        self.programs: dict[str, Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]] = {}
        self.haproxy_user_id = 0
        self.lost_nodes: frozenset[str] = frozenset()
        #: The open connections of each task, and the requests for /slow that wait for `release`.
        self.connections: Counter[str] = Counter()
        self.waiting = 0
        self.release = asyncio.Event()
        self.woken: list[str] = []
        self.accesses: list[Access] = []
        self.finals: list[Sample] = []
        self.process: asyncio.subprocess.Process | None = None
        self.managed = ManagedProcess("haproxy", haproxy_command(directory=directory), enabled=False)
        #: The ports of the tasks for which a test has a server of its own.
        self.ports: dict[str, int] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._writers: list[asyncio.StreamWriter] = []
        self._keeper = asyncio.create_task(self._keep())
        self._start_agent()

    def _start_agent(self) -> None:
        self.haproxy = HaproxyProcess(self.directory, self._keep_running, self.options)
        self.ingress = Ingress(self.haproxy, lambda: self.assigned, self)
        self.ingress.observers = Observers(self.finals.append, self.woken.append, self.accesses.append)
        self._agent = asyncio.create_task(self.ingress.run(lambda: None))

    async def stop_agent(self) -> None:
        """Ends the agent, as when orchd stops."""
        self._agent.cancel()
        await asyncio.wait([self._agent])

    async def restart_agent(self) -> None:
        """Starts a new agent, which gets all assignments."""
        await self.stop_agent()
        self._start_agent()
        await self.ingress.apply(self.assigned.services)

    async def _keep_running(self, run: bool) -> None:  # noqa: FBT001 -- a callback
        self.managed.enabled, self.managed.is_closed = run, not run
        self.managed.close_sockets_if_closed()

    async def _keep(self) -> None:
        while True:
            await asyncio.sleep(0.01)
            if self.managed.enabled:
                ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                with ours, theirs:
                    for name, descriptors in self.managed.stored.items():
                        fdstore.send(ours, {"name": name}, descriptors)
                    fdstore.send(ours, {"end": True})
                    environment = {fdstore.CHANNEL_VARIABLE: str(theirs.fileno())}
                    self.process = await asyncio.create_subprocess_exec(
                        *self.managed.argv, env=environment, pass_fds=[theirs.fileno()]
                    )
                    theirs.close()
                    while (received := await asyncio.to_thread(_receive, ours))[0] is not None:
                        self.managed.stored[str(received[0]["name"])] = received[1]
                await self.process.wait()
                self.process = None

    def route_endpoints(self, service_id: str) -> list[RouteEndpoint]:
        """See `RouteNetwork`."""
        return self.endpoints.get(service_id, [])

    async def set_route_targets(self, service_id: str, targets: Collection[tuple[str, int]]) -> dict[Any, str]:
        """See `RouteNetwork`."""
        if len(set(targets)) > self.max_targets:
            raise LinkRefused("limit", "too many targets")
        async with self.network_lock:
            self.targets[service_id] = set(targets)
        return {each: f"127.0.0.1:{self._port(each[0])}" for each in targets}

    def _port(self, task: str) -> int:
        return self.ports.get(task) or int(self._servers[task].sockets[0].getsockname()[1])

    async def reserve_sources(self, network_ids: Collection[str]) -> Collection[str]:
        """See `RouteNetwork`. A network's ID is its address."""
        return network_ids

    async def release_sources(self) -> None:
        """See `RouteNetwork`."""

    async def _serve(self, task: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections[task] += 1
        self._writers.append(writer)
        with suppress(OSError, EOFError):
            while True:
                words, headers = await read_head(reader)
                size = len(await reader.readexactly(int(headers.get("content-length", 0))))
                if "upgrade" in headers:
                    writer.write(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n")
                    writer.write(f"Asked-For: {headers['upgrade']}\r\nSec-WebSocket-Accept: x\r\n\r\n".encode())
                    while True:
                        writer.write(await reader.readexactly(1))
                if words[1] == "/events":
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
                    continue
                body = json.dumps({"task": task, "target": words[1], "headers": headers, "size": size})
                response = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
                if words[1] in ("/slow", "/stream"):
                    sent = len(response) - 1 if words[1] == "/stream" else 0
                    writer.write(response[:sent])
                    response = response[sent:]
                    self.waiting += 1
                    await self.release.wait()
                writer.write(response)
        self.connections[task] -= 1
        writer.close()

    async def assign(
        self, service: str, *routes: Route, tasks: Collection[str | RouteEndpoint] = (), **rest: Any
    ) -> None:
        """Assigns a service, with a certificate for each new host. Without routes, it is removed."""
        self.endpoints[service] = [RouteEndpoint(each, 1) if isinstance(each, str) else each for each in tasks]
        for task in {each.task_id for each in self.endpoints[service]} - self._servers.keys():
            self._servers[task] = await asyncio.start_server(
                self.programs.get(task, functools.partial(self._serve, task)), "127.0.0.1"
            )
        self.assigned.services[service] = dispatcher.ServiceEndpoints(service_id=service, routes=routes, **rest)
        hosts = {route.host for each in self.assigned.services.values() for route in each.routes}
        self.assigned.certificates = {
            host: self.assigned.certificates.get(host) or HostCertificate(id=host, pem=certificate_pem(host))
            for host in hosts
        }
        await self.ingress.apply([service])

    async def connect(self, host: str, *, tls: bool = True, address: str = "127.0.0.1") -> Connection:
        """Connects to HAProxy."""
        secure: dict[str, Any] = {"ssl": ANY_CERTIFICATE, "server_hostname": host} if tls else {}
        reader, writer = await asyncio.open_connection(address, self.options.ports[tls], **secure)
        self._writers.append(writer)
        return Connection(host, reader, writer)

    async def ask(self, url: str, headers: dict[str, str] | None = None, body: bytes = b"") -> Response:
        """Sends a request on a new connection. The scheme is https unless the URL names http."""
        host, _, target = url.removeprefix("http://").partition("/")
        connection = await self.connect(host, tls=not url.startswith("http://"))
        try:
            return await connection.ask(f"/{target}", headers, body)
        finally:
            connection.writer.close()

    async def serial(self, host: str) -> int:
        """Returns the serial number of the certificate that is served for a host."""
        connection = await self.connect(host)
        der = connection.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return x509.load_der_x509_certificate(der).serial_number

    async def worker(self) -> int:
        """Returns the PID of the process that accepts connections."""
        api = await RuntimeApi.connect(self.directory / "runtime.sock")
        assert api is not None, self.ingress.problem
        await api.do("prompt")
        info = await api.info()
        api.close()
        return int(info["Pid"])

    async def close(self) -> None:
        """Ends everything."""
        await self.stop_agent()
        await self._keep_running(run=False)
        self._keeper.cancel()
        if self.process is not None:
            with suppress(ProcessLookupError):
                self.process.terminate()
            await self.process.wait()
        self.release.set()
        for writer in self._writers:
            writer.transport.abort()
        for server in self._servers.values():
            server.close()
        await asyncio.sleep(0)


def _receive(channel: socket.socket) -> tuple[dict[str, object] | None, list[int]]:
    with suppress(ConnectionResetError):
        return fdstore.receive(channel)
    return None, []


def installed() -> Installation:
    """Returns the installed HAProxy, to be run by this user unless that is root."""
    found = find_haproxy()
    return found if os.geteuid() == 0 else replace(found, user_id=os.geteuid(), group_id=os.getegid())


@asynccontextmanager
async def running(directory: Path, **options: Any) -> AsyncIterator[Harness]:
    """Yields a harness without routes."""
    if not (shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")):
        pytest.skip("haproxy is missing (Debian: haproxy)")
    port = free_ports(2)
    harness = Harness(directory / "i", replace(HaproxyOptions((port, port + 1), find=installed), **options))
    try:
        async with asyncio.timeout(100):
            yield harness
    finally:
        await harness.close()


def route(name: str, **fields: Any) -> Route:
    host, slash, path = name.partition("/")
    return Route(host=host, path=slash + path, port=0 if "redirect" in fields else 80, **fields)


SHOP = route("shop.test")


def with_harness(**options: Any) -> Callable[[Callable[[Harness], Awaitable[None]]], Callable[..., None]]:
    def decorate(test: Callable[[Harness], Awaitable[None]]) -> Callable[..., None]:
        async def run(directory: Path) -> None:
            async with running(directory, **options) as harness:
                await test(harness)

        @functools.wraps(test)
        def wrapper(tmp_path_factory: pytest.TempPathFactory) -> None:
            asyncio.run(run(tmp_path_factory.mktemp("h")))  # a socket's path must be short

        del wrapper.__wrapped__
        return wrapper

    return decorate
