"""A task with a Docker socket can neither leave its team nor starve other clients."""

import base64
import json
import os
import resource
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from orch_gateway.docker.app import ROUTES
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import ApiClient, DockerCli
from support.process_state import in_child

pytestmark = pytest.mark.long
on_both_nodes = pytest.mark.parametrize("node", [1, 2], ids=["manager", "worker"])

WITH_SOCKET = """
x-base: &base
  image: test:1
  command: sh -c 'echo hello; exec sleep 9999'
  stop_grace_period: 0s
  volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
  deploy: {mode: global}
services:
"""
WATCH = WITH_SOCKET + "  reader: *base"
SHOP = WITH_SOCKET + "  limited: {<<: *base, x-orch: {docker_api: deploy}}"
BLOG = """
services:
  web:
    image: test:1
    command: sh -c 'echo private-log; exec sleep 9999'
    environment: {A: private-variable}
    stop_grace_period: 0s
    volumes: ["data:/data"]
    secrets: [blog_key]
    deploy: {mode: global}
networks: {default: {attachable: true, labels: {a: private-label}}}
volumes: {data: {labels: {a: private-label}}}
secrets: {blog_key: {external: true}}
"""
SECRET = b"secret-value"
ON_MANAGER = "placement: {constraints: [node.role == manager]}"
SILENT_SERVER = "import socket; s = socket.create_server(('127.0.0.1', 5999)); print(flush=True); input()"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and a worker without default routes. Both run the stacks watch and blog, and the team shop's."""
    playground = Playground(f"evil-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("evil"), workers=1)
    with running_playground(playground):
        for node in (1, 2):
            playground.run_on(node, "ip", "route", "flush", "exact", "0.0.0.0/0")
        build_test_image(playground, Path(busybox))
        playground.orch("team", "create", "shop", "--allow=docker-api:deploy")
        playground.orch("secret", "create", "blog_key", "-", stdin=SECRET.decode())
        playground.deploy("shop", SHOP)
        playground.deploy("watch", WATCH)
        playground.deploy("blog", BLOG)
        yield playground


@pytest.fixture
def held() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def container(pair: Playground, service: str, node: int = 1) -> Any:
    admin = ApiClient(pair.node_layout(node).docker_socket)
    return admin.get(f"/containers/{admin.get('/containers/json', filters={'name': [service]})[0]['Id']}/json")


def socket_of(pair: Playground, service: str, node: int = 1) -> ApiClient:
    return ApiClient(Path(f"/proc/{container(pair, service, node)['State']['Pid']}/root/dev/orch/docker.sock"))


def send(held: ExitStack, api: ApiClient, request: str, headers: str = "") -> socket.socket:
    client = held.enter_context(api.connect())
    client.sendall(f"{request} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode())
    return client


def read_until(client: socket.socket, *endings: bytes) -> bytes:
    data = b""
    while not any(ending in data for ending in endings) and (more := client.recv(65536)):
        data += more
    return data


@on_both_nodes
def test_no_route_reveals_too_much(pair: Playground, node: int) -> None:
    """Readers see no secrets or tokens, and a team sees no other stacks even if their responses are cached."""
    task = container(pair, "blog_web", node)["Id"]
    names = {"services": "blog_web", "networks": "blog_default", "volumes": "blog_data", "secrets": "blog_key"}
    names |= {"nodes": "node-1", "images": "test:1"}
    tokens = ApiClient(pair.node.docker_socket).get("/swarm")["JoinTokens"].values()
    secrets = [SECRET, base64.b64encode(SECRET), b"PRIVATE KEY", *map(str.encode, tokens)]
    reader, limited = socket_of(pair, "watch_reader", node), socket_of(pair, "shop_limited", node)
    seen = {reader: b"", limited: b""}
    for route in ROUTES:
        if route.method != "GET" or route.path == "/events":
            continue
        path = route.path.replace(":.+", "").replace("{id}", names.get(route.path.split("/")[1], task))
        request = f"GET {path}?stdout=1&stream=0&one-shot=1&path=/run/secrets HTTP/1.1\r\nHost: x\r\n"
        for api in seen:
            with ExitStack() as held:
                client = send(held, api, "GET /services")  # Only connections that have polled use the cache.
                client.sendall(f"{request}Connection: close\r\n\r\n".encode())
                seen[api] += read_until(client)
    assert b"private-variable" in seen[reader]
    assert b"private-" not in seen[limited]
    assert not [secret for secret in secrets if secret in seen[reader] + seen[limited]]


def test_standalone_container_stays_in_its_team(pair: Playground) -> None:
    """Neither host options, labels, volumes, networks nor credentials lead out of a team."""
    api, foreign = socket_of(pair, "shop_limited"), {"com.docker.stack.namespace": "blog"}
    host_root = {"type": "none", "o": "bind", "device": str(pair.folder)}
    volume = {"Type": "volume", "Target": "/x", "VolumeOptions": {"DriverConfig": {"Options": host_root}}}
    options: list[Any] = [
        *({"Binds": [f"{source}:/x"]} for source in (pair.folder, "blog_data", "shop_/../blog_data")),
        *({mode: "host"} for mode in ("PidMode", "IpcMode", "UTSMode", "NetworkMode", "CgroupnsMode")),
        {"NetworkMode": "blog_default"},
        {"PidMode": "container:blog_web"},
        {"Privileged": True},
        {"CapAdd": ["ALL"]},
        {"SecurityOpt": ["seccomp=unconfined"]},
        {"DeviceCgroupRules": ["a *:* rwm"]},
        {"VolumesFrom": ["blog_web"]},
        {"Mounts": [volume]},
    ]
    attempts: list[tuple[str, Any]] = [
        *(("/containers/create", {"Image": "test:1", "HostConfig": each}) for each in options),
        ("/containers/create", {"Image": "test:1", "Labels": foreign}),
        *(
            (
                "/containers/create",
                {"Image": "test:1", "Labels": wider, "HostConfig": {"Binds": ["/run/docker.sock:/x"]}},
            )
            for wider in ({"orch.docker_api": "admin"}, {"orch.docker_api_team": "blog"})
        ),
        ("/containers/create?name=blog_x", {"Image": "test:1"}),
        ("/networks/blog_default/connect", {"Container": "shop_limited"}),
        ("/networks/shop_default/connect", {"Container": "blog_web"}),
        ("/volumes/create", {"Name": "blog_data"}),
        ("/volumes/create", {"Name": "shop_/../blog_data"}),
        ("/volumes/create", {"Name": "shop_x", "DriverOpts": host_root}),
        ("/images/test:1/tag?repo=blog_web", {}),
        ("/services/create", {"Name": "shop_x", "Labels": foreign, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}}),
    ]
    login = {"X-Registry-Auth": base64.b64encode(json.dumps({"username": "a", "password": "b"}).encode()).decode()}
    assert not [each for each in attempts if api.request("POST", *each, login).status < 400]
    pair.orch("volume", "create", "blog_unused")
    pruned = api.request("POST", '/volumes/prune?filters={"all":["true"]}')
    assert "blog_unused" in pair.orch("volume", "ls", "-q").stdout, pruned
    pair.orch("volume", "rm", "blog_unused")
    assert "blog" not in pair.orch("registry", "ls").stdout
    assert api.request("POST", "/containers/create", {"Image": "test:1"}).status == 201


@pytest.mark.parametrize("upgrade", ["", "Connection: Upgrade\r\nUpgrade: tcp\r\n"], ids=["pipelined", "upgraded"])
def test_unread_input_is_bounded(pair: Playground, held: ExitStack, upgrade: str) -> None:
    """The gateway does not buffer whatever a client sends during an endless response."""
    client = send(held, socket_of(pair, "watch_reader"), "GET /events", upgrade)
    client.recv(4096)
    client.settimeout(5)
    with pytest.raises((TimeoutError, ConnectionError)):
        client.sendall(b"GET /_ping HTTP/1.1\r\nHost: x\r\nA: %s\r\n\r\n" % (b"a" * 8000) * 2000)


@on_both_nodes
def test_commands_leave_room(pair: Playground, held: ExitStack, node: int) -> None:
    """One client cannot take all container calls of a node."""
    api, own = socket_of(pair, "shop_limited", node), container(pair, "shop_limited", node)["Id"]
    for _ in range(130):
        body = {"Cmd": ["sh", "-c", "echo hello; cat"], "AttachStdin": True, "AttachStdout": True}
        key = api.request("POST", f"/containers/{own}/exec", body).json()["Id"]
        if b"close some" in read_until(send(held, api, f"POST /exec/{key}/start"), b"hello"):
            break
    DockerCli(pair, node=node)("exec", own, "true")


def test_silent_registry_blocks_only_its_client(pair: Playground, held: ExitStack) -> None:
    """Calls that wait for a registry do not occupy the threads that the node needs."""
    api, network = socket_of(pair, "shop_limited"), f"--net=/proc/{pair.process('orchd').pid}/ns/net"
    command = ["nsenter", network, sys.executable, "-c", SILENT_SERVER]
    server = held.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert server.stdout is not None
    server.stdout.readline()
    for _ in range(40):
        send(held, api, "GET /distribution/127.0.0.1:5999/a/json")
    for _ in range(20):
        client = send(held, ApiClient(pair.node.docker_socket), "GET /volumes")
        assert b" 200 " in client.recv(20)


def test_stalled_uploads_are_limited(pair: Playground, held: ExitStack) -> None:
    """Each upload has a process on the node, so a client may have only a few."""
    api = socket_of(pair, "shop_limited")
    uploads = [send(held, api, "POST /images/load", "Content-Length: 9\r\n") for _ in range(30)]
    assert any(b"close some" in read_until(each, b"}") for each in select.select(uploads, [], [], 30)[0])


def test_log_streams_leave_room(pair: Playground, held: ExitStack) -> None:
    """A reader cannot take all streams between the leader and the nodes."""
    api, own = socket_of(pair, "watch_reader"), container(pair, "shop_limited")["Id"]
    for _ in range(10):
        for client in [send(held, api, f"GET /tasks/{own}/logs?stdout=1&follow=1") for _ in range(51)]:
            read_until(client, b"hello", b"incomplete")
    pair.orch("exec", "blog_web", "true")
    assert b"hello" in socket_of(pair, "shop_limited").request("GET", f"/tasks/{own}/logs?stdout=1").body


def test_expensive_filters_are_refused(pair: Playground) -> None:
    """A pattern cannot keep the gateway's only thread busy."""
    api, group = socket_of(pair, "watch_reader"), f"({'|' * 120})"
    names = api.request("GET", "/containers/json", filters={"name": [f".+{group}{group}!"]})
    images = api.request("GET", "/images/json?filter=" + "[" * 7000)
    assert (names.status, images.status) == (400, 400)
    assert len(api.get("/containers/json", filters={"name": ["(watch_reader|shop_limited).+", "blog"]})) == 3


def test_replicas_share_their_connections(pair: Playground) -> None:
    """Scaling a service does not multiply its connections."""
    pair.deploy("many", WATCH.replace("mode: global", f"replicas: 4, {ON_MANAGER}"))
    flood([socket_of(pair, f"many_reader.{slot}") for slot in range(1, 5)], bystander=socket_of(pair, "watch_reader"))


@in_child
def flood(replicas: list[ApiClient], bystander: ApiClient) -> None:
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    with ExitStack() as held:
        for api in replicas:
            for _ in range(512):
                with suppress(ConnectionError):
                    send(held, api, "GET /version").recv(1)
        assert bystander.request("GET", "/version").status == 200
