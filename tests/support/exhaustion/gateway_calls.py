"""Derives a call from each endpoint of the Docker API and each call of the web UI, and points it at the fixtures."""

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

import aiohttp

from orch import UserRole
from orch_gateway.docker import app, unsupported
from orch_gateway.docker.routing import ApiRoute
from orch_gateway.web import routes as web_ui
from orch_model.templates.placeholders import container_id
from orch_proto import ca_pb2, defaults
from orch_proto.ca_pb2_grpc import CAStub
from support.cluster.playground_driver import on_node
from support.exhaustion import fixtures as hostile
from support.exhaustion.calls import SERVED_S, UPLOAD_BYTES, Call, Outcome, Request
from support.exhaustion.fixtures import NAME, NEW_NAME, STACK, Fixtures, User
from support.exhaustion.grpc_calls import GrpcCalls

#: The statuses and errors with which a request is turned away before it gets at a fixture.
_REFUSED_STATUSES: Final = (400, 401, 403, 404, 405, 413, 501)
_REFUSED_KINDS: Final = ("InvalidArgument", "NotFound", "PermissionDenied", "Unauthenticated")
#: Stands for the ID of a new exec instance, because each can be started only once.
_NEW_EXEC: Final = "NEW-EXEC"
_WEB_UI: Final = f"http://127.0.0.1:{defaults.WEB_UI_PORT}"


class DockerCalls:
    """Makes the calls of the Docker API, over TLS."""

    def __init__(self, fixtures: Fixtures) -> None:
        self._fixtures = fixtures

    def all(self) -> Iterator[Call]:
        """Yields a call for every endpoint, and then one that stalls the bodies of all endpoints at once."""
        fixtures = self._fixtures
        body, upload = json.dumps(self._body()).encode(), hostile.endless_archive() + bytes(UPLOAD_BYTES)
        stalled = []
        for route in app.ROUTES:
            bodies = [(body, len(body)), (upload, 1 << 40)] if route.method in ("POST", "PUT") else [(b"", 0)]
            lines = list(self._request_lines(route))
            requests = [
                Request(user, partial(self._send, user, line, *each))
                for user in (fixtures.reader, fixtures.member)
                for line in lines
                for each in bodies
            ]
            is_permitted = route.role is not UserRole.ADMIN and route not in unsupported.ROUTES
            call = Call(f"{route.method} {route.path}", requests, is_permitted)
            if route.method == "POST" and not call.is_destructive:
                size = defaults.GATEWAY_BODY_BYTES
                stalled.append(partial(self._send, fixtures.member, lines[0], b" " * (size - 1), size))
            yield call
        yield Call("bodies that never arrive", [Request(fixtures.member, send) for send in stalled])

    def _request_lines(self, route: ApiRoute) -> Iterator[str]:
        """Yields the method and the URL of an endpoint, with the query parameters of all endpoints."""
        task, remote_images = self._fixtures.task, self._fixtures.remote_images
        references = {
            "containers": [container_id(task)],
            "tasks": [task.id],
            "nodes": [task.node_id],
            "exec": [_NEW_EXEC],
            "distribution": remote_images,
        }
        query = {
            **dict.fromkeys(("stdout", "stderr", "follow", "stream", "logs", "size", "all", "h", "w"), 1),
            "container": container_id(task),
            "path": hostile.DIRECTORY,
            "signal": "CONT",
            "pause": 0,
            "repo": NEW_NAME,
            "name": NEW_NAME,
            "names": NAME,
            "version": 1,
        }
        sources = [{"fromSrc": "-"}, *({"fromImage": each} for each in remote_images)]
        for reference in references.get(route.path.split("/")[1], [NAME]):
            path = re.sub("{.*}", reference, route.path)
            for source in sources if route.path == "/images/create" else [{}]:
                yield f"{route.method} {path}?{urlencode(query | source)}"

    def _body(self) -> dict[str, Any]:
        """Returns a document with the keys of all endpoints."""
        return {
            "Name": NEW_NAME,
            "Image": NAME,
            "Cmd": ["/bin/cat", "/dev/zero"],
            "AttachStdout": True,
            "Data": "AAAA" * 10_000,
            "Container": NAME,
            "TaskTemplate": {"ContainerSpec": {"Image": NAME}, "Resources": {"Limits": {"MemoryBytes": 64 << 20}}},
            "Mode": {"Replicated": {"Replicas": 0}},
            "HostConfig": {"Memory": 64 << 20},
            "serveraddress": self._fixtures.remote_images[0].partition("/")[0],
            "username": "user",
            "password": "password",
        }

    @asynccontextmanager
    async def _sending(self, user: User, line: str, body: bytes, length: int) -> AsyncIterator[asyncio.StreamReader]:
        address = str(self._fixtures.playground.node.address)
        reader, writer = await asyncio.open_connection(address, defaults.DOCKER_TLS_PORT, ssl=user.tls)
        try:
            headers = f"Host: orch\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {length}"
            writer.write(f"{line} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + body)
            yield reader
        finally:
            writer.transport.abort()

    async def fetch(self, user: User, line: str, document: Any = None) -> Any:
        """Makes an ordinary request, and returns its JSON answer. Raises `OSError` if it fails."""
        body = json.dumps(document).encode() if document else b""
        async with asyncio.timeout(SERVED_S), self._sending(user, line, body, len(body)) as reader:
            head, _, answer = (await reader.read()).partition(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 20") or not answer:
            raise ConnectionError(f"{line}: {head!r} {answer!r}")
        return json.loads(answer)

    async def _send(self, user: User, line: str, body: bytes, length: int, outcome: Outcome | None) -> None:
        """Sends a request whose body claims to have `length` bytes. See `Request.send`."""
        try:
            if _NEW_EXEC in line:
                creation = f"POST /containers/{container_id(self._fixtures.task)}/exec"
                line = line.replace(_NEW_EXEC, (await self.fetch(user, creation, self._body()))["Id"])
            async with self._sending(user, line, body, length) as reader:
                if outcome is None:
                    await asyncio.Event().wait()
                    return
                await _read_response(reader, outcome, is_head=line.startswith("HEAD"))
        except (OSError, EOFError) as error:
            if outcome is not None and not outcome.received_bytes:
                outcome.refusal = outcome.refusal or repr(error)


async def _read_response(reader: asyncio.StreamReader, outcome: Outcome, *, is_head: bool) -> None:
    """Reads one response. It cannot wait for the connection to close, because the server first awaits the upload."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    status = int(head.split()[1])
    length = re.search(r"Content-Length: (\d+)", head)
    body = b""
    if is_head or status in (204, 304):
        pass
    elif length:
        body = await reader.readexactly(int(length[1]))
        outcome.received_bytes = len(body)
    else:
        while data := await reader.read(1 << 20):
            outcome.received_bytes += len(data)
    if status in _REFUSED_STATUSES:
        outcome.refusal = f"{status} {body.decode()}"


class WebUiCalls:
    """Makes the calls of the web UI, each in a tab of its own. Use `signed_in`."""

    def __init__(self, fixtures: Fixtures) -> None:
        self._fixtures = fixtures
        self._tokens: dict[str, str] = {}

    @asynccontextmanager
    async def signed_in(self, grpc_calls: GrpcCalls) -> AsyncIterator[None]:
        """Signs the reader and the team member in. The web UI listens on the node's loopback."""
        node = self._fixtures.playground.node
        connector = aiohttp.TCPConnector(limit=0, socket_factory=lambda _: on_node(node, socket.socket))
        async with aiohttp.ClientSession(_WEB_UI, connector=connector, headers={"Origin": _WEB_UI}) as self._http:
            for user in (self._fixtures.reader, self._fixtures.member):
                issued = await CAStub(grpc_calls.channel(user)).IssueSignInCode(ca_pb2.IssueSignInCodeRequest())
                async with self._http.post("/sign-in", json={"code": issued.code}) as response:
                    self._tokens[user.name] = (await response.json())["token"]
            yield

    def all(self) -> Iterator[Call]:
        """Yields every call, with the arguments of all calls."""
        fixtures = self._fixtures
        common = {"stack": STACK, "targets": [NAME], "task": fixtures.task.id, "follow": True, "tail": 1000}
        common |= {"action": "scale", "replicas": 1, "release": 1, "rows": 24, "columns": 80, "hours": 1}
        objects = [
            {"kind": "service", "name": NAME, "id": fixtures.task.service_id},
            {"kind": "stack", "name": STACK, "id": fixtures.task.stack_id},
        ]
        for name in web_ui.ROUTES:
            requests = [
                Request(user, partial(self._send, user, {"id": 1, "call": name, "arguments": common | each}))
                for user in (fixtures.reader, fixtures.member)
                for each in objects
            ]
            yield Call(f"web UI {name}", requests)

    async def _send(self, user: User, request: dict[str, Any], outcome: Outcome | None) -> None:
        """See `Request.send`."""
        with suppress(aiohttp.ClientError, OSError):
            timeout = aiohttp.ClientWSTimeout(ws_close=0.01)
            async with self._http.ws_connect("/socket", max_msg_size=0, timeout=timeout) as tab:
                await tab.send_json({"token": self._tokens[user.name]})
                await tab.receive()
                await tab.send_json(request)
                if outcome is None:
                    await asyncio.Event().wait()
                    return
                async for message in tab:
                    if message.type is aiohttp.WSMsgType.ERROR:  # The gateway has dropped the connection.
                        break
                    outcome.received_bytes += len(message.data)
                    answer = json.loads(message.data)
                    if "data" not in answer:
                        is_refused = answer.get("error", {}).get("kind") in _REFUSED_KINDS
                        outcome.refusal = message.data if is_refused else ""
                        return
        if outcome is not None and not outcome.received_bytes:
            outcome.refusal = "the connection was closed"
