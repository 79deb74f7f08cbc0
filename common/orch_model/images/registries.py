"""Registry names, and the names under which nodes receive registry logins."""

import hashlib
import re
from typing import Final

from orch_proto import defaults

DEFAULT_REGISTRY: Final = "docker.io"
_DEFAULT_ALIAS: Final = "index.docker.io"
_LOGIN_PREFIX: Final = "login."


def registry_of(image: str) -> str:
    """Returns an image's registry: the first component if it looks like a host, otherwise Docker Hub."""
    first, slash, _ = image.partition("/")
    looks_like_host = first == "localhost" or any(mark in first for mark in ".:[") or first != first.lower()
    if slash and looks_like_host:
        return DEFAULT_REGISTRY if first == _DEFAULT_ALIAS else first
    return DEFAULT_REGISTRY


def login_name(registry: str, owner: str = "") -> str:
    """Returns the name of the secret in which nodes receive the login for a registry.

    `owner` is the stack or service that the login belongs to, or empty for a login of the whole cluster.
    """
    prefix = f"{owner}_{_LOGIN_PREFIX}" if owner else _LOGIN_PREFIX
    plain = re.sub(r"[^A-Za-z0-9.-]", "_", registry).strip("_")
    if len(prefix) + len(plain) > defaults.SECRET_NAME_LENGTH:
        plain = hashlib.sha256(registry.encode()).hexdigest()[:12]
    return prefix + plain
