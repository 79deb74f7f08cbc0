"""The headers ``X-Registry-Auth`` and ``X-Registry-Config``, which carry a client's registry credentials."""

from __future__ import annotations

import base64
import json

from orch_docker.documents import Document
from orch_gateway.docker.routing import ApiRequest
from orch_model.images.registries import DEFAULT_REGISTRY, registry_of
from orch_proto.node_pb2 import RegistryLogin


def parse_login(auth: Document, registry: str) -> RegistryLogin | None:
    """Returns the credentials in Docker's ``AuthConfig``, or None if it has none.

    Raises:
        InvalidDocumentError: It has only a bearer token, which orch cannot use.
    """
    username, password, token = auth.text("username"), auth.text("password"), auth.text("identitytoken")
    if token or (username and password):
        return RegistryLogin(registry=registry, username=username, password=password, identity_token=token)
    if auth.text("registrytoken"):
        raise auth.error("registrytoken", "it is not supported; send a user name and password, or an identity token")
    return None


def registry_at(address: str) -> str:
    """Returns the registry of a server address, such as ``https://index.docker.io/v1/``."""
    host = address.rpartition("://")[2].partition("/")[0] or DEFAULT_REGISTRY
    # `registry_of` takes a bare word for a user of Docker Hub, which must not get this password.
    return registry_of(f"{host}/") if "." in host else host


def header_login(request: ApiRequest, image: str) -> RegistryLogin | None:
    """Returns the request's credentials, if any. As in Docker, they apply to the image's registry."""
    return parse_login(_header(request, "X-Registry-Auth"), registry_of(image))


def build_logins(request: ApiRequest) -> list[RegistryLogin]:
    """Returns the credentials that a build request has for its base images."""
    config = _header(request, "X-Registry-Config")
    return [login for address in config.raw if (login := parse_login(config.child(address), registry_at(address)))]


def _header(request: ApiRequest, name: str) -> Document:
    """Decodes a header. As in Docker, a malformed one is empty: some clients send a dummy word."""
    try:
        value = json.loads(base64.urlsafe_b64decode(f"{request.http.headers.get(name, '')}=="))  # padding is optional
    except (ValueError, RecursionError):
        value = None
    return Document(value if isinstance(value, dict) else None, name)
