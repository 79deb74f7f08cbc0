"""A blocking, thread-safe client for the registry API.

Source: OCI distribution specification 1.1, "Pull" and "Push".
"""

import ssl
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import BinaryIO
from urllib.parse import urlencode, urljoin

import urllib3

from orch_images import digests, manifests
from orch_images.errors import DigestMismatch
from orch_images.limits import DEFAULT_ARCHIVE_LIMITS
from orch_images.reference import Reference
from orch_images.registry import connection_errors
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import (
    RegistryBusy,
    RegistryDenied,
    RegistryError,
    RegistryUnreachable,
)
from orch_images.registry.pace import BusyBackoff, release_response
from orch_images.registry.responses import read_body
from orch_images.registry.session import RegistrySession
from orch_images.registry.settings import RegistryEndpoint, Settings
from orch_images.registry.transport import is_same_origin

#: The specification requires 201, but some registries confirm an upload with one of the other codes.
_HTTP_STORED = (200, 201, 202, 204)


@dataclass(frozen=True, slots=True)
class FetchedManifest:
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
        uploads_elsewhere: whether the registry may direct an upload to another server.
        backoff: the retry policy for a busy registry. By default, requests are not retried.
    """

    def __init__(
        self,
        name: Reference,
        settings: Settings,
        find_credentials: Callable[[str], Credentials | None],
        *,
        pushes: bool = False,
        uploads_elsewhere: bool = True,
        backoff: BusyBackoff | None = None,
    ) -> None:
        self._uploads_elsewhere = uploads_elsewhere
        self._backoff = backoff or BusyBackoff()
        self._name = name
        self._endpoints = settings.endpoints(name.registry, with_mirrors=not pushes)
        self._mirror_count = sum(endpoint.registry != name.registry for endpoint in self._endpoints)
        self._session = RegistrySession(name, find_credentials, pushes=pushes)

    def close(self) -> None:
        """Closes all connections."""
        self._session.close()

    def check(self) -> None:
        """Checks that the registry accepts the credentials, by requesting `/v2/`. Mirrors are skipped.

        Raises:
            RegistryError: the registry is unreachable or denies access.
        """

        def attempt(endpoint: RegistryEndpoint) -> None:
            release_response(self._session.request(endpoint, "GET", f"{endpoint.url}/v2/", {}, (HTTPStatus.OK,)))

        self._with_retries(attempt, self._endpoints[self._mirror_count :])

    def manifest(self, target: str) -> FetchedManifest:
        """Fetches a manifest or index by tag or digest.

        Raises:
            RegistryError: the request failed.
            DigestMismatch: the content does not match the requested digest.
        """
        limit_bytes = DEFAULT_ARCHIVE_LIMITS.document_bytes
        raw, headers = self._with_retries(
            lambda endpoint: self._read(endpoint, f"manifests/{target}", limit_bytes, {"Accept": manifests.ACCEPT})
        )
        digest = digests.of_bytes(raw)
        if target.startswith("sha256:") and digest != target:
            raise DigestMismatch(
                f"the registry {self._name.registry} returned content that does not match {target} for "
                f"{self._name.name}; it was discarded; check the registry and its mirrors"
            )
        return FetchedManifest(raw, headers.get("Content-Type", ""), digest)

    def document(self, target: manifests.Descriptor) -> bytes:
        """Fetches a small blob into memory and verifies its digest and size."""
        raw, _ = self._with_retries(
            lambda endpoint: self._read(endpoint, f"blobs/{target.digest}", target.size_bytes, {})
        )
        if digests.of_bytes(raw) != target.digest or len(raw) != target.size_bytes:
            raise DigestMismatch(
                f"the registry {self._name.registry} returned content that does not match {target.digest} or "
                "its size; push the image again"
            )
        return raw

    def blob(self, target: manifests.Descriptor, offset: int) -> tuple[urllib3.BaseHTTPResponse, bool]:
        """Opens a blob as a stream, starting at `offset` if the registry supports ranges.

        Returns:
            The response, which the caller must close, and whether it starts at `offset` instead of 0.
        """
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        response = self._with_retries(
            lambda endpoint: self._get(endpoint, f"blobs/{target.digest}", headers, allow_truncated=True)
        )
        return response, response.status == HTTPStatus.PARTIAL_CONTENT

    # ---- pushing -----------------------------------------------------------------------------------

    def has_blob(self, digest: str) -> bool:
        """Returns whether the repository has a blob."""

        def attempt(endpoint: RegistryEndpoint) -> bool:
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/{digest}"
            response = self._session.request(endpoint, "HEAD", url, {}, (HTTPStatus.OK, HTTPStatus.NOT_FOUND))
            release_response(response)
            return response.status == HTTPStatus.OK

        return self._with_retries(attempt)

    def mount_blob(self, digest: str, repository: str) -> bool:
        """Mounts a blob from another repository of the same registry, and returns whether that succeeded."""

        def attempt(endpoint: RegistryEndpoint) -> bool:
            query = urlencode({"mount": digest, "from": repository})
            url = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/?{query}"
            response = self._session.request(
                endpoint, "POST", url, {"Content-Length": "0"}, (HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
            )
            release_response(response)
            return response.status == HTTPStatus.CREATED

        self._session.mount_source = repository
        try:
            return self._with_retries(attempt)
        except RegistryDenied:  # the login may not read that repository
            self._session.mount_source = ""
            return False

    def may_push(self) -> bool:
        """Returns whether the registry lets this client begin an upload."""
        try:
            self._with_retries(self._begin_upload)
        except RegistryDenied:
            return False
        return True

    def _begin_upload(self, endpoint: RegistryEndpoint) -> str:
        """Starts a blob upload, and returns the URL to which the blob's content must be sent."""
        url = f"{endpoint.url}/v2/{self._name.repository}/blobs/uploads/"
        response = self._session.request(endpoint, "POST", url, {"Content-Length": "0"}, (HTTPStatus.ACCEPTED,))
        release_response(response)
        return urljoin(url, response.headers.get("Location", ""))

    def push_blob(self, digest: str, content: bytes | BinaryIO, size_bytes: int) -> None:
        """Uploads a blob in one piece; the registry checks its digest."""

        def attempt(endpoint: RegistryEndpoint) -> None:
            location = self._begin_upload(endpoint)
            if endpoint.url.startswith("https:") and not location.startswith("https:"):
                raise RegistryError(
                    f"the registry {self._name.registry} returned an upload URL without TLS; refusing to use it"
                )
            if not self._uploads_elsewhere and not is_same_origin(location, endpoint.url):
                raise RegistryError(
                    f"the registry {self._name.registry} directs the upload to another server; ask an admin to push"
                )
            url = f"{location}{'&' if '?' in location else '?'}{urlencode({'digest': digest})}"
            headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)}
            release_response(self._session.request(endpoint, "PUT", url, headers, _HTTP_STORED, body=content))

        self._with_retries(attempt)

    def push_manifest(self, tag: str, raw: bytes, media_type: str) -> None:
        """Uploads a manifest under a tag or its digest. Its blobs must already be in the repository."""

        def attempt(endpoint: RegistryEndpoint) -> None:
            url = f"{endpoint.url}/v2/{self._name.repository}/manifests/{tag}"
            response = self._session.request(endpoint, "PUT", url, {"Content-Type": media_type}, _HTTP_STORED, body=raw)
            release_response(response)

        self._with_retries(attempt)

    # ---- endpoints ---------------------------------------------------------------------------------

    def _with_retries[T](
        self, attempt: Callable[[RegistryEndpoint], T], endpoints: Collection[RegistryEndpoint] = ()
    ) -> T:
        """Calls `attempt` with each mirror or registry endpoint in turn, and returns the first successful result.

        While the registry is busy, all endpoints are tried again with backoff.
        """
        while True:
            try:
                return self._try_endpoints(attempt, endpoints or self._endpoints)
            except RegistryBusy as busy:
                if not self._backoff.wait(busy):
                    raise

    def _try_endpoints[T](self, attempt: Callable[[RegistryEndpoint], T], endpoints: Collection[RegistryEndpoint]) -> T:
        failures: list[str] = []
        refused: RegistryError | None = None
        for endpoint in endpoints:
            try:
                return attempt(endpoint)
            except (urllib3.exceptions.HTTPError, ssl.SSLError, OSError) as error:
                failures.append(connection_errors.explain(endpoint.url, error))
            except RegistryError as error:
                refused = error  # report the last error, which comes from the registry rather than a mirror
        if refused is not None:
            raise refused
        raise RegistryUnreachable(
            f"cannot reach the registry {self._name.registry}: {'; '.join(dict.fromkeys(failures))}"
        )

    def _read(
        self, endpoint: RegistryEndpoint, path: str, limit_bytes: int, headers: Mapping[str, str]
    ) -> tuple[bytes, Mapping[str, str]]:
        response = self._get(endpoint, path, headers)
        try:
            return read_body(response, limit_bytes, f"{endpoint.url} {path}"), response.headers
        finally:
            release_response(response)

    def _get(
        self, endpoint: RegistryEndpoint, path: str, headers: Mapping[str, str], *, allow_truncated: bool = False
    ) -> urllib3.BaseHTTPResponse:
        """Sends a GET and returns the successful response. With `allow_truncated`, a truncated body is not an error."""
        url = f"{endpoint.url}/v2/{self._name.repository}/{path}"
        return self._session.request(
            endpoint, "GET", url, headers, (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT), allow_truncated=allow_truncated
        )
