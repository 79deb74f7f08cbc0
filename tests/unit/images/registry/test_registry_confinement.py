"""A registry, or a name given as one, cannot make the node pass on answers that only the node can get."""

import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, TCPServer
from typing import Any

import pytest

from orch_images import reference
from orch_images.errors import InvalidReference
from orch_images.registry import addresses
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Credentials, Login
from orch_images.registry.errors import RegistryError
from orch_images.registry.pull import check_login
from orch_images.registry.settings import RegistrySettings, Settings, read_settings
from support.images.archives import digest
from support.images.registries import image

SECRET = b'{"token": "CANARY", "errors": [{"message": "CANARY"}]}'
REFUSED = "which only the node can reach.*allow_local"
Serve = Callable[[str], bytes]


def answer(status: int, body: bytes = b"", header: str = "Server: test") -> bytes:
    return f"HTTP/1.0 {status} CANARY\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def registry_that(response: bytes) -> Serve:
    """Returns a server that identifies itself as a registry and answers everything else with `response`."""
    hello = answer(401, header="Docker-Distribution-API-Version: registry/2.0")
    return lambda path: hello if path == "/v2/" else response


@contextmanager
def server(serve: Serve, address: str = "127.0.0.1", port: int = 0) -> Iterator[tuple[int, list[str]]]:
    """Runs a server, and yields its port and the plain-text requests that it receives."""
    seen: list[str] = []

    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            request = self.connection.recv(65536).decode("latin-1")
            is_http = request[:1].isalpha()
            seen.extend([request] * is_http)
            with suppress(OSError):
                self.wfile.write(serve(request.split()[1]) if is_http else answer(400))

    with TCPServer((address, port), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.002,), daemon=True).start()
        try:
            yield listener.server_address[1], seen
        finally:
            listener.shutdown()


def client(host: str, login: Credentials | None = None, **settings: Any) -> closing[RegistryClient]:
    name = reference.parse(f"{host}/web:1")
    return closing(RegistryClient(name, Settings({host: RegistrySettings(**settings)}), lambda _registry: login))


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "localhost", "127.1", "2130706433", "[::ffff:127.0.0.1]", "0.0.0.0", "a@127.0.0.1"]
)
def test_token_service_on_the_node_is_refused(host: str) -> None:
    """No spelling of the loopback receives a token request."""
    with server(lambda _path: answer(200, SECRET)) as (private, seen):
        challenge = answer(401, header=f'WWW-Authenticate: Bearer realm="http://{host}:{private}/t"')
        with (
            server(registry_that(challenge)) as (port, _),
            client(f"127.0.0.1:{port}") as registry,
            pytest.raises(RegistryError, match=REFUSED),
        ):
            registry.manifest("1")
    assert seen == []


@pytest.mark.parametrize(
    ("status", "header", "call"),
    [
        (307, "Location: URL", lambda registry: registry.manifest("1")),
        (202, "Location: URL", lambda registry: registry.push_blob(digest(b""), b"", 0)),
        (401, 'WWW-Authenticate: Bearer realm="URL"', lambda registry: registry.manifest("1")),
    ],
    ids=["redirect", "upload", "refresh-token"],
)
def test_other_references_are_refused(status: int, header: str, call: Callable[[RegistryClient], object]) -> None:
    """Redirects, upload locations and OAuth requests obey the same rule."""
    with server(lambda _path: answer(200, SECRET)) as (private, seen):
        response = answer(status, header=header.replace("URL", f"http://127.0.0.1:{private}/t"))
        with (
            server(registry_that(response)) as (port, _),
            client(f"127.0.0.1:{port}", Credentials("", "", "refresh")) as registry,
            pytest.raises(RegistryError, match=REFUSED),
        ):
            call(registry)
    assert seen == []


@pytest.mark.parametrize(
    "response",
    [
        answer(200, SECRET),
        answer(404, SECRET),
        answer(302, header="Location: http://CANARY.invalid/"),
        answer(401, header='WWW-Authenticate: Bearer realm="CANARY"'),
        answer(200, b'{"mediaType": "CANARY"}'),
        answer(200, header="Content-Length: 77"),
        b"SSH-2.0-CANARY\r\n",
    ],
    ids=["body", "error", "redirect", "realm", "media-type", "header", "banner"],
)
def test_other_server_named_as_a_registry(response: bytes) -> None:
    """Whatever a server on the loopback answers, the user reads the same error, and nothing is written to it."""
    with server(lambda _path: response) as (port, seen), client(f"127.0.0.1:{port}") as registry:
        for call in (registry.check, lambda: registry.manifest("1"), lambda: registry.push_blob(digest(b""), b"", 0)):
            with pytest.raises(RegistryError, match=rf"^127.0.0.1:{port} is on the node itself and does not answer"):
                call()
    assert {request.split()[0] for request in seen} == {"GET"}


@pytest.mark.parametrize("name", ["127.0.0.1:PORT/admin/stop?", "127.0.0.1:1@127.0.0.1:PORT"])
def test_login_names_only_a_host(name: str) -> None:
    """The registry of a login cannot choose a path, or pass another host off as the loopback to avoid TLS."""
    with server(lambda _path: answer(200)) as (port, seen), pytest.raises(InvalidReference):
        check_login(Login(name.replace("PORT", str(port)), Credentials("a", "b")), Settings())
    assert seen == []


def test_static_registry_on_the_loopback() -> None:
    """A file server counts as a registry if it has the requested manifest."""
    raw = image([]).manifest
    with (
        server(lambda path: answer(200, raw) if path == "/v2/web/manifests/1" else answer(404)) as (port, _),
        client(f"localhost:{port}") as registry,
    ):
        assert registry.manifest("1").raw == raw


def test_name_that_moves_to_another_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """A registry's proof does not extend to the next address of its name."""
    found = iter(["127.0.0.2", "127.0.0.2"])  # for HTTPS, then for HTTP
    monkeypatch.setattr(addresses, "resolve", lambda _host: [next(found, "127.0.0.1")])
    with (
        server(lambda _path: answer(200, SECRET)) as (port, seen),
        server(registry_that(answer(307, header="Location: /secret")), "127.0.0.2", port),
        client(f"moving.test:{port}", insecure=True) as registry,
        pytest.raises(RegistryError, match="does not answer like a registry"),
    ):
        registry.manifest("1")
    assert not any("/secret" in request for request in seen)


@pytest.mark.parametrize("url", ["http://private.test/", "https://169.254.169.254/", "https://127.1/"])
def test_proxy_is_not_a_way_around(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy, which may run on the node, is not asked for a server that no certificate identifies."""
    with server(lambda _path: answer(200, SECRET)) as (proxy, seen):
        for name in ("HTTP_PROXY", "HTTPS_PROXY"):
            monkeypatch.setenv(name, f"127.0.0.1:{proxy}")
        monkeypatch.setenv("NO_PROXY", "none.test")
        with (
            server(registry_that(answer(307, header=f"Location: {url}"))) as (port, _),
            client(f"127.0.0.1:{port}") as registry,
            pytest.raises(RegistryError, match="allow_local"),
        ):
            registry.manifest("1")
    assert seen == []


def test_administrator_allows_local_references(tmp_path: Path) -> None:
    """The advice in the refusal works."""
    with (
        server(lambda _path: answer(200, b"manifest")) as (storage, _),
        server(registry_that(answer(307, header=f"Location: http://127.0.0.1:{storage}/"))) as (port, _),
    ):
        (tmp_path / "registries.yml").write_text(f"localhost:{port}: {{allow_local: true}}")
        name, settings = reference.parse(f"localhost:{port}/web"), read_settings(tmp_path / "registries.yml")
        with closing(RegistryClient(name, settings, lambda _registry: None)) as registry:
            assert registry.manifest("1").raw == b"manifest"


def test_node_only_addresses() -> None:
    """Link-local and metadata addresses count in every notation. Private networks do not, since tasks reach them."""
    own = ["::1", "::", "169.254.169.254", "::ffff:169.254.170.2", "fe80::1%lo", "fd00:ec2::254", "fd6f:7263:6801::2"]
    others = ["203.0.113.9", "10.251.252.253", "2001:db8::9"]
    assert [address for address in own + others if addresses.is_node_only(address)] == own


@pytest.mark.needs("root")
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_own_addresses_are_node_only() -> None:
    """Secondary addresses count too. Their neighbours do not, even on a host that may bind to any address."""
    script = """
        ip link set lo up; ip link add v0 up type veth peer name v1; ip link set v1 up
        ip address add 192.0.2.1/24 dev v0; ip address add 192.0.2.2/24 dev v0
        ip address add 2001:db8::1/64 dev v0 nodad
        echo 1 | tee /proc/sys/net/ipv?/ip_nonlocal_bind >/dev/null; exec "$@"
    """
    program = "import sys, orch_images.registry.addresses as a; print(*filter(a.is_node_only, sys.argv[1:]))"
    own = ["192.0.2.1", "192.0.2.2", "::ffff:192.0.2.2", "2001:db8::1"]
    command = ["unshare", "--net", "sh", "-ec", script, "-", sys.executable, "-c", program]
    assert subprocess.check_output([*command, *own, "192.0.2.3", "2001:db8::2"], text=True).split() == own
