"""Parses and validates the values in a route's access rules, such as `allow_ips` and `forward_auth`.

Clients normalise these values, and managers and nodes accept only the normalised form.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from orch_model.ingress.parsing import parse_host, parse_path
from orch_model.ingress.syntax import is_valid_path, is_wildcard
from orch_model.x_orch_syntax import FALSE_WORDS, TRUE_WORDS
from orch_proto.types_pb2 import AccessRules

#: The characters of an address range. This is stricter than `ipaddress`, which also accepts netmasks, and IPv6 zones
#: with any characters.
_RANGE: Final = re.compile(r"[0-9A-Fa-f:.]+(/[0-9]{1,3})?")
_NOT_A_RANGE: Final = "expected one address or range, such as 203.0.113.7, 203.0.113.0/24 or 2001:db8::/32"
_QUERY: Final = re.compile(r"([-._~A-Za-z0-9=&]|%[0-9A-Fa-f]{2})*")


def parse_range(text: str) -> str:
    """Returns an address or range in CIDR notation. Raises ValueError if it is not valid."""
    if "," in text:
        raise ValueError("write several addresses as a list, such as [203.0.113.7, 10.0.0.0/8]")
    if not _RANGE.fullmatch(text.strip()):
        raise ValueError(_NOT_A_RANGE)
    try:
        given = ipaddress.ip_interface(text.strip())
    except ValueError:
        raise ValueError(_NOT_A_RANGE) from None
    network = given.network
    if given.ip != network.network_address:
        raise ValueError(f"write {given.ip} for one address, or {network} for the whole range")
    # The proxy sees an IPv4 client by its IPv4 address, so convert an IPv4-mapped IPv6 range.
    if isinstance(given, ipaddress.IPv6Interface) and given.ipv4_mapped is not None:
        return f"{given.ipv4_mapped}/{network.prefixlen - 96}"
    return str(network)


def parse_public_path(text: str) -> str:
    """Parses and normalises an entry of `public_paths`, the paths that are exempt from a host's access rules.

    Raises:
        ValueError: the path is not valid, or would cover the whole host.
    """
    if text.lower() in TRUE_WORDS | FALSE_WORDS:
        raise ValueError("it lists the paths that are exempt from the access rules, such as /hooks")
    path = parse_path(text)
    if not path:
        raise ValueError("it would open the whole host: write a path such as /hooks, or remove the access rules")
    return path


def parse_forward_auth(text: str) -> str:
    """Parses the address of a forward-auth service, and returns it normalised as ``HOST[/PATH[?QUERY]]``.

    A trailing slash is kept, because it can matter to the forward-auth service.

    Raises:
        ValueError: the address is not valid.
    """
    if text.lower() in TRUE_WORDS | FALSE_WORDS:
        raise ValueError("it is not a switch: write an address such as auth.example.com/verify, or remove forward_auth")
    address, _, query = re.sub(r"(?i)^https?://", "", text.strip()).partition("?")
    name, _, path = address.partition("/")
    if not name or ":" in name or is_wildcard(parse_host(name)):
        raise ValueError("expected one host that orch routes, without a port, such as auth.example.com/verify")
    if not is_valid_path(f"/{path}".removesuffix("/")):
        raise ValueError("a path such as /verify has letters, digits and -._~ between slashes")
    if not _QUERY.fullmatch(query):
        raise ValueError("a query has letters, digits and -._~=&: escape other characters, such as a comma as %2C")
    host = parse_host(name)
    target = f"{path}?{query}" if query else path
    return f"{host}/{target}" if target else host


def is_valid_forward_auth(text: str) -> bool:
    """Returns whether a text is a forward-auth address in normal form."""
    return not any(_value_problems("forward_auth", [text], parse_forward_auth))


def access_rule_problems(rules: AccessRules) -> Iterator[str]:
    """Yields an error message for each problem with the access rules that a route declares.

    Each message is the rest of a sentence that starts with the route's name.
    """
    if not (rules.allow_ips or rules.basic_auth or rules.basic_auth_id or rules.forward_auth):
        found = "has public_paths but no access rules" if rules.public_paths else "has empty access rules"
        yield f"{found}, so all of it is open: add allow_ips, basic_auth or forward_auth"
    yield from _value_problems("allow_ips", rules.allow_ips, parse_range)
    yield from _value_problems("public_paths", rules.public_paths, parse_public_path)
    if rules.forward_auth:
        yield from _value_problems("forward_auth", [rules.forward_auth], parse_forward_auth)


def _value_problems(key: str, values: Iterable[str], parse: Callable[[str], str]) -> Iterator[str]:
    for value in values:
        try:
            if (normal := parse(value)) != value:
                yield f"cannot have {key} {value!r}: write {normal}"
        except ValueError as error:
            yield f"cannot have {key} {value!r}: {error}"
