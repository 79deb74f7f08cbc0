"""Reads and validates the settings for trusted proxies and load balancers in front of a cluster."""

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import Final

from orch_proto.specs_pb2 import IngressConfig

#: Marks a network's name in ``--trusted-proxies``.
NETWORK_PREFIX: Final = "network:"


def proxy_names(config: IngressConfig) -> list[str]:
    """Returns the trusted proxies as ``--trusted-proxies`` takes them."""
    return [*config.trusted_proxies, *(NETWORK_PREFIX + each.name for each in config.trusted_networks)]


def proxy_protocol_sources(config: IngressConfig) -> list[str]:
    """Returns the address ranges whose connections start with a PROXY protocol header.

    These are the configured sources and the trusted proxy ranges within them, or all trusted proxies if no sources are
    configured. The list is empty if the PROXY protocol is off.
    """
    if not config.proxy_protocol:
        return []
    sources = config.proxy_protocol_sources
    if not sources:
        return list(config.trusted_proxies)
    return list(dict.fromkeys([*sources, *within(config.trusted_proxies, sources)]))


def former_balancers(before: IngressConfig, after: IngressConfig) -> list[str]:
    """Returns the address ranges that no longer send a PROXY header after a change, but are still trusted.

    If such a load balancer passes TCP through, its clients can forge their addresses, so the user is warned.
    """
    sources = proxy_protocol_sources(before)
    trusted = {*within(sources, after.trusted_proxies), *within(after.trusted_proxies, sources)}
    return sorted(trusted.difference(within(trusted, proxy_protocol_sources(after))))


def within(texts: Iterable[str], ranges: Iterable[str]) -> Iterator[str]:
    """Yields the addresses and CIDR ranges in `texts` that lie within one of `ranges`.

    Entries of either list that are not addresses or ranges are ignored.
    """
    outer = [ip_network(text) for text in ranges if _is_address_range(text)]
    for text in filter(_is_address_range, texts):
        inner = ip_network(text)
        if any(each.prefixlen <= inner.prefixlen and inner.network_address in each for each in outer):
            yield text


def _is_address_range(text: str) -> bool:
    # ipaddress also accepts a netmask, and an IPv6 zone with almost any text.
    if not re.fullmatch(r"[0-9a-fA-F:.]+(/[0-9]+)?", text):
        return False
    try:
        ip_network(text)
    except ValueError:
        return False
    return True


def proxy_problems(config: IngressConfig) -> Iterator[str]:
    """Yields an error message for each invalid setting of the trusted proxies and the PROXY protocol."""
    for text in config.trusted_proxies:
        if not _is_address_range(text):
            yield f"the trusted proxy {text!r} is not an address, a range such as 192.0.2.0/24, or network:NAME"
    if config.proxy_protocol and not config.trusted_proxies:
        yield "the PROXY protocol needs the balancer's address in --trusted-proxies (--no-proxy-protocol turns it off)"
        return
    trusted = set(within(config.proxy_protocol_sources, config.trusted_proxies))
    for text in config.proxy_protocol_sources:
        if text not in trusted:
            yield f"{text!r} in --proxy-protocol is not an address or a range within --trusted-proxies"
