"""A blocking, thread-safe client for the registry API.

Source: OCI distribution specification 1.1, "Pull" and "Push".
"""

import base64
import json
import os
import ssl
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, BinaryIO, TypeVar
from urllib.parse import urlencode, urljoin, urlsplit

import urllib3

from orch_images import digests, manifests
from orch_images.errors import DigestMismatch, LimitExceeded
from orch_images.limits import DEFAULT_ARCHIVE_LIMITS
from orch_images.reference import Reference
from orch_images.registry import challenges, reasons
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import (
    NotInRegistry,
    RegistryBusy,
    RegistryDenied,
    RegistryError,
    RegistryUnreachable,
)
from orch_images.registry.pace import Patience, let_go, retry_after_s, steadily
from orch_images.registry.proxies import HttpProxy, proxy_for
from orch_images.registry.settings import RegistryEndpoint, Settings
from orch_proto.version import VERSION

CONNECT_TIMEOUT_S = 10.0
#: A connection that is silent for this long counts as broken.
READ_TIMEOUT_S = 30.0
T = TypeVar("T")
_REDIRECTS = 10
_TOKEN_BYTES = 1024 * 1024
_ERROR_BYTES = 64 * 1024
_ACCEPT = ", ".join((*manifests.INDEX_TYPES, *manifests.MANIFEST_TYPES))
_HTTP_OK, _HTTP_CREATED, _HTTP_ACCEPTED, _HTTP_PARTIAL = 200, 201, 202, 206
_HTTP_UNAUTHORIZED, _HTTP_FORBIDDEN, _HTTP_NOT_FOUND = 401, 403, 404
_HTTP_TOO_MANY, _HTTP_SERVER_ERROR = 429, 500
#: The specification asks for 201; some registries confirm an upload with another of these.
_HTTP_STORED = (200, 201, 202, 204)
_HTTP_BUSY = (502, 503, 504)
_HTTP_REDIRECTS = (301, 302, 303, 307, 308)


@dataclass(frozen=True, slots=True)
class Document:
    """A manifest or index as received from the registry, with its locally computed digest."""

    raw: bytes
    media_type: str
    digest: str


class RegistryClient:
    """A client for one repository. It tries the registry's mirrors before the registry itself.

    Args:
        name: the image reference that selects the registry and repository.
        settings: this node's registry settings.
        find_credentials: returns the credentials for a registry host.
        pushes: whether to request write access and skip mirrors.
        patience: the retry policy for a busy registry. By default, requests are not retried.
    """

    def __init__(
        self,
        name: Reference,
        settings: Settings,
        find_credentials: Callable[[str], Credentials | None],
        *,
        pushes: bool = False,
        patience: Patience | None = None,
    ) -> None:
        self._patience = patience or Patience()
        self._name = name
        self._endpoints = settings.endpoints(name.registry, with_mirrors=not pushes)
        self._mirrors = sum(endpoint.registry != name.registry for endpoint in self._endpoints)
        self._actions = "pull,push" if pushes else "pull"
        self._find_credentials = find_credentials
        self._pools: dict[tuple[bool, str, HttpProxy | None], urllib3.PoolManager] = {}
        #: The source repository of a blob mount, which tokens must also allow reading.
        self._mounts_from = ""
        #: The Authorization header, by endpoint.
        self._authorization: dict[str, str] = {}
        #: The last Bearer challenge, by endpoint. Harbor offers only Basic when it rejects a token.
        self._bearer: dict[str, challenges.Challenge] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Closes all connections."""
        for pool in self._pools.values():
            pool.clear()

    def check(self) -> None:
        """Checks that the registry itself accepts the credentials.

        Raises:
            RegistryError: the registry is unreachable or denies access.
        """

        def ask(endpoint: RegistryEndpoint) -> None:
            let_go(self._exchange(endpoint, "GET", f"{endpoint.url}/v2/", {}, (_HTTP_OK,)))

        self._each(ask, self._endpoints[self._mirrors :])

    def manifest(self, wanted: str) -> Document:
        """Fetches a manifest or index by tag or digest.

        Raises:
            RegistryError: the request failed.
            DigestMismatch: the content does not match the requested digest.
        """
        limit_bytes = DEFAULT_ARCHIVE_LIMITS.document_bytes
        raw, headers = self._each(
            lambda endpoint: self._read(endpoint, f"manifests/{wanted}", limit_bytes, {"Accept": _ACCEPT})
        )
        digest = digests.of_bytes(raw)
        if wanted.startswith("sha256:") and digest != wanted:
            raise DigestMismatch(
                f"the registry {self._name.registry} returned content that does not match {wanted} for "
                f"{self._name.name}; it was discarded; check the registry and its mirrors"
            )
        return Document(raw, headers.get("Content-Type", ""), digest)

    def document(self, wanted: manifests.Descriptor) -> bytes:
        """Fetches a small blob into memory and verifies its digest and size."""
        raw, _ = self._each(lambda endpoint: self._read(endpoint, f"blobs/{wanted.digest}", wanted.size_bytes, {}))
        if digests.of_bytes(raw) != wanted.digest or len(raw) != wanted.size_bytes:
            raise DigestMismatch(
                f"the registry {self._name.registry} returned content that does not match {wanted.digest} or "
                "its size; push the image again"
            )
        return raw

    def blob(self, wanted: manifests.Descriptor, offset: int) -> tuple[urllib3.BaseHTTPResponse, bool]:
        """Opens a blob as a stream, starting at `offset` if the registry supports ranges.

        Returns:
            The response, which the caller must close, and whether it starts at `offset` instead of 0.
        """
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        answer = self._each(lambda endpoint: self._ask(endpoint, f"blobs/{wanted.digest}", headers, may_end=True))
        return answer, answer.status == _HTTP_PARTIAL

    # ---- pushing -----------------------------------------------------------------------------------

    def has_blob(self, digest: str) -> bool:
        """Whether the repository has a blob."""

        def ask(endpoint: RegistryEndpoint) -> bool:
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/{digest}"
            answer = self._exchange(endpoint, "HEAD", url, {}, (_HTTP_OK, _HTTP_NOT_FOUND))
            let_go(answer)
            return answer.status == _HTTP_OK

        return self._each(ask)

    def mount_blob(self, digest: str, repository: str) -> bool:
        """Mounts a blob from another repository of the same registry, and returns whether that succeeded."""

        def ask(endpoint: RegistryEndpoint) -> bool:
            query = urlencode({"mount": digest, "from": repository})
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/?{query}"
            answer = self._exchange(endpoint, "POST", url, {"Content-Length": "0"}, (_HTTP_CREATED, _HTTP_ACCEPTED))
            let_go(answer)
            return answer.status == _HTTP_CREATED

        self._mounts_from = repository
        return self._each(ask)

    def push_blob(self, digest: str, content: bytes | BinaryIO, size_bytes: int) -> None:
        """Upload a blob in one piece; the registry checks its digest."""

        def ask(endpoint: RegistryEndpoint) -> None:
            begin = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/"
            answer = self._exchange(endpoint, "POST", begin, {"Content-Length": "0"}, (_HTTP_ACCEPTED,))
            let_go(answer)
            place = urljoin(begin, answer.headers.get("Location", ""))
            if endpoint.url.startswith("https:") and not place.startswith("https:"):
                raise RegistryError(
                    f"the registry {self._name.registry} returned an upload URL without TLS; refusing to use it"
                )
            url = f"{place}{'&' if '?' in place else '?'}{urlencode({'digest': digest})}"
            headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)}
            let_go(self._exchange(endpoint, "PUT", url, headers, _HTTP_STORED, body=content))

        self._each(ask)

    def push_manifest(self, tag: str, raw: bytes, media_type: str) -> None:
        """Uploads a manifest under a tag. Its blobs must already be in the repository."""

        def ask(endpoint: RegistryEndpoint) -> None:
            url = f"{endpoint.url}/v2/{self._name.repository}/manifests/{tag}"
            answer = self._exchange(endpoint, "PUT", url, {"Content-Type": media_type}, _HTTP_STORED, body=raw)
            let_go(answer)

        self._each(ask)

    # ---- endpoints ---------------------------------------------------------------------------------

    def _each(self, ask: Callable[[RegistryEndpoint], T], endpoints: Collection[RegistryEndpoint] = ()) -> T:
        """Tries the endpoints in order until one succeeds, and retries while the registry is busy."""
        while True:
            try:
                return self._one_of(ask, endpoints or self._endpoints)
            except RegistryBusy as busy:
                if not self._patience.wait(busy):
                    raise

    def _one_of(self, ask: Callable[[RegistryEndpoint], T], endpoints: Collection[RegistryEndpoint]) -> T:
        failures: list[str] = []
        refused: RegistryError | None = None
        for endpoint in endpoints:
            try:
                return ask(endpoint)
            except (urllib3.exceptions.HTTPError, ssl.SSLError, OSError) as error:
                failures.append(reasons.explain(endpoint.url, error))
            except RegistryError as error:
                refused = error  # report the last error, which comes from the registry rather than a mirror
        if refused is not None:
            raise refused
        raise RegistryUnreachable(f"cannot reach the registry {self._name.registry}: {'; '.join(failures)}")

    def _read(
        self, endpoint: RegistryEndpoint, path: str, limit_bytes: int, headers: Mapping[str, str]
    ) -> tuple[bytes, Mapping[str, str]]:
        answer = self._ask(endpoint, path, headers)
        try:
            return _bounded(answer, limit_bytes, f"{endpoint.url} {path}"), answer.headers
        finally:
            let_go(answer)

    def _ask(
        self, endpoint: RegistryEndpoint, path: str, headers: Mapping[str, str], *, may_end: bool = False
    ) -> urllib3.BaseHTTPResponse:
        """Sends a GET and returns the successful response. With `may_end`, a truncated body is not an error."""
        url = f"{endpoint.url}/v2/{self._name.repository}/{path}"
        return self._exchange(endpoint, "GET", url, headers, (_HTTP_OK, _HTTP_PARTIAL), may_end=may_end)

    def _exchange(
        self,
        endpoint: RegistryEndpoint,
        method: str,
        url: str,
        headers: Mapping[str, str],
        good: Collection[int],
        *,
        body: bytes | BinaryIO | None = None,
        may_end: bool = False,
    ) -> urllib3.BaseHTTPResponse:
        """Sends a request, authenticating if challenged. Raises unless the status is in `good`."""
        sent = self._authorization.get(endpoint.url, "")
        answer, by = self._send(endpoint, method, url, {**headers, **_proof(sent)}, body=body, may_end=may_end)
        if answer.status == _HTTP_UNAUTHORIZED and _is_same_host(by, endpoint.url):
            let_go(answer)
            sent = self._authenticate(endpoint, _challenges(answer), stale=sent)
            answer, by = self._send(endpoint, method, url, {**headers, **_proof(sent)}, body=body, may_end=may_end)
        is_redirected = answer.status == _HTTP_UNAUTHORIZED and not _is_same_host(by, endpoint.url)
        if is_redirected and (bearer := challenges.bearer(_challenges(answer))):
            # A vanity domain redirects to the real registry. That host gets an anonymous token, never the login.
            let_go(answer)
            other = replace(endpoint, url=by)
            try:
                proof = _proof(f"Bearer {self._token(other, bearer.parameters, None)}")
            except NotInRegistry as error:
                raise RegistryDenied(
                    f"the registry {self._name.registry} redirects to {urlsplit(by).netloc}, which requires a login; "
                    "logins are not forwarded, so log in to that registry and use the image's name there"
                ) from error
            answer, _ = self._send(other, method, by, {**headers, **proof}, body=body, may_end=may_end)
        if answer.status in good:
            return answer
        try:
            raise self._refusal(answer, has_credentials=self._find_credentials(endpoint.registry) is not None)
        finally:
            let_go(answer)

    def _send(
        self,
        endpoint: RegistryEndpoint,
        method: str,
        url: str,
        headers: Mapping[str, str],
        *,
        body: bytes | BinaryIO | None,
        may_end: bool,
    ) -> tuple[urllib3.BaseHTTPResponse, str]:
        """Sends a request, following redirects for GET and HEAD. Credentials go only to the endpoint's own host.

        Returns:
            The response and its final URL.
        """
        own = urlsplit(url)
        for _ in range(_REDIRECTS):
            sent = {"User-Agent": f"orch/{VERSION}", "Accept-Encoding": "identity", **headers}
            if not _is_same_host(url, endpoint.url):
                sent.pop("Authorization", None)
            if body is not None and not isinstance(body, bytes):
                body.seek(0)
            answer = self._pool(endpoint, url).request(
                method,
                url,
                body=body,
                headers=sent,
                preload_content=False,
                decode_content=False,  # protects against compression bombs
                redirect=False,
                retries=False,
                enforce_content_length=not may_end,
            )
            if method not in ("GET", "HEAD") or answer.status not in _HTTP_REDIRECTS:
                return answer, url
            let_go(answer)
            url = urljoin(url, answer.headers.get("Location", ""))
            if own.scheme == "https" and urlsplit(url).scheme != "https":
                raise RegistryError(
                    f"the registry {self._name.registry} redirects to {urlsplit(url).netloc!r} without TLS; "
                    "refusing to follow"
                )
        raise RegistryError(f"the registry {self._name.registry} sent too many redirects; check the registry")

    def _pool(self, endpoint: RegistryEndpoint, url: str) -> urllib3.PoolManager:
        proxy = proxy_for(url, os.environ)
        key = (endpoint.verify, endpoint.ca, proxy)
        with self._lock:
            if key not in self._pools:
                context = ssl.create_default_context(cafile=endpoint.ca or None)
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
                    login = {"Proxy-Authorization": _basic(proxy.credentials)} if proxy.credentials else {}
                    self._pools[key] = urllib3.ProxyManager(
                        proxy.url, proxy_headers=login, proxy_ssl_context=ssl.create_default_context(), **options
                    )
            return self._pools[key]

    def _authenticate(
        self, endpoint: RegistryEndpoint, offered: Collection[challenges.Challenge], *, stale: str
    ) -> str:
        """Responds to an authentication challenge and returns the Authorization header to send.

        Args:
            endpoint: the endpoint that sent the challenges.
            offered: its challenges. Bearer is preferred to Basic.
            stale: the rejected header. Another thread may already have replaced it.
        """
        with self._lock:
            known = self._authorization.get(endpoint.url, "")
        if known and known != stale:
            return known
        credentials = self._find_credentials(endpoint.registry)
        if bearer := challenges.bearer(offered) or self._bearer.get(endpoint.url):
            self._bearer[endpoint.url] = bearer
            header = f"Bearer {self._token(endpoint, bearer.parameters, credentials)}"
        elif (
            any(one.scheme == "basic" for one in offered) and credentials is not None and not credentials.identity_token
        ):
            header = _basic(credentials)
        else:
            raise self._no_access(has_credentials=credentials is not None)
        with self._lock:
            self._authorization[endpoint.url] = header
        return header

    def _token(self, endpoint: RegistryEndpoint, challenge: Mapping[str, str], credentials: Credentials | None) -> str:
        realm = challenge.get("realm", "")
        allowed = ("https",) if endpoint.verify and endpoint.url.startswith("https:") else ("https", "http")
        if urlsplit(realm).scheme not in allowed:
            raise RegistryError(
                f"the registry {self._name.registry} specifies the unsafe token URL {realm[:200]!r}; refusing to use it"
            )
        scopes = [f"repository:{self._name.repository}:{self._actions}"] if self._name.repository else []
        scopes += [f"repository:{self._mounts_from}:pull"] if self._mounts_from else []
        # A proxy may use another name for the repository, which appears only in its challenge.
        if self._name.repository:
            scopes += [scope for scope in challenge.get("scope", "").split() if scope not in scopes]
        fields = [("service", challenge["service"])] if challenge.get("service") else []
        fields += [("scope", scope) for scope in scopes]
        headers = {"User-Agent": f"orch/{VERSION}"}
        if credentials is not None and credentials.identity_token:
            body = urlencode(
                [
                    ("service", challenge.get("service", "")),
                    ("scope", " ".join(scopes)),
                    ("grant_type", "refresh_token"),
                    ("client_id", "orch"),
                    ("refresh_token", credentials.identity_token),
                ]
            )
            headers["Content-Type"] = "application/x-www-form-urlencoded"
            answer = self._pool(endpoint, realm).request(
                "POST", realm, body=body, headers=headers, preload_content=False, redirect=False, retries=False
            )
        else:
            if credentials is not None:
                headers["Authorization"] = _basic(credentials)
                fields.append(("account", credentials.username))
            query = f"{realm}{'&' if '?' in realm else '?'}{urlencode(fields)}"
            answer, _ = self._send(replace(endpoint, url=realm), "GET", query, headers, body=None, may_end=False)
        try:
            if answer.status in _HTTP_REDIRECTS:
                raise RegistryError(
                    f"{urlsplit(realm).netloc} redirected the token request for {self._name.name}; refusing "
                    "to forward credentials; check the registry"
                )
            if answer.status != _HTTP_OK:
                raise self._refusal(answer, has_credentials=credentials is not None)
            document = json.loads(_bounded(answer, _TOKEN_BYTES, "a token"))
            token = document.get("token") or document.get("access_token")
        except (ValueError, AttributeError, RecursionError):
            token = None
        finally:
            let_go(answer)
        if not isinstance(token, str) or not token.isprintable() or not token.isascii():
            raise RegistryError(f"{urlsplit(realm).netloc} returned no token for {self._name.name}; try again later")
        return token

    def _refusal(self, answer: urllib3.BaseHTTPResponse, *, has_credentials: bool) -> RegistryError:
        if answer.status in (_HTTP_UNAUTHORIZED, _HTTP_FORBIDDEN):
            return self._no_access(has_credentials=has_credentials)
        said = _what_it_says(answer)
        if answer.status == _HTTP_NOT_FOUND:
            return NotInRegistry(
                f"no such image: the registry {self._name.registry} has no {self._name.familiar}{said}; check "
                "the name and tag"
            )
        after_s = retry_after_s(answer.headers.get("Retry-After", ""))
        if answer.status == _HTTP_TOO_MANY:
            return RegistryBusy(
                f"the registry {self._name.registry} is rate limiting this node{said}; "
                f"{f'wait {after_s:g} s' if after_s else 'wait'}, log in, or use a mirror",
                after_s,
            )
        if answer.status in _HTTP_BUSY:
            return RegistryBusy(
                f"the registry {self._name.registry} is busy ({answer.status}){said}; try again later", after_s
            )
        advice = "try again later" if answer.status >= _HTTP_SERVER_ERROR else "check the registry"
        return RegistryError(f"the registry {self._name.registry} returned HTTP {answer.status}{said}; {advice}")

    def _no_access(self, *, has_credentials: bool) -> RegistryError:
        verb = "read" if self._actions == "pull" else "write"
        log_in = f"orch login --cluster {self._name.registry}, or docker login on the node"
        if not self._name.repository:
            return RegistryDenied(f"the registry {self._name.registry} rejected the user name or password; try again")
        if has_credentials:
            return RegistryDenied(
                f"the registry {self._name.registry} denied {verb} access to {self._name.familiar}; log in as "
                f"a user who has access ({log_in}), or correct the name"
            )
        if verb == "write":
            return RegistryDenied(
                f"the registry {self._name.registry} requires a login to push {self._name.familiar}; log in "
                f"first ({log_in})"
            )
        return NotInRegistry(
            f"no such image: {self._name.familiar} does not exist in the registry {self._name.registry} or "
            f"requires a login; correct the name, or log in ({log_in})"
        )


def _bounded(answer: urllib3.BaseHTTPResponse, limit_bytes: int, what: str) -> bytes:
    raw = b"".join(steadily(answer, limit_bytes + 1))
    if len(raw) > limit_bytes:
        raise LimitExceeded(f"{what} has more than {limit_bytes} bytes; check the registry")
    return raw


def _is_same_host(url: str, other: str) -> bool:
    """Returns whether two URLs have the same scheme, host and port."""
    return _origin(url) == _origin(other)


def _origin(url: str) -> tuple[str, str]:
    parts = urlsplit(url)
    return parts.scheme, parts.netloc.lower().removesuffix(":443" if parts.scheme == "https" else ":80")


def _challenges(answer: urllib3.BaseHTTPResponse) -> list[challenges.Challenge]:
    return challenges.parse(answer.headers.getlist("WWW-Authenticate"))


def _proof(authorization: str) -> dict[str, str]:
    return {"Authorization": authorization} if authorization else {}


def _basic(credentials: Credentials) -> str:
    pair = f"{credentials.username}:{credentials.password}".encode()
    return f"Basic {base64.b64encode(pair).decode()}"


def _what_it_says(answer: urllib3.BaseHTTPResponse) -> str:
    """Returns the first message of an error response in parentheses, or "" if there is none."""
    try:
        document: Any = json.loads(b"".join(steadily(answer, _ERROR_BYTES)))
        message = str(document["errors"][0]["message"])[:200]
    except (ValueError, LookupError, TypeError, RecursionError, urllib3.exceptions.HTTPError, OSError):
        return ""
    return f" ({' '.join(message.split())})" if message.isprintable() else ""
