"""Test registries on loopback: Debian's docker-registry, and a fake with injectable faults."""

import base64
import gzip
import ipaddress
import json
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self

import pytest
import urllib3
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from orch_images.registry.settings import RegistrySettings, Settings
from support.free_ports import free_ports
from support.images.archives import ARCHITECTURE, OCI_INDEX, OCI_MANIFEST, config_of, digest

DOCKER_REGISTRY = shutil.which("docker-registry")
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DEADLINE_S = 30.0
PORTS_TRIED = 3
USER = ("ann", "secret")
_USER_BCRYPT = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"
needs_registry = pytest.mark.needs("docker-registry")


@dataclass
class Content:
    """The manifest and blobs of an image."""

    manifest: bytes
    media_type: str
    blobs: dict[str, bytes]
    layers: list[bytes] = field(default_factory=list)


def image(
    layers: list[bytes],
    *,
    compress: Callable[[bytes], bytes] = lambda raw: gzip.compress(raw, mtime=0),
    kind: str = OCI_MANIFEST,
    config: bytes | None = None,
) -> Content:
    """Returns an image with the given layer tars."""
    docker = kind == DOCKER_MANIFEST
    layer_kind = "application/vnd." + ("docker.image.rootfs.diff.tar.gzip" if docker else "oci.image.layer.v1.tar+gzip")
    blobs: dict[str, bytes] = {}

    def blob(raw: bytes, media_type: str) -> dict[str, Any]:
        blobs[digest(raw)] = raw
        return {"mediaType": media_type, "digest": digest(raw), "size": len(raw)}

    described = [blob(compress(layer), layer_kind) for layer in layers]
    config_kind = "application/vnd." + ("docker.container.image.v1+json" if docker else "oci.image.config.v1+json")
    document = {
        "schemaVersion": 2,
        "mediaType": kind,
        "config": blob(config or config_of(layers), config_kind),
        "layers": described,
    }
    return Content(json.dumps(document).encode(), kind, blobs, layers)


def index(content: Content, *others: str, ours: bool = True) -> bytes:
    """Returns a multi-platform index that includes an image for this machine."""
    entries = [
        {
            "mediaType": content.media_type,
            "digest": digest(f"other {name}".encode()),
            "size": 7,
            "platform": {"os": "linux", "architecture": name},
        }
        for name in others
    ]
    if ours:
        entries.append(
            {
                "mediaType": content.media_type,
                "digest": digest(content.manifest),
                "size": len(content.manifest),
                "platform": {"os": "linux", "architecture": ARCHITECTURE},
            }
        )
    return json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).encode()


class RealRegistry:
    """A docker-registry process.

    Args:
        directory: the directory for its state.
        tls: the certificate and key, to enable TLS.
        requires_login: whether it requires the credentials of `USER`.
        address: the address on which it listens instead of the loopback address.
    """

    def __init__(
        self, directory: Path, tls: tuple[Path, Path] | None = None, *, requires_login: bool = False, address: str = ""
    ) -> None:
        self._address = address
        self._requires_login = requires_login
        self._directory = directory
        self._tls = tls
        self._port = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._pool = urllib3.PoolManager(
            cert_reqs="CERT_NONE",
            retries=False,
            timeout=DEADLINE_S,
            headers=urllib3.make_headers(basic_auth=":".join(USER)) if requires_login else {},
        )

    @property
    def host(self) -> str:
        return f"{self._address or 'localhost'}:{self._port}"

    @property
    def url(self) -> str:
        return f"{'https' if self._tls else 'http'}://{self.host}"

    def start(self) -> None:
        """Starts the registry and waits until it responds. The first start retries if the port is taken."""
        ports = [self._port] if self._port else [free_ports() for _ in range(PORTS_TRIED)]
        if not any(self._start_at(port) for port in ports):
            raise AssertionError(f"docker-registry ends at once: {(self._directory / 'registry.log').read_text()}")

    def _start_at(self, port: int) -> bool:
        assert DOCKER_REGISTRY is not None
        self._port = port
        http: dict[str, Any] = {"addr": f"{self._address or '127.0.0.1'}:{port}"}
        if self._tls:
            http["tls"] = {"certificate": str(self._tls[0]), "key": str(self._tls[1])}
        config = self._directory / "registry.yml"
        state = {"filesystem": {"rootdirectory": str(self._directory / "registry")}}
        document = {"version": 0.1, "log": {"level": "error"}, "storage": state, "http": http}
        if self._requires_login:
            users = self._directory / "users"
            users.write_text(f"{USER[0]}:{_USER_BCRYPT}\n")
            document["auth"] = {"htpasswd": {"realm": "test", "path": str(users)}}
        config.write_text(json.dumps(document))
        with (self._directory / "registry.log").open("wb") as log:
            self._process = subprocess.Popen([DOCKER_REGISTRY, "serve", str(config)], stdout=log, stderr=log)
        until_s = time.monotonic() + DEADLINE_S
        while self._process.poll() is None:
            try:
                self._pool.request("GET", f"{self.url}/v2/")
            except urllib3.exceptions.HTTPError:
                assert time.monotonic() < until_s, "the registry did not start"
                time.sleep(0.02)
            else:
                return self._process.poll() is None  # otherwise another process responded
        return False

    def stop(self) -> None:
        """Stops the registry and keeps its data."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._process = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._pool.clear()

    def push(self, repository: str, tag: str, content: Content) -> str:
        """Uploads an image and returns the digest of its manifest."""
        for name, raw in content.blobs.items():
            started = self._pool.request("POST", f"{self.url}/v2/{repository}/blobs/uploads/")
            assert started.status == 202, started.data
            location = started.headers["Location"]
            location = f"{location}{'&' if '?' in location else '?'}digest={name}"
            headers = {**self._pool.headers, "Content-Type": "application/octet-stream"}
            done = self._pool.request("PUT", location, body=raw, headers=headers)
            assert done.status == 201, done.data
        return self.push_manifest(repository, tag, content.manifest, content.media_type)

    def push_manifest(self, repository: str, tag: str, raw: bytes, media_type: str) -> str:
        """Uploads a manifest or an index."""
        url = f"{self.url}/v2/{repository}/manifests/{tag}"
        done = self._pool.request("PUT", url, body=raw, headers={**self._pool.headers, "Content-Type": media_type})
        assert done.status == 201, done.data
        return str(done.headers["Docker-Content-Digest"])


class _QuietServer(ThreadingHTTPServer):
    """A server that does not log the disconnects that tests cause on purpose."""

    def handle_error(self, _request: Any, _client_address: Any) -> None:
        pass


class FaultyRegistry:
    """A fake registry that follows the specification, except for the faults that a test enables."""

    def __init__(self) -> None:
        self.manifests: dict[str, tuple[bytes, str]] = {}
        self.blobs: dict[str, bytes] = {}
        #: Blob responses are truncated after this many bytes; 0 disables this.
        self.break_after = 0
        #: Whether it supports Range requests.
        self.with_ranges = True
        #: The required user name and password. With `anonymous`, clients without them also get a token.
        self.user: tuple[str, str] | None = None
        self.anonymous = False
        #: Its WWW-Authenticate headers; REALM stands for the URL of its token server.
        self.challenges = ['Bearer realm="REALM",service="test"']
        #: Where it redirects requests for a token.
        self.token_at = ""
        #: The address of another registry that blob requests are redirected to.
        self.blobs_at = ""
        #: The delay between chunks of a blob.
        self.pause_s = 0.0
        #: If non-zero, the status of every response, sent with `headers`. A non-zero `refusals` limits how often.
        self.status = 0
        self.refusals = 0
        self.headers: dict[str, str] = {}
        #: Responses with this status have an infinite body.
        self.endless = 0
        self.served_bytes = 0
        #: The path and headers of each request received.
        self.seen: list[tuple[str, dict[str, str]]] = []
        registry = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def log_message(self, *_: Any) -> None:
                pass

            def do_GET(self) -> None:
                with suppress(BrokenPipeError, ConnectionResetError):
                    registry.serve(self)

            do_HEAD = do_GET  # noqa: N815 -- defined by the base class

        self._server = _QuietServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.host = f"127.0.0.1:{self._server.server_address[1]}"
        #: Settings that let it refer to other servers on the loopback.
        self.trusted = Settings({self.host: RegistrySettings(allow_local=True)})
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def put(self, name: str, content: Content, raw: bytes | None = None, media_type: str = "") -> str:
        """Publishes an image under a tag. `raw` is an index that refers to it."""
        self.blobs.update(content.blobs)
        self.manifests[digest(content.manifest)] = (content.manifest, content.media_type)
        top = (raw, media_type) if raw is not None else (content.manifest, content.media_type)
        self.manifests[name] = self.manifests[digest(top[0])] = top
        return digest(top[0])

    def serve(self, handler: BaseHTTPRequestHandler) -> None:
        """Handles one request."""
        path = handler.path
        if path == "/v2/":
            self._send(handler, 200, b"{}", {"Docker-Distribution-API-Version": "registry/2.0"})
            return
        self.seen.append((path, dict(handler.headers.items())))
        if path.startswith("/token"):
            self._token(handler)
            return
        messages = handler.headers.get("Authorization", "")
        if self.user and messages != "Bearer good":
            handler.send_response(401)
            for challenge in self.challenges:
                handler.send_header("WWW-Authenticate", challenge.replace("REALM", f"http://{self.host}/token"))
            self._send_body(handler, 401, b"{}")
        elif self.status:
            self.refusals -= 1
            status, self.status = self.status, 0 if self.refusals == 0 else self.status
            self._send(handler, status, b'{"errors":[{"code":"X","message":"not today"}]}', self.headers)
        elif match := re.fullmatch(r"/v2/.+/manifests/([^/]+)", path):
            raw, kind = self.manifests.get(match[1], (b'{"errors":[{"message":"manifest unknown"}]}', ""))
            self._send(handler, 200 if kind else 404, raw, {"Content-Type": kind or "application/json"})
        elif match := re.fullmatch(r"/v2/.+/blobs/([^/]+)", path):
            if self.blobs_at:
                self._send(handler, 307, b"", {"Location": f"http://{self.blobs_at}{path}"})
            else:
                self._blob(handler, self.blobs[match[1]])
        else:
            self._send(handler, 404, b"", {})

    def _token(self, handler: BaseHTTPRequestHandler) -> None:
        if self.token_at:
            self._send(handler, 307, b"", {"Location": self.token_at})
            return
        expected = base64.b64encode(":".join(self.user or ("", "")).encode()).decode()
        messages = handler.headers.get("Authorization", "")
        good = messages == f"Basic {expected}" or (self.anonymous and not messages)
        self._send(handler, 200 if good else 401, b'{"token":"good"}' if good else b"{}", {})

    def _blob(self, handler: BaseHTTPRequestHandler, raw: bytes) -> None:
        begin = handler.headers.get("Range", "")
        status = 200
        if begin and self.with_ranges:
            raw, status = raw[int(begin.removeprefix("bytes=").rstrip("-")) :], 206
        handler.send_response(status)
        handler.send_header("Content-Length", str(len(raw)))
        handler.end_headers()
        part = raw[: self.break_after] if self.break_after else raw
        for start in range(0, len(part), 4096):
            # Counted first, because a test may read the count as soon as its client has the last byte.
            self.served_bytes += len(part[start : start + 4096])
            handler.wfile.write(part[start : start + 4096])
            if self.pause_s:
                handler.wfile.flush()
                time.sleep(self.pause_s)
        if len(part) < len(raw):
            handler.close_connection = True

    def _send(self, handler: BaseHTTPRequestHandler, status: int, raw: bytes, headers: dict[str, str]) -> None:
        handler.send_response(status)
        for name, value in headers.items():
            handler.send_header(name, value)
        self._send_body(handler, status, raw)

    def _send_body(self, handler: BaseHTTPRequestHandler, status: int, raw: bytes) -> None:
        if status != self.endless:
            handler.send_header("Content-Length", str(len(raw)))
        handler.end_headers()
        while status == self.endless:  # until the client disconnects
            handler.wfile.write(b" " * 65536)
        if handler.command != "HEAD":
            handler.wfile.write(raw)


def self_signed_certificate(directory: Path) -> tuple[Path, Path]:
    """Creates a self-signed certificate for localhost."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    names = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(hours=1))
        .add_extension(names, critical=False)
        .sign(key, hashes.SHA256())
    )
    paths = directory / "registry.pem", directory / "registry.key"
    paths[0].write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    paths[1].write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return paths
