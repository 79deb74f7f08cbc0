"""Parses manager addresses of the form ``HOST`` or ``HOST:PORT``."""

import ipaddress
import re
from dataclasses import dataclass
from typing import Final, override

from orch_proto import defaults
from orch_rpc.errors import InvalidArgument
from orch_support.text import is_decimal

_MAX_LENGTH: Final = 253 + 6  # a host name (RFC 1035, 2.3.4), a colon and a port
_HOST_NAME: Final = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*\.?")
_LAST_PORT: Final = 65_535


@dataclass(frozen=True, slots=True)
class Address:
    """The network address of a manager."""

    #: An IPv4 address, an IPv6 address without brackets, or a host name.
    host: str
    #: The mutual TLS port.
    port: int = defaults.MANAGER_PORT

    @override
    def __str__(self) -> str:
        """Returns ``HOST:PORT`` in the form that gRPC accepts."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def for_joining(self) -> Address:
        """The address of the join port, which serves nodes that have no certificate yet."""
        return Address(self.host, self.port + defaults.JOIN_PORT_OFFSET)

    @property
    def is_unspecified(self) -> bool:
        """Whether this is a wildcard address, which can be listened on but not advertised."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"


def parse_address(text: str, what: str = "the manager address") -> Address:
    """Parses an address.

    Args:
        text: ``HOST``, ``HOST:PORT`` or ``[IPV6]:PORT``.
        what: how error messages refer to the address.

    Raises:
        InvalidArgument: the text is not a valid address.
    """
    advice = f"write HOST or HOST:PORT, as in 10.0.0.5:{defaults.MANAGER_PORT}"
    if len(text) > _MAX_LENGTH or not text.isprintable():
        raise InvalidArgument(f"cannot use {what}", "it is too long or contains invalid characters", advice)
    host, port = _split(text)
    if not _is_host(host):
        raise InvalidArgument(f"cannot use {what} {text!r}", "the host is missing or invalid", advice)
    if not port:
        return Address(host)
    number = int(port) if is_decimal(port) else 0
    if not 0 < number <= _LAST_PORT - defaults.JOIN_PORT_OFFSET:
        why = f"{port!r} is not a port between 1 and {_LAST_PORT - defaults.JOIN_PORT_OFFSET}"
        raise InvalidArgument(f"cannot use {what} {text!r}", why, advice)
    return Address(host, number)


def _split(text: str) -> tuple[str, str]:
    """Splits ``HOST[:PORT]`` into (host, port). The port is "" if absent, and both are "" for malformed text."""
    if text.startswith("["):
        host, closed, rest = text[1:].partition("]")
        is_well_formed = closed and (not rest or rest.startswith(":"))
        return (host, rest[1:]) if is_well_formed else ("", "")
    if text.count(":") > 1:  # a bare IPv6 address, which can only have a port if it is in brackets
        return text, ""
    host, separator, port = text.partition(":")
    return (host, port) if port or not separator else ("", "")


def _is_host(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        # A string of only digits and dots is a mistyped IP address, not a host name.
        return bool(_HOST_NAME.fullmatch(host)) and not re.fullmatch(r"[0-9.]+", host)
    return True
