"""Addresses by family, in messages that hold those of both in one list."""

from __future__ import annotations

from collections.abc import Iterable


def by_family(addresses: Iterable[str]) -> tuple[str, str]:
    """The first IPv4 and the first IPv6 address, without prefix length; empty for what there is not."""
    found = {False: "", True: ""}
    for address in addresses:
        bare = address.partition("/")[0]
        found[":" in bare] = found[":" in bare] or bare
    return found[False], found[True]
