"""HTTP connections to registries: pooling, TLS, proxies and redirects."""

import base64
import os
import ssl
import threading
from collections.abc import Mapping
from typing import Any, BinaryIO
from urllib.parse import urljoin, urlsplit

import urllib3

from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import (
    RegistryError,
)
from orch_images.registry.pace import release_response
from orch_images.registry.proxies import HttpProxy, proxy_for
from orch_images.registry.settings import RegistryEndpoint
from orch_kernel.private_root import outside
from orch_proto.version import VERSION

CONNECT_TIMEOUT_S = 10.0
#: A connection that is silent for this long counts as broken.
READ_TIMEOUT_S = 30.0
REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_REDIRECTS_MAX = 10


class RegistryTransport:
    """Thread-safe connection pools for one registry and the hosts that it refers to.

    Args:
        registry: the registry's name, for error messages.
    """

    def __init__(self, registry: str) -> None:
        self._registry = registry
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
            sent = {"User-Agent": f"orch/{VERSION}", "Accept-Encoding": "identity", **headers}
            if not is_same_origin(url, endpoint.url):
                sent.pop("Authorization", None)
            if body is not None and not isinstance(body, bytes):
                body.seek(0)
            response = self.pool(endpoint, url).request(
                method,
                url,
                body=body,
                headers=sent,
                preload_content=False,
                decode_content=False,  # protects against compression bombs
                redirect=False,
                retries=False,
                enforce_content_length=not allow_truncated,
            )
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

    def pool(self, endpoint: RegistryEndpoint, url: str) -> urllib3.PoolManager:
        """Returns the connection pool with the endpoint's TLS settings and the proxy for `url`."""
        proxy = proxy_for(url, os.environ)
        key = (endpoint.verify, endpoint.ca, proxy)
        with self._lock:
            if key not in self._pools:
                context = outside(lambda: ssl.create_default_context(cafile=endpoint.ca or None))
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
                        proxy.url, proxy_headers=login, proxy_ssl_context=ssl.create_default_context(), **options
                    )
            return self._pools[key]


def is_same_origin(url: str, other: str) -> bool:
    """Returns whether two URLs have the same scheme, host and port."""
    return _origin(url) == _origin(other)


def _origin(url: str) -> tuple[str, str]:
    parts = urlsplit(url)
    return parts.scheme, parts.netloc.lower().removesuffix(":443" if parts.scheme == "https" else ":80")


def basic_authorization(credentials: Credentials) -> str:
    """Returns the header value for HTTP Basic authentication (RFC 7617)."""
    pair = f"{credentials.username}:{credentials.password}".encode()
    return f"Basic {base64.b64encode(pair).decode()}"
