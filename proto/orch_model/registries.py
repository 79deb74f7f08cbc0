"""What the cluster keeps logins for registries under; the command line and the managers must agree on it."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from orch_proto import defaults

DEFAULT_REGISTRY: Final = "docker.io"
_DEFAULT_ALIAS: Final = "index.docker.io"
_MARK: Final = "login."


def registry_of(image: str) -> str:
    """The registry of an image's name: its first part, if that could not be a repository's."""
    first, slash, _ = image.partition("/")
    if slash and (first == "localhost" or any(mark in first for mark in ".:[") or first != first.lower()):
        return DEFAULT_REGISTRY if first == _DEFAULT_ALIAS else first
    return DEFAULT_REGISTRY


def login_name(registry: str, stack: str = "") -> str:
    """Name of the secret that holds a login: of a stack, or without one of the whole cluster."""
    prefix = f"{stack}_{_MARK}" if stack else _MARK
    plain = re.sub(r"[^A-Za-z0-9.-]", "_", registry).strip("_")
    if len(prefix) + len(plain) > defaults.SECRET_NAME_LENGTH:
        plain = hashlib.sha256(registry.encode()).hexdigest()[:12]
    return prefix + plain


def stack_of(name: str) -> str:
    """The stack in a login's name; empty for one of the whole cluster."""
    return name.rpartition(f"_{_MARK}")[0]


def is_cluster_login(name: str) -> bool:
    """Whether a secret of this name would hold a login of the whole cluster."""
    return name.startswith(_MARK)
