"""Turns guards into the entries that `guard_rules` looks up. See docs/decisions/0103-guards.md.

A guard's ID is a hash of its content, so its entries never change, and one command switches a route from one guard to
another. An ID without entries denies.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

from orch_agent.ingress.desired import MAX_PATH_LENGTH
from orch_model.ingress.guard_syntax import is_valid_login
from orch_model.ingress.syntax import is_valid_path
from orch_proto.dispatcher_pb2 import AssignedGuard, ServiceEndpoints

_SALT: Final = re.compile(r"[A-Za-z0-9]{0,128}")
_DIGEST_BYTES: Final = 32
#: A request that has just read a route's previous entry must still find that guard.
_KEEP_S: Final = 1.0


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


def guard_id(service: ServiceEndpoints, host: str) -> str:
    """Returns the ID of a host's guard, or an empty string if the host is open."""
    if host not in service.guards:
        return ""
    return _hash(service.guards[host].SerializeToString(deterministic=True))


def of_service(service: ServiceEndpoints) -> str:
    """Returns the value of `RouteEntry.service_guards`."""
    if any(guard.login for guard in service.guards.values()):
        return "login"
    return "guard" if service.guards else ""


def owner_digest(owner: str) -> str:
    """Returns what stands for the owner of a service in the maps."""
    return _hash(owner.encode())


def main_key(name: str) -> str:
    """Returns the key of the entry that says which parts a guard has. It exists only while all the others do."""
    return f"{name}/parts"


def entries(name: str, guard: AssignedGuard) -> dict[str, str]:
    """Returns a guard's entries, with the main one last. A guard that is not valid has none."""
    try:
        keys = [f"allow/{prefix}" for text in guard.allow for prefix in _address_prefixes(text)]
    except ValueError:
        return {}
    if not _is_valid(guard):
        return {}
    keys += [f"password/{digest.hex().upper()}" for digest in guard.password_digests]
    keys += [f"public{path}/" for path in guard.public]
    login_owner = owner_digest(guard.login_owner) if guard.login_owner else "nobody"
    parts = ("allow" if guard.allow else "", guard.password_salt, guard.login, login_owner, guard.login_route_path)
    return {f"{name}/{key}": "on" for key in keys} | {main_key(name): ":".join(parts)}


def _is_valid(guard: AssignedGuard) -> bool:
    if guard.login and not is_valid_login(guard.login):
        return False
    if guard.password_digests and not guard.password_salt:
        return False
    return (
        bool(guard.allow or guard.password_salt or guard.login)
        and _SALT.fullmatch(guard.password_salt) is not None
        and all(len(digest) == _DIGEST_BYTES for digest in guard.password_digests)
        and all(map(is_valid_path, (guard.login_route_path, *guard.public)))
        and all(len(each) <= MAX_PATH_LENGTH for each in (guard.login, guard.login_route_path, *guard.public))
        and "" not in guard.public
    )


def _address_prefixes(text: str) -> list[str]:
    """Returns a range as up to eight prefixes in hex, each after the number of digits that its addresses have."""
    subnet = ip_network(text, strict=False)
    digits = (subnet.prefixlen + 3) // 4
    starts = (part.network_address.packed.hex().upper() for part in subnet.subnets(new_prefix=4 * digits))
    return [f"{len(start)}/{start[:digits]}" for start in starts]


class UnusedGuards:
    """Finds the entries of the guards that no route has named for a while."""

    def __init__(self) -> None:
        #: Set it when a route stops naming a guard.
        self.may_exist = True
        self._since_s: dict[str, float] = {}

    def expired(self, keys: Iterable[str], in_use: Iterable[str], now_s: float) -> list[str]:
        """Returns the keys to remove, given the IDs of the guards that routes name."""
        if not self.may_exist:
            return []
        used = set(in_use)
        names = {key: key.partition("/")[0] for key in keys}
        self._since_s = {name: self._since_s.get(name, now_s) for name in set(names.values()) - used}
        self.may_exist = bool(self._since_s)
        return [key for key, name in names.items() if now_s - self._since_s.get(name, now_s) >= _KEEP_S]
