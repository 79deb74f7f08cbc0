"""Lets a proxy, such as the gateway, make calls on behalf of a user whom it has authenticated."""

from dataclasses import dataclass, field

from orch._connection.connection import Metadata
from orch_rpc.callers import UserRole, act_as


@dataclass(frozen=True, slots=True)
class Principal:
    """A user whom a proxy, such as the gateway, has authenticated and makes calls for.

    Such calls have the user's permissions, and the audit log attributes them to the user.
    """

    #: The user's name, as it appears in the audit log.
    name: str
    #: The role that determines what the user may do.
    role: UserRole
    #: The user's team, as stated by the certificate or the socket. The value may be the team's `former_prefix` instead
    #: of its name.
    team: str = ""
    #: Where the user connected from, for the audit log.
    address: str = field(default="", compare=False)
    #: The serial number of the user's certificate, in hexadecimal. Managers refuse calls once it is revoked.
    serial: str = ""


def acting_as(user: Principal | None) -> Metadata:
    """Returns the gRPC metadata that makes a call on behalf of `user`, or no metadata for None.

    Managers accept this metadata only on their Unix sockets.
    """
    return act_as(user.name, user.role, user.team, user.address, user.serial) if user else ()
