"""The ``X-Registry-Auth`` header, which carries a client's registry credentials."""

from __future__ import annotations

import base64
import json

from orch import InvalidArgument
from orch_docker.documents import Document
from orch_gateway.docker.routing import ApiRequest
from orch_model.images.registries import registry_of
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


def header_login(request: ApiRequest, image: str) -> RegistryLogin | None:
    """Returns the request's credentials, if any. As in Docker, they apply to the image's registry.

    Raises:
        InvalidArgument: The header is malformed.
    """
    header = request.http.headers.get("X-Registry-Auth", "")
    try:
        auth = json.loads(base64.urlsafe_b64decode(f"{header}==") or "{}")  # some clients omit the padding
    except (ValueError, RecursionError):
        raise InvalidArgument("invalid X-Registry-Auth header", "it is not base64-encoded JSON") from None
    return parse_login(Document(auth, "X-Registry-Auth"), registry_of(image))
