"""Protects the web UI from other sites, with checks of Host and Origin and with security headers.

The headers also keep the web UI from loading anything from other sites.
"""

import ipaddress
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web

_HOST: Final = re.compile(r"(?:([a-z0-9_.-]+)|\[([0-9a-f:.]+)\])(?::[0-9]{1,5})?")
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Server": "orch",
}


class Origins:
    """Checks the Host and Origin headers of requests against the addresses that the web UI is served at.

    Args:
        names: the DNS names of this machine.
        public_url: the origin of a proxy in front of the web UI, or an empty string.
    """

    def __init__(self, names: Iterable[str] = (), public_url: str = "") -> None:
        self.names = sorted({name.lower() for name in ("localhost", urlsplit(public_url).hostname, *names) if name})
        self._public_url = public_url

    def check_host(self, request: web.Request) -> None:
        """Refuses a request whose Host is neither an IP address nor a known name, to prevent DNS rebinding.

        Any port is accepted, because tunnels change the port.
        """
        found = _HOST.fullmatch(request.headers.get("Host", "").lower())
        name = (found[1] or found[2]) if found else ""
        if name not in self.names:
            try:
                ipaddress.ip_address(name)
            except ValueError:
                text = "orch does not serve its web UI under this name. Use an IP address, or set orchd's --ui-url.\n"
                text += "A proxy must pass on the browser's Host header.\n"
                raise web.HTTPMisdirectedRequest(text=text) from None

    def check_origin(self, request: web.Request) -> None:
        """Refuses a request whose Origin is not the web UI itself, to prevent cross-site requests.

        Another port on the same host counts as another site.
        """
        origin = request.headers.get("Origin")
        if not origin or origin not in (f"{request.scheme}://{request.host}", self._public_url):
            raise web.HTTPForbidden(text="The request comes from another site. Behind a proxy, set orchd's --ui-url.\n")
