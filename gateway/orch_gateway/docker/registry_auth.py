"""Reads a client's registry credentials from the headers ``X-Registry-Auth`` and ``X-Registry-Config``."""

import base64
import json

from orch_docker.documents import Document
from orch_gateway.docker.routing import ApiRequest
from orch_model.images.registries import DEFAULT_REGISTRY, registry_of
from orch_proto.node_pb2 import RegistryLogin


def parse_login(auth: Document, registry: str) -> RegistryLogin | None:
    """Returns the credentials in Docker's ``AuthConfig`` JSON, or None if it contains none.

    Raises:
        InvalidDocumentError: it contains only a bearer token, which orch cannot use.
    """
    username, password, token = auth.text("username"), auth.text("password"), auth.text("identitytoken")
    if token or (username and password):
        return RegistryLogin(registry=registry, username=username, password=password, identity_token=token)
    if auth.text("registrytoken"):
        raise auth.error("registrytoken", "it is not supported; send a user name and password, or an identity token")
    return None


def registry_at(address: str) -> str:
    """Returns the registry's name for a login's server address, such as ``https://index.docker.io/v1/``."""
    host = address.rpartition("://")[2].partition("/")[0] or DEFAULT_REGISTRY
    # `registry_of` would treat a host without a dot as a Docker Hub user name, and Docker Hub must not get this
    # password.
    return registry_of(f"{host}/") if "." in host else host


def header_login(request: ApiRequest, image: str) -> RegistryLogin | None:
    """Returns the credentials in the ``X-Registry-Auth`` header, or None if there are none.

    As in Docker, they apply to the registry of `image`.
    """
    return parse_login(_header(request, "X-Registry-Auth"), registry_of(image))


def build_logins(request: ApiRequest) -> list[RegistryLogin]:
    """Returns the credentials for base images from a build request's ``X-Registry-Config`` header."""
    config = _header(request, "X-Registry-Config")
    return [login for address in config.raw if (login := parse_login(config.child(address), registry_at(address)))]


def _header(request: ApiRequest, name: str) -> Document:
    """Decodes a header that contains base64-encoded JSON.

    As in Docker, a malformed header counts as an empty object, because some clients send a placeholder word.
    """
    # Clients use either of Base64's alphabets, with or without padding.
    encoded = request.http.headers.get(name, "").replace("+", "-").replace("/", "_")
    try:
        value = json.loads(base64.urlsafe_b64decode(encoded))
    except ValueError, RecursionError:
        value = None
    return Document(value if isinstance(value, dict) else None, name)
