"""Defines `Caller`, the identity behind a gRPC call, with its kinds and roles and the metadata that carries it.

Clients use this module too, so it does not import the certificate library.
"""

import json
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, override

from orch_model.access.certificate_roles import CertificateRole
from orch_model.service_names import parse_task_name

#: The metadata key under which a forwarding manager names the original caller.
FORWARDED_CALLER_KEY: Final = "orch-caller-bin"
#: The metadata key with which a local caller drops to the privileges of a given user.
ACT_AS_KEY: Final = "orch-act-as-bin"
#: The metadata key with which a local caller states its login name. The name is only displayed in stacks' histories.
LOGIN_KEY: Final = "orch-login-bin"
#: The metadata key that marks a call as coming from the web UI. Its only effect is a label on the address in the audit
#: log. The value must stay as it is, because the previous release's managers expect it.
WEB_UI_KEY: Final = "orch-page"


class CallerKind(StrEnum):
    """Who is calling: a local process, a manager, a worker, a user, or an anonymous client."""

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
        """Returns whether this role may do everything that the role `other` may do."""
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
    #: The ID of the cluster that the caller's certificate names. Empty for local and anonymous callers.
    cluster_id: str = ""
    #: The user's role, or None if the caller is not a user.
    user_role: UserRole | None = None
    #: The team to whose objects the caller is limited, or empty for no limit. Every user with the role deploy has a
    #: team, and a task with read-only access may have one too.
    team: str = ""
    #: When the certificate expires, or 0 without a certificate.
    not_after_unix_ms: int = 0
    #: The ID of the manager that forwarded the call. Empty for a direct call.
    forwarded_by: str = ""
    #: Where the original caller connected from: "10.0.0.7:41234", or "unix" for the local socket.
    address: str = field(default="", compare=False)
    #: The serial number of the caller's certificate, or empty if the caller has none.
    serial: str = field(default="", repr=False)
    #: The ID of the CA key that signed the caller's certificate. Empty if the caller has no certificate, or is a user
    #: for whom a local proxy acts.
    issuer_key_id: str = field(default="", repr=False)
    #: The login name that a local caller has stated. It is not verified.
    login: str = field(default="", repr=False, compare=False)

    @override
    def __str__(self) -> str:
        if self.user_role is not None:
            limit = f", team {self.team}" if self.team else ""
            return f"user {self.id} ({self.user_role}{limit})"
        return f"{self.kind} {self.id}".rstrip()

    @property
    def author(self) -> str:
        """The caller's name as it is recorded with the changes that the caller makes."""
        return self.id or f"{self.kind}:{self.login}".removesuffix(":")

    @property
    def is_node(self) -> bool:
        """Whether the caller is a manager or a worker."""
        return self.kind in (CallerKind.MANAGER, CallerKind.WORKER)

    def may_see(self, owner: str) -> bool:
        """Returns whether the caller may read objects that belong to the team `owner` ("" for the administrators).

        A caller without a team sees everything. Both managers and agents apply this rule when they look up a task, so
        it also decides which tasks a team member may exec into.
        """
        return self.team in ("", owner)

    @property
    def share(self) -> str:
        """The key under which the caller's use of streams and threads is counted, so that they are shared fairly.

        All members of a team have the same key. It is empty for administrators and nodes.
        """
        if self.team:
            # A team counts as one caller, because it could otherwise multiply its share by deploying services with an
            # API socket.
            return f"team:{self.team}"
        return share_of(self.id) if self.user_role in (UserRole.READ, UserRole.DEPLOY) else ""

    def to_metadata(self) -> tuple[tuple[str, bytes], ...]:
        """Returns the metadata that a manager adds when it forwards a call for this caller."""
        values = {
            "kind": self.kind,
            "id": self.id,
            "cluster": self.cluster_id,
            "role": self.user_role or "",
            "prefix": self.team,  # the key that the previous release's managers read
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
    """Returns the key under which a user's limits are counted.

    This is the user's name, except that all tasks of a service ("task:NAME" users) share the key "task:SERVICE".
    """
    task = parse_task_name(user.removeprefix("task:")) if user.startswith("task:") else None
    return f"task:{task.service}" if task else user


def act_as(
    name: str, role: UserRole, team: str = "", address: str = "", serial: str = ""
) -> tuple[tuple[str, bytes], ...]:
    """Returns gRPC metadata that makes a call over the Unix socket be authorised and audited as a user's call.

    Args:
        name: the user's name.
        role: the user's role.
        team: limits the deploy and read roles to the objects of this team.
        address: where the user connected from, if the caller is a proxy.
        serial: the serial number of the user's certificate, if any. The call then fails once the certificate is
            revoked.
    """
    user = Caller(CallerKind.USER, name, user_role=role, team=team, address=address, serial=serial)
    return ((ACT_AS_KEY, dict(user.to_metadata())[FORWARDED_CALLER_KEY]),)
