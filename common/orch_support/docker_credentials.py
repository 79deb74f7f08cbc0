"""Reads the registry credentials that `docker login` and compatible tools store on this machine.

Every lookup reads `$DOCKER_CONFIG/config.json`, by default `~/.docker/config.json`. It supports `auths` entries and
credential helpers (`credHelpers`, `credsStore`), which are programs named docker-credential-NAME.
"""

import base64
import binascii
import json
import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

_FILE_BYTES = 1024 * 1024
_HELPER_NAME = re.compile(r"[A-Za-z0-9._-]+\Z")
_HELPER_TIMEOUT_S = 20.0
#: Docker stores the credentials for Docker Hub under a URL, and all others under the name of the registry.
_KEYS = {"docker.io": "https://index.docker.io/v1/"}
#: A helper returns this user name when the secret is an identity token.
_TOKEN_USER = "<token>"  # noqa: S105 -- not a secret


class DockerConfigError(Exception):
    """Raised when Docker's config.json or its credential helper is unusable. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The credentials for one registry: a user name and password, or an identity token."""

    username: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)


def find(registry: str, path: Path | None = None) -> Credentials | None:
    """Returns the stored credentials for a registry, or None if there are none.

    Raises:
        DockerConfigError: the configuration file or its credential helper is unusable.
    """
    path = path or Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    try:
        with path.open("rb") as file:
            document = json.loads(file.read(_FILE_BYTES))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise DockerConfigError(f"cannot use {path}: {error}; fix it, or log in again") from error
    if not isinstance(document, dict):
        raise DockerConfigError(f"cannot use {path}: it is not a JSON object; log in again")
    key = _KEYS.get(registry, registry)
    helper = _table(document, "credHelpers").get(key) or document.get("credsStore")
    found = _from_helper(str(helper), key) if helper else None
    if found:
        return found
    entry = _table(document, "auths").get(key) or _table(document, "auths").get(f"https://{key}")
    return _from_entry(path, registry, entry) if isinstance(entry, dict) else None


def _table(document: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    value = document.get(key)
    return value if isinstance(value, dict) else {}


def _from_entry(path: Path, registry: str, entry: Mapping[str, Any]) -> Credentials | None:
    token = entry.get("identitytoken")
    if isinstance(token, str) and token:
        return Credentials(identity_token=token)
    auth = entry.get("auth")
    if isinstance(auth, str) and auth:
        try:
            username, colon, password = base64.b64decode(auth, validate=True).decode().partition(":")
        except (binascii.Error, UnicodeDecodeError) as error:
            raise DockerConfigError(f"cannot use {path}: auth of {registry} is not base64; log in again") from error
        if not colon:
            raise DockerConfigError(f"cannot use {path}: auth of {registry} has no password; log in again")
        return Credentials(username, password)
    name, secret = entry.get("username"), entry.get("password")
    return Credentials(name, secret) if isinstance(name, str) and isinstance(secret, str) else None


def _from_helper(name: str, key: str) -> Credentials | None:
    program = f"docker-credential-{name}"
    if not _HELPER_NAME.match(name):
        raise DockerConfigError(f"cannot run the credential helper {program!r}: it is not a valid program name")
    try:
        result = subprocess.run(
            [program, "get"], input=key.encode(), capture_output=True, timeout=_HELPER_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DockerConfigError(f"cannot run the credential helper {program}: {error}; install or remove it") from error
    if result.returncode != 0:
        return None  # Credential helpers exit with an error if they have no credentials for the registry.
    try:
        response = json.loads(result.stdout[:_FILE_BYTES])
        username, secret = str(response["Username"]), str(response["Secret"])
    except ValueError, KeyError, TypeError:
        raise DockerConfigError(f"the credential helper {program} returned invalid output; fix or remove it") from None
    return Credentials(identity_token=secret) if username == _TOKEN_USER else Credentials(username, secret)
