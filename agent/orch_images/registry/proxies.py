"""Chooses the HTTP proxy for a URL by the rules that Docker follows (Go's `httpproxy` package)."""

import ipaddress
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

from urllib3.util import parse_url

from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import SettingsInvalid
from orch_images.registry.settings import is_loopback

_DEFAULT_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """An HTTP proxy."""

    #: The scheme, host and port, without credentials.
    url: str
    credentials: Credentials | None = field(repr=False)


def proxy_for(url: str, environment: Mapping[str, str]) -> HttpProxy | None:
    """Returns the proxy for `url`, or None to connect directly. Loopback is always direct.

    Raises:
        SettingsInvalid: the variable for the URL's scheme is not a valid proxy URL.
    """

    def variable(name: str) -> str:
        return (environment.get(name) or environment.get(name.lower(), "")).strip()

    target = parse_url(url)
    if target.scheme not in _DEFAULT_PORTS or not target.host or is_loopback(target.host):
        return None
    name = f"{target.scheme.upper()}_PROXY"
    value = variable(name)
    host = target.host.strip("[]")
    port = target.port or _DEFAULT_PORTS[target.scheme]
    exceptions = variable("NO_PROXY").lower().split(",")
    if not value or any(_matches(rule.strip(), host, port) for rule in exceptions):
        return None
    with suppress(ValueError):  # Replace the parser's error, whose message would reveal the password.
        proxy = parse_url(value if "://" in value else f"http://{value}")
        if proxy.scheme in _DEFAULT_PORTS and proxy.host:
            user, _, password = (proxy.auth or "").partition(":")
            credentials = Credentials(unquote(user), unquote(password)) if proxy.auth else None
            return HttpProxy(f"{proxy.scheme}://{proxy.netloc}", credentials)
    raise SettingsInvalid(
        f"cannot use {name} on the node: it is not a valid http:// or https:// URL; "
        "set it to http://[USER:PASSWORD@]HOST:PORT with special characters percent-encoded, and restart orchd"
    )


def _matches(rule: str, host: str, port: int) -> bool:
    """Returns whether one entry of NO_PROXY covers the host and port."""
    if rule in ("*", host):
        return True
    rule = rule.removesuffix(f":{port}").strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return bool(rule) and (host == rule or host.endswith(f".{rule.lstrip('*.')}"))
    try:
        return address in ipaddress.ip_network(rule, strict=False)
    except ValueError:
        return False
