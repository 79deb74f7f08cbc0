"""Converts access rules into the entries of the HAProxy map that the rules in `access_checks` look up.

The ID of a host's access rules is a hash of their content, and is the prefix of all their keys. So entries never
change, and a single command switches a route to different access rules. If a route refers to an ID that has no entries,
all its requests are denied. See docs/decisions/0103-access-rules.md.
"""

import hashlib
import re
from ipaddress import ip_network
from typing import Final

from orch_agent.ingress.desired import MAX_PATH_LENGTH
from orch_model.ingress.access_rule_syntax import is_valid_forward_auth
from orch_model.ingress.syntax import is_valid_path
from orch_proto.dispatcher_pb2 import AssignedAccessRules, ServiceEndpoints

_SALT: Final = re.compile(r"[A-Za-z0-9]{0,128}")
_DIGEST_BYTES: Final = 32
#: The values of `RouteEntry.service_protection`. The strings keep their old wording, because the maps of a running
#: proxy contain them.
HAS_FORWARD_AUTH: Final = "login"
_HAS_ACCESS_RULES: Final = "guard"


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


def rules_id(service: ServiceEndpoints, host: str) -> str:
    """Returns the ID of a host's access rules, which is a hash of their content, or "" if the host has none."""
    if host not in service.protected_hosts:
        return ""
    return _hash(service.protected_hosts[host].SerializeToString(deterministic=True))


def of_service(service: ServiceEndpoints) -> str:
    """Returns the strongest protection that any host of a service has, for `RouteEntry.service_protection`.

    The result stands for forward auth, for other access rules, or for no protection (an empty string).
    """
    if any(rules.forward_auth for rules in service.protected_hosts.values()):
        return HAS_FORWARD_AUTH
    return _HAS_ACCESS_RULES if service.protected_hosts else ""


def owner_digest(owner: str) -> str:
    """Returns the hash that identifies a service's owner in HAProxy's maps."""
    return _hash(owner.encode())


def main_key(name: str) -> str:
    """Returns the map key of the main entry of the access rules whose ID is `name`.

    The main entry says which checks apply: IP allowlist, basic auth or forward auth. It exists only while all other
    entries of those access rules exist.
    """
    return f"{name}/parts"


def entries(name: str, rules: AssignedAccessRules) -> dict[str, str]:
    """Returns the HAProxy map entries for the access rules whose ID is `name`.

    There is an entry for each allowed address prefix, password digest and public path, followed by the main entry (see
    `main_key`). Invalid rules produce no entries, so the proxy denies all requests.
    """
    try:
        keys = [f"allow/{prefix}" for text in rules.allow_ips for prefix in _address_prefixes(text)]
    except ValueError:
        return {}
    if not _is_valid(rules):
        return {}
    keys += [f"password/{digest.hex().upper()}" for digest in rules.password_digests]
    keys += [f"public{path}/" for path in rules.public_paths]
    forward_auth_owner = owner_digest(rules.forward_auth_owner) if rules.forward_auth_owner else "nobody"
    parts = (
        "allow" if rules.allow_ips else "",
        rules.password_salt,
        rules.forward_auth,
        forward_auth_owner,
        rules.forward_auth_route_path,
    )
    return {f"{name}/{key}": "on" for key in keys} | {main_key(name): ":".join(parts)}


def _is_valid(rules: AssignedAccessRules) -> bool:
    if rules.forward_auth and not is_valid_forward_auth(rules.forward_auth):
        return False
    if rules.password_digests and not rules.password_salt:
        return False
    return (
        bool(rules.allow_ips or rules.password_salt or rules.forward_auth)
        and _SALT.fullmatch(rules.password_salt) is not None
        and all(len(digest) == _DIGEST_BYTES for digest in rules.password_digests)
        and all(map(is_valid_path, (rules.forward_auth_route_path, *rules.public_paths)))
        and all(
            len(each) <= MAX_PATH_LENGTH
            for each in (rules.forward_auth, rules.forward_auth_route_path, *rules.public_paths)
        )
        and "" not in rules.public_paths
    )


def _address_prefixes(text: str) -> list[str]:
    """Converts an IP range into up to eight hexadecimal prefixes, which HAProxy can match as strings.

    Each has the form ``DIGITS/PREFIX``, where DIGITS is the length of a full address: 8 for IPv4 and 32 for IPv6.
    """
    subnet = ip_network(text, strict=False)
    digits = (subnet.prefixlen + 3) // 4
    starts = (part.network_address.packed.hex().upper() for part in subnet.subnets(new_prefix=4 * digits))
    return [f"{len(start)}/{start[:digits]}" for start in starts]
