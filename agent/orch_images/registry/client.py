"""A blocking, thread-safe client for the registry API.

Source: OCI distribution specification 1.1, "Pull" and "Push".
"""

import ssl
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import BinaryIO, TypeVar
from urllib.parse import urlencode, urljoin

import urllib3

from orch_images import digests, manifests
from orch_images.errors import DigestMismatch
from orch_images.limits import DEFAULT_ARCHIVE_LIMITS
from orch_images.reference import Reference
from orch_images.registry import reasons
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import (
    RegistryBusy,
    RegistryError,
    RegistryUnreachable,
)
from orch_images.registry.pace import Patience, let_go
from orch_images.registry.responses import read_body
from orch_images.registry.session import RegistrySession
from orch_images.registry.settings import RegistryEndpoint, Settings

T = TypeVar("T")
_ACCEPT = ", ".join((*manifests.INDEX_TYPES, *manifests.MANIFEST_TYPES))
#: The specification asks for 201; some registries confirm an upload with another of these.
_HTTP_STORED = (200, 201, 202, 204)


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
        self._session = RegistrySession(name, find_credentials, pushes=pushes)

    def close(self) -> None:
        """Closes all connections."""
        self._session.close()

    def check(self) -> None:
        """Checks that the registry itself accepts the credentials.

        Raises:
            RegistryError: the registry is unreachable or denies access.
        """

        def ask(endpoint: RegistryEndpoint) -> None:
            let_go(self._session.request(endpoint, "GET", f"{endpoint.url}/v2/", {}, (HTTPStatus.OK,)))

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
        return answer, answer.status == HTTPStatus.PARTIAL_CONTENT

    # ---- pushing -----------------------------------------------------------------------------------

    def has_blob(self, digest: str) -> bool:
        """Whether the repository has a blob."""

        def ask(endpoint: RegistryEndpoint) -> bool:
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/{digest}"
            answer = self._session.request(endpoint, "HEAD", url, {}, (HTTPStatus.OK, HTTPStatus.NOT_FOUND))
            let_go(answer)
            return answer.status == HTTPStatus.OK

        return self._each(ask)

    def mount_blob(self, digest: str, repository: str) -> bool:
        """Mounts a blob from another repository of the same registry, and returns whether that succeeded."""

        def ask(endpoint: RegistryEndpoint) -> bool:
            query = urlencode({"mount": digest, "from": repository})
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/?{query}"
            answer = self._session.request(
                endpoint, "POST", url, {"Content-Length": "0"}, (HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
            )
            let_go(answer)
            return answer.status == HTTPStatus.CREATED

        self._session.mount_source = repository
        return self._each(ask)

    def push_blob(self, digest: str, content: bytes | BinaryIO, size_bytes: int) -> None:
        """Upload a blob in one piece; the registry checks its digest."""

        def ask(endpoint: RegistryEndpoint) -> None:
            begin = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/"
            answer = self._session.request(endpoint, "POST", begin, {"Content-Length": "0"}, (HTTPStatus.ACCEPTED,))
            let_go(answer)
            place = urljoin(begin, answer.headers.get("Location", ""))
            if endpoint.url.startswith("https:") and not place.startswith("https:"):
                raise RegistryError(
                    f"the registry {self._name.registry} returned an upload URL without TLS; refusing to use it"
                )
            url = f"{place}{'&' if '?' in place else '?'}{urlencode({'digest': digest})}"
            headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)}
            let_go(self._session.request(endpoint, "PUT", url, headers, _HTTP_STORED, body=content))

        self._each(ask)

    def push_manifest(self, tag: str, raw: bytes, media_type: str) -> None:
        """Uploads a manifest under a tag. Its blobs must already be in the repository."""

        def ask(endpoint: RegistryEndpoint) -> None:
            url = f"{endpoint.url}/v2/{self._name.repository}/manifests/{tag}"
            answer = self._session.request(endpoint, "PUT", url, {"Content-Type": media_type}, _HTTP_STORED, body=raw)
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
            return read_body(answer, limit_bytes, f"{endpoint.url} {path}"), answer.headers
        finally:
            let_go(answer)

    def _ask(
        self, endpoint: RegistryEndpoint, path: str, headers: Mapping[str, str], *, may_end: bool = False
    ) -> urllib3.BaseHTTPResponse:
        """Sends a GET and returns the successful response. With `may_end`, a truncated body is not an error."""
        url = f"{endpoint.url}/v2/{self._name.repository}/{path}"
        return self._session.request(
            endpoint, "GET", url, headers, (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT), may_end=may_end
        )
