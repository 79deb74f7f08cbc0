"""The kinds and roles of callers. Clients use this module too, so it does not import the certificate library."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from orch_model.access.certificate_roles import CertificateRole
from orch_model.service_names import parse_task_name

#: The metadata key under which a forwarding manager names the original caller.
FORWARDED_CALLER_KEY: Final = "orch-caller-bin"
#: The metadata key with which a local caller drops to the privileges of a given user.
ACT_AS_KEY: Final = "orch-act-as-bin"
#: The metadata key with which a local caller states its login name. It only labels the history of stacks.
LOGIN_KEY: Final = "orch-login-bin"
#: The metadata key that marks a call as coming from the web UI. It only labels the address in the audit log.
#: Managers of 0.2.0 know it under this value.
WEB_UI_KEY: Final = "orch-page"


class CallerKind(StrEnum):
    """The kind of a caller."""

    #: Root or the orch group, over the manager's Unix socket.
    LOCAL = "local"
    MANAGER = "manager"
    WORKER = "worker"
    USER = "user"
    #: TLS without a client certificate, used by joining nodes.
    ANONYMOUS = "anonymous"


class UserRole(StrEnum):
    """A user's level of access: read < deploy < admin."""

    READ = "read"
    DEPLOY = "deploy"
    ADMIN = "admin"

    def includes(self, other: UserRole) -> bool:
        """Returns whether this role may do everything that another one may."""
        roles = list(UserRole)
        return roles.index(self) >= roles.index(other)


USER_ROLES: Final = {
    CertificateRole.USER_READ: UserRole.READ,
    CertificateRole.USER_DEPLOY: UserRole.DEPLOY,
    CertificateRole.USER_ADMIN: UserRole.ADMIN,
}


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity on whose behalf a call is handled."""

    kind: CallerKind
    #: The node ID or user name. Empty for local and anonymous callers.
    id: str = ""
    #: Empty for local and anonymous callers.
    cluster_id: str = ""
    #: Set only for users.
    user_role: UserRole | None = None
    #: Limits a user to the objects of this team. Every user with the role deploy has one, and so may a task that only
    #: reads.
    team: str = ""
    #: When the certificate expires, or 0 without a certificate.
    not_after_unix_ms: int = 0
    #: The ID of the manager that forwarded the call. Empty for a direct call.
    forwarded_by: str = ""
    #: Where the original caller connected from: "10.0.0.7:41234", or "unix" for the local socket.
    address: str = field(default="", compare=False)
    #: The serial number of the certificate. Empty without one.
    serial: str = field(default="", repr=False)
    #: The key that signed the certificate. Empty without one, and for the users of a local proxy.
    issuer_key_id: str = field(default="", repr=False)
    #: The login name that a local caller has stated. It is not verified.
    login: str = field(default="", repr=False, compare=False)

    def __str__(self) -> str:
        if self.user_role is not None:
            limit = f", team {self.team}" if self.team else ""
            return f"user {self.id} ({self.user_role}{limit})"
        return f"{self.kind} {self.id}".rstrip()

    @property
    def is_node(self) -> bool:
        """Whether the caller is a manager or a worker."""
        return self.kind in (CallerKind.MANAGER, CallerKind.WORKER)

    def may_see(self, owner: str) -> bool:
        """Returns whether the caller may read the objects of a team, or with "" those of the administrators.

        Managers and agents both find a task only by this rule, so it also decides whose tasks a team member may enter.
        """
        return self.team in ("", owner)

    @property
    def share(self) -> str:
        """The name under which the caller competes for streams and threads. Empty for administrators and nodes."""
        if self.team:
            return f"team:{self.team}"  # it can create further callers: services with a socket
        return share_of(self.id) if self.user_role in (UserRole.READ, UserRole.DEPLOY) else ""

    def to_metadata(self) -> tuple[tuple[str, bytes], ...]:
        """Returns the metadata that a manager adds when it forwards a call for this caller."""
        values = {
            "kind": self.kind,
            "id": self.id,
            "cluster": self.cluster_id,
            "role": self.user_role or "",
            "prefix": self.team,  # the key that managers of 0.2.0 read
            "not_after": self.not_after_unix_ms,
            "address": self.address,
            "serial": self.serial,
            "issuer": self.issuer_key_id,
            "login": self.login,
        }
        return ((FORWARDED_CALLER_KEY, json.dumps(values).encode()),)


LOCAL: Final = Caller(CallerKind.LOCAL)
ANONYMOUS: Final = Caller(CallerKind.ANONYMOUS)


def share_of(user: str) -> str:
    """Returns the name that a user's limits are counted under. The tasks of a service count as one client."""
    task = parse_task_name(user.removeprefix("task:")) if user.startswith("task:") else None
    return f"task:{task.service}" if task else user


def act_as(
    name: str, role: UserRole, team: str = "", address: str = "", serial: str = ""
) -> tuple[tuple[str, bytes], ...]:
    """Returns metadata that makes a call over the Unix socket count as a user's, for authorization and auditing.

    Args:
        name: the user's name.
        role: the user's role.
        team: limits the deploy and read roles to the objects of this team.
        address: where the user connected from, if the caller is a proxy.
        serial: the serial number of the user's certificate, if any. The call then fails once that is revoked.
    """
    user = Caller(CallerKind.USER, name, user_role=role, team=team, address=address, serial=serial)
    return ((ACT_AS_KEY, dict(user.to_metadata())[FORWARDED_CALLER_KEY]),)
