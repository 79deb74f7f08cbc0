"""Identifies the caller from its certificate, the Unix socket, or the metadata of a forwarded call."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote

from orch_model.access.certificate_roles import CertificateRole
from orch_rpc.errors import OrchError, PermissionDenied, Unauthenticated

#: The metadata key under which a forwarding manager names the original caller.
FORWARDED_CALLER_KEY: Final = "orch-caller-bin"
#: The metadata key with which a local caller drops to the privileges of a given user.
ACT_AS_KEY: Final = "orch-act-as-bin"
#: A valid prefix of stack names, in a certificate or a quota.
STACK_PREFIX: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}", re.ASCII)
_MAX_FORWARDED_BYTES: Final = 1024
_KNOWN_CERTIFICATES: Final = 1024  # cached to avoid parsing on every call
_TLS_VERSION: Final = b"TLSv1.3"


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


USER_ROLES: Final = {
    CertificateRole.USER_READ: UserRole.READ,
    CertificateRole.USER_DEPLOY: UserRole.DEPLOY,
    CertificateRole.USER_ADMIN: UserRole.ADMIN,
}
_NODE_KINDS: Final = {CertificateRole.MANAGER: CallerKind.MANAGER, CertificateRole.WORKER: CallerKind.WORKER}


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
    #: Limits a user to the stacks with this prefix. Empty means no limit.
    stack_prefix: str = ""
    #: When the certificate expires, or 0 without a certificate.
    not_after_unix_ms: int = 0
    #: The ID of the manager that forwarded the call. Empty for a direct call.
    forwarded_by: str = ""
    #: Where the original caller connected from: "10.0.0.7:41234", or "unix" for the local socket.
    address: str = field(default="", compare=False)

    def __str__(self) -> str:
        if self.user_role is not None:
            limit = f", stacks {self.stack_prefix}*" if self.stack_prefix else ""
            return f"user {self.id} ({self.user_role}{limit})"
        return f"{self.kind} {self.id}".rstrip()

    @property
    def is_node(self) -> bool:
        """Whether the caller is a manager or a worker."""
        return self.kind in (CallerKind.MANAGER, CallerKind.WORKER)

    @property
    def share(self) -> str:
        """The name under which the caller competes for streams and threads. Empty for administrators and nodes."""
        return share_of(self.id) if self.user_role in (UserRole.READ, UserRole.DEPLOY) else ""

    def to_metadata(self) -> tuple[tuple[str, bytes], ...]:
        """Returns the metadata that a manager adds when it forwards a call for this caller."""
        values = {
            "kind": self.kind,
            "id": self.id,
            "cluster": self.cluster_id,
            "role": self.user_role or "",
            "prefix": self.stack_prefix,
            "not_after": self.not_after_unix_ms,
            "address": self.address,
        }
        return ((FORWARDED_CALLER_KEY, json.dumps(values).encode()),)


LOCAL: Final = Caller(CallerKind.LOCAL)
ANONYMOUS: Final = Caller(CallerKind.ANONYMOUS)


def share_of(user: str) -> str:
    """Returns the name that a user's limits are counted under. The tasks of a service count as one client."""
    return user.partition(".")[0] if user.startswith("task:") else user


def act_as(name: str, role: UserRole, stack_prefix: str = "", address: str = "") -> tuple[tuple[str, bytes], ...]:
    """Returns metadata that makes a call over the Unix socket count as a user's, for authorization and auditing.

    Args:
        name: the user's name.
        role: the user's role.
        stack_prefix: limits the deploy and read roles to the stacks with this prefix.
        address: where the user connected from, if the caller is a proxy.
    """
    user = Caller(CallerKind.USER, name, user_role=role, stack_prefix=stack_prefix, address=address)
    return ((ACT_AS_KEY, dict(user.to_metadata())[FORWARDED_CALLER_KEY]),)


def caller_of(context: Any) -> Caller:
    """Returns the original caller of a call, given its `grpc.aio.ServicerContext`.

    Raises:
        Unauthenticated: the connection has no valid identity.
        PermissionDenied: the call was forwarded by a peer that is not a manager, or `act_as` is misused.
    """
    peer = peer_of(context)
    metadata = context.invocation_metadata() or ()
    if users := [value for key, value in metadata if key == ACT_AS_KEY]:
        peer = _acting_user(users, peer)
    forwarded = [value for key, value in metadata if key == FORWARDED_CALLER_KEY]
    if not forwarded:
        return peer
    if peer.kind is not CallerKind.MANAGER:
        raise PermissionDenied("cannot accept the call", f"only managers may forward calls, and {peer} is not one")
    return _parse_caller(forwarded, peer)


def _acting_user(values: list[bytes], peer: Caller) -> Caller:
    what = "cannot act as another user"
    if peer.kind is not CallerKind.LOCAL:
        raise PermissionDenied(what, f"{peer} is not connected to the manager's Unix socket")
    user = _parse_caller(values, peer)
    if user.kind is not CallerKind.USER or not user.id or (user.stack_prefix and user.user_role is UserRole.ADMIN):
        raise PermissionDenied(what, "the user needs a name and a role, and an admin cannot have a stack prefix")
    return replace(user, address=user.address or peer.address)


def peer_of(context: Any) -> Caller:
    """Returns who is at the other end of the connection, ignoring any forwarded caller.

    Raises:
        Unauthenticated: the connection has no valid identity.
    """
    scheme, _, address = context.peer().partition(":")
    return replace(_identity_of(context), address=scheme if scheme == "unix" else unquote(address))


def _identity_of(context: Any) -> Caller:
    what = "cannot accept the call"
    if context.peer().startswith("unix:"):
        return LOCAL
    connection = context.auth_context()
    if connection.get("transport_security_type") != [b"ssl"]:
        raise Unauthenticated(what, "the connection is not encrypted", "connect to a manager's TLS port")
    if connection.get("ssl_tls_version") != [_TLS_VERSION]:
        raise Unauthenticated(what, "the connection does not use TLS 1.3", "use a client that supports it")
    presented = connection.get("x509_pem_cert")
    return certificate_caller(bytes(presented[0])) if presented else ANONYMOUS


@lru_cache(maxsize=_KNOWN_CERTIFICATES)
def certificate_caller(certificate_pem: bytes) -> Caller:
    """Returns the holder of a certificate that the handshake has already verified.

    Raises:
        Unauthenticated: the certificate belongs to neither a node nor a user.
    """
    from orch_rpc.certificates import facts  # noqa: PLC0415 -- it would add 10 MiB to the gateway

    try:
        found = facts(certificate_pem)
    except OrchError as error:
        raise Unauthenticated("cannot accept the call", f"the caller's certificate is invalid: {error.why}") from error
    subject = found.subject
    return Caller(
        kind=_NODE_KINDS.get(subject.role, CallerKind.USER),
        id=subject.name,
        cluster_id=subject.cluster_id,
        user_role=USER_ROLES.get(subject.role),
        stack_prefix=subject.stack_prefix,
        not_after_unix_ms=found.not_after_unix_ms,
    )


def _parse_caller(values: list[bytes], manager: Caller) -> Caller:
    """Parses the caller from the metadata of a forwarded call."""
    refused = PermissionDenied("cannot accept the call", f"{manager} forwarded a call with invalid caller metadata")
    if len(values) != 1 or len(values[0]) > _MAX_FORWARDED_BYTES:
        raise refused
    try:
        read = json.loads(values[0])
        role = read["role"]
        caller = Caller(
            kind=CallerKind(read["kind"]),
            id=str(read["id"]),
            cluster_id=str(read["cluster"]),
            user_role=UserRole(role) if role else None,
            stack_prefix=str(read["prefix"]),
            not_after_unix_ms=int(read["not_after"]),
            address=str(read.get("address", "")),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise refused from error
    if (caller.kind is CallerKind.USER) != (caller.user_role is not None):
        raise refused
    return replace(caller, forwarded_by=manager.id)
