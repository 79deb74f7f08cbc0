"""Malformed requests, huge bodies, slow clients and floods of connections do no harm."""

import contextlib
import json
import os
import random
import re
import resource
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest

import orch_docker
import orch_gateway
from orch_gateway.docker.app import ROUTES
from orch_gateway.docker.routing import ApiRoute
from orch_model.templates.placeholders import container_id
from orch_proto import defaults
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import ApiClient
from support.process_state import in_child

TEXTS = [
    "",
    "0",
    "1",
    "-1",
    "9" * 12,
    "9" * 18,
    "9" * 5000,
    "1e999",
    "nan",
    "²",
    "\0",
    "\n",
    "(",
    "../..",
    "{{",
    "a=b",
    "é" * 300,
]
VALUES = [*TEXTS, "\ud800", None, True, -1, 2**31, 2**63, 10**400, 0.5, float("inf"), [], {}, [None], [{}], {"a": None}]
RAW_BODIES = [b"", b"{", b"\xff", b"[" * 100_000]
PACKAGES = (*orch_gateway.__path__, *orch_docker.__path__)
SOURCE = "".join(path.read_text() for package in PACKAGES for path in sorted(Path(package).rglob("*.py")))
PARAMETERS = sorted({"since", "until", *re.findall(r'request\.(?:text|flag|integer)\("([\w-]+)"', SOURCE)})
FIELDS = sorted(set(re.findall(r'\("([A-Z]\w+)"', SOURCE)))
FILTERS = ["name", "id", "label", "until", "since", "before", "status", "reference", "dangling", "service", "exited"]
#: Valid bodies for the routes that would refuse an existing object's spec before reading it.
BODIES: dict[str, Any] = {
    "/containers/create": {
        "Image": "test:1",
        "HostConfig": {
            "Binds": ["a:/a"],
            "PortBindings": {"80/tcp": [{"HostPort": "0"}]},
            "Tmpfs": {"/t": ""},
            "Memory": 0,
        },
        "NetworkingConfig": {"EndpointsConfig": {"default": {"Aliases": ["a"]}}},
    },
    "/containers/{id}/exec": {"Cmd": ["true"], "Env": ["A=b"], "User": "", "ConsoleSize": [1, 1]},
    "/networks/{id}/connect": {"Container": "lone", "EndpointConfig": {"IPAMConfig": {"IPv4Address": ""}}},
    "/networks/{id}/disconnect": {"Container": "lone"},
    "/secrets/create": {"Name": "new", "Data": "eA==", "Labels": {"a": "b"}},
}
STACK = """
services:
  web:
    image: test:1
    command: [httpd, -f]
    stop_grace_period: 0s
    ports: ["8080:80"]
    volumes: ["data:/data"]
    configs: [text]
volumes: {data: {}}
configs: {text: {content: text}}
"""


@pytest.fixture
def victim(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    """A disposable node without a default route, so that random requests cannot reach a registry."""
    playground = Playground(f"fuzz-{os.getpid()}", unique_subnet(6), tmp_path)
    with running_playground(playground):
        playground.run_on(1, "ip", "route", "flush", "exact", "0.0.0.0/0")
        build_test_image(playground, Path(busybox))
        playground.deploy("fuzz", STACK)
        playground.orch("run", "-d", "--init", "--name=lone", "test:1", "sleep", "600")
        yield playground


def mutated(value: Any, rng: random.Random) -> Any:
    """Returns a copy of a JSON value with one part replaced or added."""
    if isinstance(value, dict) and rng.random() < 0.9:
        key = rng.choice(list(value) if value and rng.random() < 0.8 else FIELDS)
        return value | {key: mutated(value.get(key), rng)}
    if isinstance(value, list) and value and rng.random() < 0.8:
        return [mutated(value[0], rng)]
    return rng.choice(VALUES)


def random_requests(api: ApiClient, route: ApiRoute, known: dict[str, str], count: int) -> Iterator[bytes]:
    """Yields requests for a route, most of which are mutations of an existing object."""
    rng, collection = random.Random(route.method + route.path), route.path.split("/")[1]
    name = known.get(collection, "")
    found = (
        api.request("GET", f"/{collection}/{name}{'/json' if collection == 'containers' else ''}".rstrip("/"))
        if collection in known
        else None
    )
    example = found.json() if found and found.status == 200 else {}
    names = [name, "lone"] if collection == "containers" else [name]
    for _ in range(count):
        reference = rng.choice(names) if name and rng.random() < 0.7 else rng.choice(TEXTS)
        query = {"version": example.get("Version", {}).get("Index", 1), "stdout": 1}
        query |= {key: rng.choice(TEXTS) for key in rng.sample(PARAMETERS, rng.randrange(len(PARAMETERS) // 5))}
        if rng.random() < 0.5:
            query["filters"] = json.dumps({rng.choice(FILTERS): [rng.choice(VALUES)]})
        document = mutated(BODIES.get(route.path) or example.get("Spec") or example.get("Config") or example, rng)
        body = json.dumps(document).encode() if rng.random() < 0.9 else rng.choice(RAW_BODIES)
        target = re.sub(r"\{.*?\}", quote(reference, safe=""), route.path) + "?" + urlencode(query)
        yield f"{route.method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def first_bytes(api: ApiClient, request: bytes, limit_s: float = 30) -> bytes:
    """Sends a request and hangs up when the response begins. Returns nothing if there is none."""
    with api.connect() as client, contextlib.suppress(OSError):
        client.settimeout(limit_s)
        with contextlib.suppress(ConnectionError):
            client.sendall(request)
        return client.recv(4096)
    return b""


@pytest.mark.guarantee("nothing stalls the leader")
@pytest.mark.parametrize(
    "count",
    [pytest.param(2, marks=pytest.mark.slow), pytest.param(100, marks=[pytest.mark.long, pytest.mark.timeout(600)])],
)
def test_no_request_causes_an_unexpected_exception(victim: Playground, count: int) -> None:
    """Every route handles mutated paths, parameters and bodies without a traceback in any process."""
    api, task = ApiClient(victim.node.docker_socket), victim.running()[0]
    known = {
        "services": "fuzz_web",
        "networks": "fuzz_default",
        "volumes": "fuzz_data",
        "images": "test:1",
        "swarm": "",
    }
    known |= {
        "tasks": task.id,
        "containers": container_id(task),
        "nodes": task.node_id,
        "configs": api.get("/configs")[0]["ID"],
    }
    known["exec"] = api.request("POST", "/containers/lone/exec", {"Cmd": ["true"]}).json()["Id"]
    known["secrets"] = api.request("POST", "/secrets/create", {"Name": "key", "Data": "eA=="}).json()["ID"]
    gateway = victim.process("gateway")

    def destructiveness(route: ApiRoute) -> tuple[bool, ...]:
        removes = route.method == "DELETE" or route.path.endswith(("prune", "kill", "stop"))
        return route.path.endswith("leave"), removes, route.method != "GET"

    with ThreadPoolExecutor(10) as pool:
        for route in sorted(ROUTES, key=destructiveness):
            list(pool.map(lambda request: first_bytes(api, request, 1), random_requests(api, route, known, count)))
    assert api.request("GET", "/_ping").status == 200
    assert gateway.is_alive()
    log = victim.node.log_file.read_text(errors="replace")
    assert "Traceback" not in log, log[log.find("Traceback") :][:5000]


@pytest.mark.guarantee("everything has a limit")
@pytest.mark.slow
def test_malformed_and_huge_requests(api: ApiClient) -> None:
    """Broken HTTP and oversized bodies are refused, whether or not they announce their size."""
    post, size = b"POST /configs/create HTTP/1.1\r\nHost: x\r\n", defaults.GATEWAY_BODY_BYTES + 1
    for request, status in (
        (b"\x00\xff\r\n\r\n", b"400"),
        (b"GET /" + b"a" * 100_000 + b" HTTP/1.1\r\n\r\n", b"400"),
        (post + b"A: b\r\n" * 10_000 + b"\r\n", b"400"),
        (post + b"Content-Length: -1\r\n\r\n", b"400"),
        (post + b"Content-Length: 999999999999\r\n\r\n", b"413"),
        (post + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n" % size + b" " * size, b"413"),
    ):
        assert first_bytes(api, request)[9:12] == status, request[:80]


@pytest.mark.guarantee("everything has a limit")
@pytest.mark.slow
def test_flood_of_connections(playground: Playground, api: ApiClient) -> None:
    """Connections beyond a client's limit get 429, and the client can continue when it closes the others."""
    api.get("/version")  # starts the gateway
    gateway = playground.process("gateway")
    flood(api)
    wait_for(lambda: b" 200 " in first_bytes(api, b"GET /_ping HTTP/1.0\r\n\r\n"), "a free connection")
    assert gateway.is_alive()


@in_child
def flood(api: ApiClient) -> None:
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(api.connect()) for _ in range(3000)]
        # On a busy machine, the first connections may time out and make room for the last ones.
        assert any(client.recv(4096).startswith(b"HTTP/1.1 429") for client in reversed(clients))


@pytest.mark.guarantee("everything has a limit")
@pytest.mark.slow
def test_the_gateway_dies_at_its_memory_limit(playground: Playground, api: ApiClient) -> None:
    """Unfinished uploads fill it. orchd logs the reason, and the next connection is served."""
    api.get("/version")
    gateway, size = playground.process("gateway"), defaults.GATEWAY_BODY_BYTES
    request = b"POST /configs/create HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size + bytes(size - 1)
    with contextlib.ExitStack() as stack:

        def upload_until_killed() -> bool:
            with contextlib.suppress(ConnectionError):
                for _ in range(20):
                    stack.enter_context(api.connect()).sendall(request)
            return not gateway.is_alive()

        wait_for(upload_until_killed, "the gateway's death", 60)
    assert api.request("GET", "/_ping").status == 200
    assert "reached its memory limit" in playground.node.log_file.read_text(errors="replace")


@pytest.mark.guarantee("everything has a limit")
@pytest.mark.slow
def test_unread_responses_do_not_kill_the_gateway(playground: Playground, api: ApiClient) -> None:
    """A client that does not read gets errors in place of large responses, until it closes those connections."""
    names = [f"unread-{number}" for number in range(4)]
    for name in names:
        created = api.request("POST", "/configs/create", {"Name": name, "Data": "eHh4" * 125_000})
        assert created.status == 201
    gateway, request = playground.process("gateway"), b"GET /configs HTTP/1.1\r\nHost: x\r\n\r\n"
    try:
        with contextlib.ExitStack() as stack:
            statuses = []
            for _ in range(300):
                client = stack.enter_context(api.connect())
                client.sendall(request)
                statuses.append(client.recv(12)[9:])
            assert (statuses[0], statuses[-1]) == (b"200", b"429")
            assert api.request("GET", "/_ping").status == 200
        wait_for(lambda: b" 200 " in first_bytes(api, request), "a large response")
        assert gateway.is_alive()
    finally:
        playground.orch("config", "rm", *names)


@pytest.mark.long
def test_slow_clients_time_out(playground: Playground, api: ApiClient) -> None:
    """A handshake, headers and a body must each arrive in time."""
    tls_address = (str(playground.node.address), defaults.DOCKER_TLS_PORT)
    with api.connect() as headers, api.connect() as body, socket.create_connection(tls_address, 30) as handshake:
        headers.sendall(b"GET /_ping HTTP/1.1\r\nHost")
        body.sendall(b"POST /configs/create HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n{")
        assert api.request("GET", "/_ping").status == 200
        assert body.recv(4096).startswith(b"HTTP/1.1 408")
        assert headers.recv(1) == handshake.recv(1) == b""
