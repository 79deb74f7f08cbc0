"""HTTP connections to registries: pooling, TLS, proxies and redirects.

This module also prevents server-side request forgery (SSRF), because users choose the registry, and the registry
chooses further URLs. An address that only this node can reach is used only for the registry's own origin, and only
after the server there has shown that it is a registry. The transport resolves names itself and connects to the address
that it has checked. See decision 45.
"""

import base64
import os
import socket
import ssl
import threading
from collections.abc import Mapping
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Any, BinaryIO
from urllib.parse import urljoin, urlsplit

import urllib3
from urllib3 import exceptions
from urllib3.util import parse_url

from orch_images import manifests
from orch_images.errors import ImageError
from orch_images.limits import DEFAULT_ARCHIVE_LIMITS
from orch_images.reference import DEFAULT_TAG, Reference
from orch_images.registry import addresses, connection_errors
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import RegistryError
from orch_images.registry.pace import TooSlow, release_response
from orch_images.registry.proxies import HttpProxy, proxy_for
from orch_images.registry.responses import read_body
from orch_images.registry.settings import RegistryEndpoint
from orch_kernel.private_root import outside
from orch_proto.version import VERSION

CONNECT_TIMEOUT_S = 10.0
#: A connection that is silent for this long counts as broken.
READ_TIMEOUT_S = 30.0
REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_REDIRECTS_MAX = 10
_VERSION_HEADER = "Docker-Distribution-API-Version"


class RegistryTransport:
    """Thread-safe connection pools for one registry and the hosts that it refers to.

    Args:
        name: the image reference that selects the registry and repository.
    """

    def __init__(self, name: Reference) -> None:
        self._name = name
        self._registry = name.registry
        #: The address that last accepted a connection, by origin. If the address is local to this node, the server
        #: there has proved to be a registry.
        self._reached: dict[tuple[str, str], str] = {}
        self._pools: dict[tuple[bool, str, HttpProxy | None], urllib3.PoolManager] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Closes all connections."""
        for pool in self._pools.values():
            pool.clear()

    def send(
        self,
        endpoint: RegistryEndpoint,
        method: str,
        url: str,
        headers: Mapping[str, str],
        *,
        body: bytes | BinaryIO | None,
        allow_truncated: bool,
    ) -> tuple[urllib3.BaseHTTPResponse, str]:
        """Sends a request, following redirects for GET and HEAD. Credentials go only to the endpoint's own host.

        Returns:
            The response and its final URL.
        """
        own = urlsplit(url)
        for _ in range(_REDIRECTS_MAX):
            sent = dict(headers)
            if not is_same_origin(url, endpoint.url):
                sent.pop("Authorization", None)
            response = self._request(endpoint, method, url, sent, body=body, allow_truncated=allow_truncated)
            if method not in ("GET", "HEAD") or response.status not in REDIRECT_STATUSES:
                return response, url
            release_response(response)
            url = urljoin(url, response.headers.get("Location", ""))
            if own.scheme == "https" and urlsplit(url).scheme != "https":
                raise RegistryError(
                    f"the registry {self._registry} redirects to {urlsplit(url).netloc!r} without TLS; "
                    "refusing to follow"
                )
        raise RegistryError(f"the registry {self._registry} sent too many redirects; check the registry")

    def _request(
        self,
        endpoint: RegistryEndpoint,
        method: str,
        url: str,
        headers: Mapping[str, str],
        *,
        body: bytes | BinaryIO | None,
        allow_truncated: bool,
    ) -> urllib3.BaseHTTPResponse:
        """Sends one request to the first of the host's permitted addresses that accepts a connection."""
        options: dict[str, Any] = {"body": body, "enforce_content_length": not allow_truncated}
        if proxy := proxy_for(url, os.environ):
            self._check_proxied(endpoint, url)
            return _open(self._pools_for(endpoint, proxy), method, url, headers, **options)
        target = parse_url(url)
        origin = _origin(url)
        _, host = origin
        # The connection is made to an IP address, so the host name must be set explicitly.
        headers = {**headers, "Host": host}
        reached = self._reached.get(origin)
        failure: Exception = self._refusal(url)  # Raised if no address is permitted.
        last_reached_first = sorted(addresses.resolve(target.host or ""), key=lambda address: address != reached)
        for address in last_reached_first:
            is_restricted = not endpoint.allow_local and addresses.is_node_only(address)
            if is_restricted and not is_same_origin(url, endpoint.own_url):
                continue
            pool = self._pool_at(endpoint, url, address)
            needs_proof = is_restricted and address != reached
            try:
                if needs_proof and not self._is_registry(pool, endpoint, host):
                    raise RegistryError(
                        f"{target.netloc} is on the node itself and does not answer like a registry; check the port, "
                        f"or set allow_local: true for {endpoint.registry} in {connection_errors.SETTINGS}"
                    )
                response = _open(pool, method, target.request_uri, headers, **options)
            except exceptions.ConnectTimeoutError as error:  # includes refused connections
                failure = error
                continue
            self._reached[origin] = address
            return response
        raise failure

    def _is_registry(self, pool: urllib3.HTTPConnectionPool, endpoint: RegistryEndpoint, host: str) -> bool:
        """Probes a server on a node-local address, and returns whether it implements the registry API.

        The server may be a private service of the node, so nothing from its responses is returned or put into an error.
        """
        base = f"{urlsplit(endpoint.own_url).path}/v2/"
        limit_bytes = DEFAULT_ARCHIVE_LIMITS.document_bytes
        try:
            with closing(_open(pool, "GET", base, {"Host": host})) as response:
                if _VERSION_HEADER in response.headers:
                    return True
                if response.status == HTTPStatus.OK and read_body(response, limit_bytes, base).strip() in (b"", b"{}"):
                    return True
            # A registry made of static files has nothing at its base URL.
            path = f"{base}{self._name.repository}/manifests/{self._name.digest or self._name.tag or DEFAULT_TAG}"
            with closing(_open(pool, "GET", path, {"Host": host, "Accept": manifests.ACCEPT})) as response:
                manifests.read(read_body(response, limit_bytes, path), response.headers.get("Content-Type", ""))
        except exceptions.TimeoutError, exceptions.SSLError:
            raise  # These errors are safe to report, because their messages contain nothing that the server sent.
        except exceptions.HTTPError, TooSlow, ImageError:
            return False
        return True

    def _check_proxied(self, endpoint: RegistryEndpoint, url: str) -> None:
        """Raises `RegistryError` if a registry has referred to a URL that is unsafe to request through a proxy.

        The proxy resolves the host, so its address cannot be checked here, and only a verified certificate shows which
        server answers. The URL must therefore use verified HTTPS, and must not be a literal address that is local to
        the node. The registry's own origin is exempt, as are registries with `allow_local`.
        """
        if endpoint.allow_local or is_same_origin(url, endpoint.own_url):
            return
        target = parse_url(url)
        with suppress(socket.gaierror):
            if any(map(addresses.is_node_only, addresses.resolve(target.host or "", numeric_only=True))):
                raise self._refusal(url)
        if target.scheme != "https" or not endpoint.verify:
            raise self._refusal(url, "which the proxy would reach without a verified certificate")

    def _refusal(self, url: str, why: str = "which only the node can reach") -> RegistryError:
        return RegistryError(
            f"the registry {self._registry} refers to {parse_url(url).netloc!r}, {why}; if you trust the registry, "
            f"set allow_local: true for it in {connection_errors.SETTINGS}"
        )

    def _pool_at(self, endpoint: RegistryEndpoint, url: str, address: str) -> urllib3.HTTPConnectionPool:
        """Returns the connection pool for one IP address of a URL's host. TLS still verifies the host's name."""
        target = parse_url(url)
        options = {"server_hostname": (target.host or "").strip("[]")} if target.scheme == "https" else {}
        return self._pools_for(endpoint, None).connection_from_host(address, target.port, target.scheme, options)

    def _pools_for(self, endpoint: RegistryEndpoint, proxy: HttpProxy | None) -> urllib3.PoolManager:
        """Returns the connection pools with the endpoint's TLS settings."""
        key = (endpoint.verify, endpoint.ca, proxy)
        with self._lock:
            if key not in self._pools:
                context = outside(lambda: _tls_context(endpoint.ca))
                if not endpoint.verify:
                    # The administrator chose `insecure`, and the warning would flood the log.
                    urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
                    context.check_hostname = False
                    context.verify_mode = ssl.CERT_NONE
                timeout = urllib3.Timeout(connect=CONNECT_TIMEOUT_S, read=READ_TIMEOUT_S)
                options: dict[str, Any] = {"ssl_context": context, "timeout": timeout, "maxsize": 8}
                if proxy is None:
                    self._pools[key] = urllib3.PoolManager(**options)
                else:
                    login = {"Proxy-Authorization": basic_authorization(proxy.credentials)} if proxy.credentials else {}
                    self._pools[key] = urllib3.ProxyManager(
                        proxy.url, proxy_headers=login, proxy_ssl_context=_tls_context(), **options
                    )
            return self._pools[key]


def _tls_context(ca_file: str = "") -> ssl.SSLContext:
    """Returns a context that trusts the certificate authorities in a file, or else the host's."""
    context = ssl.create_default_context(cafile=ca_file or None)
    # Python would refuse a CA without the key usage extension. `openssl req -x509` makes those, and Docker and
    # curl accept them.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _open(
    pool: urllib3.HTTPConnectionPool | urllib3.PoolManager,
    method: str,
    url: str,
    headers: Mapping[str, str],
    *,
    body: bytes | BinaryIO | None = None,
    enforce_content_length: bool = True,
) -> urllib3.BaseHTTPResponse:
    if body is not None and not isinstance(body, bytes):
        body.seek(0)
    return pool.request(
        method,
        url,
        body=body,
        headers={"User-Agent": f"orch/{VERSION}", "Accept-Encoding": "identity", **headers},
        preload_content=False,
        decode_content=False,  # protects against compression bombs
        redirect=False,
        retries=False,
        enforce_content_length=enforce_content_length,
    )


def is_same_origin(url: str, other: str) -> bool:
    """Returns whether two URLs have the same scheme, host and port."""
    return _origin(url) == _origin(other)


def _origin(url: str) -> tuple[str, str]:
    parts = parse_url(url)  # Use the same parser that decides where the request goes.
    return parts.scheme or "", (parts.netloc or "").removesuffix(":443" if parts.scheme == "https" else ":80")


def basic_authorization(credentials: Credentials) -> str:
    """Returns the header value for HTTP Basic authentication (RFC 7617)."""
    pair = f"{credentials.username}:{credentials.password}".encode()
    return f"Basic {base64.b64encode(pair).decode()}"
