"""The user in whose name a proxy makes its calls."""

from __future__ import annotations

from dataclasses import dataclass, field

from orch._connection.connection import Metadata
from orch_rpc.callers import UserRole, act_as


@dataclass(frozen=True, slots=True)
class Principal:
    """A user whom a proxy has authenticated. Calls in their name have their rights and appear in the audit log."""

    #: The name in the audit log.
    name: str
    #: What the user may do.
    role: UserRole
    #: The user's team, as the certificate or the socket states it. That may be the team's `former_prefix`.
    team: str = ""
    #: Where the user connected from, for the audit log.
    address: str = field(default="", compare=False)
    #: The serial number of the user's certificate, in hexadecimal. Managers refuse calls once it is revoked.
    serial: str = ""


def acting_as(user: Principal | None) -> Metadata:
    """Returns the metadata for calls in a user's name. Only Unix sockets accept it."""
    return act_as(user.name, user.role, user.team, user.address, user.serial) if user else ()
