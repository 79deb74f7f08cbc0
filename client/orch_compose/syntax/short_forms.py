"""Parses the short syntax of ports, host entries and commands.

The parsers take plain strings and raise ``ValueError`` with a user-facing message.
"""

import ipaddress
import re
import shlex
from typing import Final, NamedTuple

from orch_model.services.container_settings import HOST_GATEWAY

MAX_PORTS: Final = 1024  # the most ports in one range, because each port becomes a rule on every node
PROTOCOLS: Final = ("tcp", "udp", "sctp")
_RANGE = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?")


class Port(NamedTuple):
    """A mapping from a published port to a container port, ``target``.

    If ``published`` is 0, the cluster assigns one.
    """

    target: int
    published: int
    protocol: str
    host_ip: str


def parse_port_range(text: str) -> tuple[int, int]:
    """Returns the first and last port of ``80`` or ``80-82``."""
    match = _RANGE.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} is not a valid port or port range")
    first = int(match.group(1))
    last = int(match.group(2) or first)
    if last > 65535 or first == 0:
        raise ValueError(f"{text!r} is out of range (1 to 65535)")
    if last < first:
        raise ValueError(f"the range {text!r} ends before it starts")
    if last - first >= MAX_PORTS:
        raise ValueError(f"the range {text!r} is too large (at most {MAX_PORTS} ports)")
    return first, last


def parse_ports(text: str) -> list[Port]:
    """Parses a ``ports`` entry, ``[[address:]published:]target[/protocol]``, into one mapping per port of its range."""
    rest, slash, protocol = text.partition("/")
    protocol = protocol.lower() if slash else "tcp"
    if protocol not in PROTOCOLS:
        raise ValueError(f"the protocol {protocol!r} is unknown (known: {', '.join(PROTOCOLS)})")
    target_text, published_text, host_ip = _split_port(rest)
    return pair_ports(parse_port_range(target_text), published_text, protocol, host_ip)


def pair_ports(target: tuple[int, int], published_text: str, protocol: str, host_ip: str) -> list[Port]:
    """Returns the port mappings from the published port or range in `published_text` to the range `target`.

    `target` is (first, last). The two ranges must have the same size, unless there is a single target, which every
    published port then maps to. If `published_text` is "" or "0", the cluster assigns the ports.

    Raises:
        ValueError: `published_text` is invalid, or the sizes of the ranges differ.
    """
    target_first, target_last = target
    count = target_last - target_first + 1
    if published_text in ("", "0"):
        return [Port(target_first + index, 0, protocol, host_ip) for index in range(count)]
    first, last = parse_port_range(published_text)
    if count == 1 and last > first:
        return [Port(target_first, published, protocol, host_ip) for published in range(first, last + 1)]
    if last - first + 1 != count:
        raise ValueError(f"cannot map {last - first + 1} published ports to {count} targets")
    return [Port(target_first + index, first + index, protocol, host_ip) for index in range(count)]


def _split_port(text: str) -> tuple[str, str, str]:
    """Splits ``[[address:]published:]target`` into (target, published, address), with "" for the missing parts."""
    head, colon, target = text.rpartition(":")
    if not colon:
        return text, "", ""
    if not target:
        raise ValueError("the container port is missing after the last colon")
    host, _, published = head.rpartition(":")
    if not host:
        return target, published, ""
    return target, published, parse_ip_address(_unbracketed(host))


def _unbracketed(address: str) -> str:
    return address[1:-1] if address.startswith("[") and address.endswith("]") else address


def parse_ip_address(text: str) -> str:
    """Validates an IP address and returns its canonical form."""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid IP address") from error


def parse_extra_host(text: str) -> tuple[str, str]:
    """Parses an /etc/hosts entry written as ``name:address`` or ``name=address`` into (name, validated address)."""
    name, address = split_extra_host(text)
    if not name or not address:
        raise ValueError(f"{text!r} is not a valid host entry; expected name:address")
    return name, parse_host_address(address)


def split_extra_host(text: str) -> tuple[str, str]:
    """Splits ``name:address`` or ``name=address`` into (name, address), without validating either."""
    name, _, address = text.partition("=" if "=" in text else ":")
    return name.strip(), address.strip()


def parse_host_address(text: str) -> str:
    """Validates the address of an ``extra_hosts`` entry, and returns ``host-gateway`` or a canonical IP address.

    Brackets around an IPv6 address are optional.
    """
    if text == HOST_GATEWAY:
        return text
    return parse_ip_address(_unbracketed(text))


def split_command(text: str) -> list[str]:
    """Splits a command using POSIX shell quoting. ``#``, ``|`` and ``>`` have no special meaning."""
    lexer = shlex.shlex(text, posix=True, punctuation_chars=False)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return list(lexer)
    except ValueError as error:
        raise ValueError(f"cannot split it into arguments ({str(error).lower()})") from error
