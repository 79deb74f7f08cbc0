"""Turns access rules into the entries that `access_checks` looks up. See docs/decisions/0103-access-rules.md.

The ID of a host's access rules is a hash of their content, so their entries never change, and one command switches a
route to other rules. An ID without entries denies.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

from orch_agent.ingress.desired import MAX_PATH_LENGTH
from orch_model.ingress.access_rule_syntax import is_valid_forward_auth
from orch_model.ingress.syntax import is_valid_path
from orch_proto.dispatcher_pb2 import AssignedAccessRules, ServiceEndpoints

_SALT: Final = re.compile(r"[A-Za-z0-9]{0,128}")
_DIGEST_BYTES: Final = 32
#: A request that has just read a route's previous entry must still find those access rules.
_KEEP_S: Final = 1.0
#: The values of `RouteEntry.service_protection`. They keep their old words, which the maps of a running proxy have.
HAS_FORWARD_AUTH: Final = "login"
_HAS_ACCESS_RULES: Final = "guard"


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


def rules_id(service: ServiceEndpoints, host: str) -> str:
    """Returns the ID of a host's access rules, or an empty string if the host is open."""
    if host not in service.protected_hosts:
        return ""
    return _hash(service.protected_hosts[host].SerializeToString(deterministic=True))


def of_service(service: ServiceEndpoints) -> str:
    """Returns the value of `RouteEntry.service_protection`."""
    if any(rules.forward_auth for rules in service.protected_hosts.values()):
        return HAS_FORWARD_AUTH
    return _HAS_ACCESS_RULES if service.protected_hosts else ""


def owner_digest(owner: str) -> str:
    """Returns what stands for the owner of a service in the maps."""
    return _hash(owner.encode())


def main_key(name: str) -> str:
    """Returns the key of the entry that says which rules a host has. It exists only while all the others do."""
    return f"{name}/parts"


def entries(name: str, rules: AssignedAccessRules) -> dict[str, str]:
    """Returns the entries of a host's access rules, with the main one last. Rules that are not valid have none."""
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
    """Returns a range as up to eight prefixes in hex, each after the number of digits that its addresses have."""
    subnet = ip_network(text, strict=False)
    digits = (subnet.prefixlen + 3) // 4
    starts = (part.network_address.packed.hex().upper() for part in subnet.subnets(new_prefix=4 * digits))
    return [f"{len(start)}/{start[:digits]}" for start in starts]


class UnusedAccessRules:
    """Finds the entries of the access rules that no route has named for a while."""

    def __init__(self) -> None:
        #: Set it when a route stops naming its access rules.
        self.may_exist = True
        self._since_s: dict[str, float] = {}

    def expired(self, keys: Iterable[str], in_use: Iterable[str], now_s: float) -> list[str]:
        """Returns the keys to remove, given the IDs of the access rules that routes name."""
        if not self.may_exist:
            return []
        used = set(in_use)
        names = {key: key.partition("/")[0] for key in keys}
        self._since_s = {name: self._since_s.get(name, now_s) for name in set(names.values()) - used}
        self.may_exist = bool(self._since_s)
        return [key for key, name in names.items() if now_s - self._since_s.get(name, now_s) >= _KEEP_S]
