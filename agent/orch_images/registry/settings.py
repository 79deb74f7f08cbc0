"""The node's registry configuration: mirrors, certificate authorities and insecure registries.

It is read from the optional file `/etc/orch/registries.yml`, or from the path in `ORCH_REGISTRIES_FILE`:

    docker.io:
      mirrors: [https://mirror.example.com]
    registry.example.com:5000:
      ca: /etc/orch/example-ca.pem
    old.example.com:
      insecure: true      # skip certificate verification and allow plain HTTP
    localhost:5000:
      allow_local: true   # it may refer to addresses that only this node can reach
"""

import ipaddress
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import urlsplit

import yaml

from orch_images.reference import DEFAULT_REGISTRY
from orch_images.registry.errors import SettingsInvalid
from orch_kernel.private_root import outside

DEFAULT_FILE = Path("/etc/orch/registries.yml")
FILE_VARIABLE = "ORCH_REGISTRIES_FILE"
_FILE_BYTES = 1024 * 1024
_KEYS = {"mirrors", "insecure", "ca", "allow_local"}
#: Registries whose API host differs from their name.
_HOSTS = {DEFAULT_REGISTRY: "registry-1.docker.io"}


@dataclass(frozen=True, slots=True)
class RegistryEndpoint:
    """A URL that serves a registry's images, either the registry itself or a mirror, with its TLS settings."""

    #: The scheme, host and optional path, without a trailing slash.
    url: str
    #: Whether the server's certificate is verified.
    verify: bool = True
    #: The path of a CA bundle; empty for the system's.
    ca: str = ""
    #: The registry name under which the endpoint's credentials are looked up.
    registry: str = ""
    #: Whether the endpoint may redirect or refer to addresses that only this node can reach, such as its loopback.
    allow_local: bool = False
    #: If a registry or mirror referred the client to `url`, the URL of that registry or mirror; otherwise empty.
    referrer: str = ""

    @property
    def own_url(self) -> str:
        """The URL of the registry or mirror that a user or administrator chose, even after a referral elsewhere."""
        return self.referrer or self.url

    def referring_to(self, url: str) -> RegistryEndpoint:
        """Returns a copy of this endpoint for a token server or another registry to which it refers the client.

        The copy keeps the settings, and records the original URL as its `referrer`.
        """
        return replace(self, url=url, referrer=self.own_url)


@dataclass(frozen=True, slots=True)
class RegistrySettings:
    """The settings for one registry."""

    mirrors: tuple[str, ...] = ()
    insecure: bool = False
    ca: str = ""
    allow_local: bool = False


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings for all registries."""

    registries: Mapping[str, RegistrySettings] = field(default_factory=dict)

    def endpoints(self, registry: str, *, with_mirrors: bool = True) -> tuple[RegistryEndpoint, ...]:
        """Returns the endpoints to try in order: the mirrors, then the registry itself.

        As in Docker, a registry on loopback may use plain HTTP.
        """
        configured = self.registries.get(registry, RegistrySettings())
        found: list[RegistryEndpoint] = []
        if with_mirrors:
            for mirror in configured.mirrors:
                host = urlsplit(mirror).netloc
                own = self.registries.get(host, RegistrySettings())
                found.append(RegistryEndpoint(mirror.rstrip("/"), not own.insecure, own.ca, host, own.allow_local))
        host = _HOSTS.get(registry, registry)
        insecure = configured.insecure or is_loopback(registry)
        found.append(RegistryEndpoint(f"https://{host}", not insecure, configured.ca, registry, configured.allow_local))
        if insecure:
            found.append(RegistryEndpoint(f"http://{host}", registry=registry, allow_local=configured.allow_local))
        return tuple(found)


def read_settings(path: Path | None = None) -> Settings:
    """Reads the configuration file. A missing file yields the defaults.

    Raises:
        SettingsInvalid: the file is unreadable or invalid.
    """
    path = path or Path(os.environ.get(FILE_VARIABLE) or DEFAULT_FILE)
    try:
        with outside(lambda: path.open("rb")) as file:
            raw = file.read(_FILE_BYTES + 1)
        if len(raw) > _FILE_BYTES:
            raise SettingsInvalid(f"cannot use {path}: it is larger than {_FILE_BYTES} bytes; shorten it")
        document = yaml.safe_load(raw)
    except FileNotFoundError:
        return Settings()
    except (OSError, yaml.YAMLError, RecursionError) as error:
        raise SettingsInvalid(f"cannot use {path}: {' '.join(str(error).split())}; fix the file") from error
    if document is None:
        return Settings()
    if not isinstance(document, dict):
        raise _invalid(path, "it is not a mapping of registries")
    return Settings({_host(path, name): _registry(path, name, value) for name, value in document.items()})


def _host(path: Path, name: object) -> str:
    if not isinstance(name, str) or "/" in name or not name:
        raise _invalid(path, f"{name!r} is not a valid registry name such as registry.example.com:5000")
    return name


def _registry(path: Path, name: str, value: object) -> RegistrySettings:
    if not isinstance(value, dict) or not set(value) <= _KEYS:
        raise _invalid(path, f"{name} may only have the keys {', '.join(sorted(_KEYS))}")
    mirrors = value.get("mirrors", [])
    if not isinstance(mirrors, list) or not all(map(_is_http_url, mirrors)):
        raise _invalid(path, f"mirrors of {name} is not a list of https:// addresses")
    insecure = value.get("insecure", False)
    authority = value.get("ca", "")
    allow_local = value.get("allow_local", False)
    if not isinstance(insecure, bool) or not isinstance(allow_local, bool) or not isinstance(authority, str):
        raise _invalid(path, f"{name}: allow_local and insecure must be true or false, and ca must be a file name")
    return RegistrySettings(tuple(mirrors), insecure, authority, allow_local)


def _is_http_url(value: object) -> bool:
    if not isinstance(value, str):
        return False
    url = urlsplit(value)
    return url.scheme in ("https", "http") and bool(url.netloc)


def _invalid(path: Path, reason: str) -> SettingsInvalid:
    return SettingsInvalid(f"cannot use {path}: {reason}; fix the file")


def is_loopback(registry: str) -> bool:
    """Returns whether a host, with or without a port, is this machine's loopback."""
    host = registry.rsplit(":", 1)[0] if not registry.endswith("]") else registry
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
