"""Authenticated requests to a registry, with Basic credentials or Bearer tokens.

Source: Docker's token authentication (spec/auth/token.md and oauth.md in the distribution project).
"""

import json
import threading
from collections.abc import Callable, Collection, Mapping
from http import HTTPStatus
from typing import BinaryIO
from urllib.parse import urlencode, urlsplit

import urllib3

from orch_images.reference import Reference
from orch_images.registry import challenges
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import (
    NotInRegistry,
    RegistryDenied,
    RegistryError,
)
from orch_images.registry.pace import release_response
from orch_images.registry.responses import access_error, read_body, response_error
from orch_images.registry.settings import RegistryEndpoint
from orch_images.registry.transport import REDIRECT_STATUSES, RegistryTransport, basic_authorization, is_same_origin

_TOKEN_BYTES = 1024 * 1024


class RegistrySession:
    """A thread-safe HTTP session with a registry, which authenticates when challenged and caches its tokens.

    Args:
        name: the image reference that selects the registry and repository.
        find_credentials: returns the credentials for a registry host.
        pushes: whether to request write access.
    """

    def __init__(self, name: Reference, find_credentials: Callable[[str], Credentials | None], *, pushes: bool) -> None:
        self._name = name
        self._pushes = pushes
        self._transport = RegistryTransport(name)
        self._find_credentials = find_credentials
        #: The source repository of a blob mount. Tokens must also grant read access to it.
        self.mount_source = ""
        #: The Authorization header, by endpoint.
        self._authorization: dict[str, str] = {}
        #: The last Bearer challenge, by endpoint. Harbor offers only Basic when it rejects a token.
        self._bearer: dict[str, challenges.Challenge] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Closes all connections."""
        self._transport.close()

    def request(
        self,
        endpoint: RegistryEndpoint,
        method: str,
        url: str,
        headers: Mapping[str, str],
        expected: Collection[int],
        *,
        body: bytes | BinaryIO | None = None,
        allow_truncated: bool = False,
    ) -> urllib3.BaseHTTPResponse:
        """Sends a request to a registry, authenticating if challenged, and returns the response.

        Raises:
            RegistryError: the response's status is not in `expected`, or authentication failed.
        """

        def send(to: RegistryEndpoint, address: str, authorization: str) -> tuple[urllib3.BaseHTTPResponse, str]:
            all_headers = {**headers, **_authorization_header(authorization)}
            return self._transport.send(to, method, address, all_headers, body=body, allow_truncated=allow_truncated)

        sent = self._authorization.get(endpoint.url, "")
        response, final_url = send(endpoint, url, sent)
        if response.status == HTTPStatus.UNAUTHORIZED and is_same_origin(final_url, endpoint.url):
            release_response(response)
            sent = self._authenticate(endpoint, _challenges(response), stale=sent)
            response, final_url = send(endpoint, url, sent)
        is_redirected = response.status == HTTPStatus.UNAUTHORIZED and not is_same_origin(final_url, endpoint.url)
        bearer = challenges.bearer(_challenges(response)) if is_redirected else None
        if bearer:
            # A vanity domain redirects to the real registry. Use an anonymous token there, and never forward the
            # credentials.
            release_response(response)
            other = endpoint.referring_to(final_url)
            try:
                token = self._token(other, bearer.parameters, None)
            except NotInRegistry as error:
                raise RegistryDenied(
                    f"the registry {self._name.registry} redirects to {urlsplit(final_url).netloc}, "
                    "which requires a login; logins are not forwarded, "
                    "so log in to that registry and use the image's name there"
                ) from error
            response, _ = send(other, final_url, f"Bearer {token}")
        if response.status in expected:
            return response
        try:
            raise response_error(
                response,
                self._name,
                pushes=self._pushes,
                has_credentials=self._find_credentials(endpoint.registry) is not None,
            )
        finally:
            release_response(response)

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
        bearer = challenges.bearer(offered) or self._bearer.get(endpoint.url)
        offers_basic = any(challenge.scheme == "basic" for challenge in offered)
        if bearer:
            self._bearer[endpoint.url] = bearer
            header = f"Bearer {self._token(endpoint, bearer.parameters, credentials)}"
        elif offers_basic and credentials is not None and not credentials.identity_token:
            header = basic_authorization(credentials)
        else:
            raise access_error(self._name, pushes=self._pushes, has_credentials=credentials is not None)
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
        response = self._request_token(endpoint, realm, challenge, credentials)
        try:
            if response.status in REDIRECT_STATUSES:
                raise RegistryError(
                    f"{urlsplit(realm).netloc} redirected the token request for {self._name.name}; refusing "
                    "to forward credentials; check the registry"
                )
            if response.status != HTTPStatus.OK:
                raise response_error(response, self._name, pushes=self._pushes, has_credentials=credentials is not None)
            document = json.loads(read_body(response, _TOKEN_BYTES, "a token"))
            token = document.get("token") or document.get("access_token")
        except ValueError, AttributeError, RecursionError:
            token = None
        finally:
            release_response(response)
        # The token becomes a header, so it must not contain a line break.
        if not isinstance(token, str) or not token.isprintable() or not token.isascii():
            raise RegistryError(f"{urlsplit(realm).netloc} returned no token for {self._name.name}; try again later")
        return token

    def _request_token(
        self, endpoint: RegistryEndpoint, realm: str, challenge: Mapping[str, str], credentials: Credentials | None
    ) -> urllib3.BaseHTTPResponse:
        service = challenge.get("service", "")
        scopes = self._scopes(challenge)
        if credentials is not None and credentials.identity_token:
            # An identity token is a refresh token of OAuth 2, which is exchanged in a POST (oauth.md).
            form = {
                "service": service,
                "scope": " ".join(scopes),
                "grant_type": "refresh_token",
                "client_id": "orch",
                "refresh_token": credentials.identity_token,
            }
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            body = urlencode(form).encode()
            response, _ = self._transport.send(endpoint, "POST", realm, headers, body=body, allow_truncated=False)
            return response
        fields = [("service", service)] if service else []
        fields += [("scope", scope) for scope in scopes]
        headers = {}
        if credentials is not None:
            headers["Authorization"] = basic_authorization(credentials)
            fields.append(("account", credentials.username))
        url = f"{realm}{'&' if '?' in realm else '?'}{urlencode(fields)}"
        # The transport sends credentials only to an endpoint's own host, and the token server may be another.
        token_server = endpoint.referring_to(realm)
        response, _ = self._transport.send(token_server, "GET", url, headers, body=None, allow_truncated=False)
        return response

    def _scopes(self, challenge: Mapping[str, str]) -> list[str]:
        """Returns the scopes to request from the token server, such as `repository:NAME:pull`.

        A login check names no repository, and requests no scope.
        """
        actions = "pull,push" if self._pushes else "pull"
        scopes = [f"repository:{self._name.repository}:{actions}"] if self._name.repository else []
        if self.mount_source:
            scopes.append(f"repository:{self.mount_source}:pull")
        # A proxy may use another name for the repository, which appears only in its challenge.
        if self._name.repository:
            scopes += [scope for scope in challenge.get("scope", "").split() if scope not in scopes]
        return scopes


def _challenges(response: urllib3.BaseHTTPResponse) -> list[challenges.Challenge]:
    return challenges.parse(response.headers.getlist("WWW-Authenticate"))


def _authorization_header(authorization: str) -> dict[str, str]:
    return {"Authorization": authorization} if authorization else {}
