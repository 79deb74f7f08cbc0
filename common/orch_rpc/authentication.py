"""Identifies the caller of a gRPC call from its certificate, the Unix socket, or a forwarded call's metadata.

`authorization.py` then decides what that caller may do.
"""

import json
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote

from orch_model.access.certificate_roles import CertificateRole
from orch_rpc.callers import (
    ACT_AS_KEY,
    ANONYMOUS,
    FORWARDED_CALLER_KEY,
    LOCAL,
    LOGIN_KEY,
    USER_ROLES,
    WEB_UI_KEY,
    Caller,
    CallerKind,
    UserRole,
)
from orch_rpc.certificates import facts
from orch_rpc.errors import Denial, OrchError, PermissionDenied, Unauthenticated

_MAX_FORWARDED_BYTES: Final = 1024
_MAX_LOGIN_BYTES: Final = 64
_KNOWN_CERTIFICATES: Final = 1024  # the size of the cache that avoids parsing a certificate on every call
_TLS_VERSION: Final = b"TLSv1.3"
_NODE_KINDS: Final = {CertificateRole.MANAGER: CallerKind.MANAGER, CertificateRole.WORKER: CallerKind.WORKER}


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
    logins = [value for key, value in metadata if key == LOGIN_KEY]
    if peer.kind is CallerKind.LOCAL and logins:
        peer = replace(peer, login=logins[0][:_MAX_LOGIN_BYTES].decode(errors="replace"))
    if any(key == WEB_UI_KEY for key, _ in metadata):
        peer = replace(peer, address=web_ui_address(peer.address))
    forwarded = [value for key, value in metadata if key == FORWARDED_CALLER_KEY]
    if not forwarded:
        return peer
    if peer.kind is not CallerKind.MANAGER:
        raise PermissionDenied(
            "cannot accept the call",
            f"only managers may forward calls, and {peer} is not one",
            denial=Denial.IMPERSONATION,
        )
    return _parse_caller(forwarded, peer)


def web_ui_address(address: str) -> str:
    """Returns a client's address with the suffix "(web UI)", which marks the web UI's calls in the audit log."""
    return f"{address} (web UI)"


def _acting_user(values: list[bytes], peer: Caller) -> Caller:
    what = "cannot act as another user"
    if peer.kind is not CallerKind.LOCAL:
        raise PermissionDenied(
            what, f"{peer} is not connected to the manager's Unix socket", denial=Denial.IMPERSONATION
        )
    user = _parse_caller(values, peer)
    is_named_user = user.kind is CallerKind.USER and user.id
    is_admin_in_team = user.team and user.user_role is UserRole.ADMIN
    if not is_named_user or is_admin_in_team:
        raise PermissionDenied(what, "the user needs a name and a role, and an admin cannot be in a team")
    return replace(user, address=user.address or peer.address)


def peer_of(context: Any) -> Caller:
    """Returns the identity at the other end of a call's connection, ignoring any forwarded caller.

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
    """Returns the node or user that a certificate identifies. The TLS handshake must have verified it already.

    Raises:
        Unauthenticated: the certificate belongs to neither a node nor a user.
    """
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
        team=subject.team,
        not_after_unix_ms=found.not_after_unix_ms,
        serial=found.serial,
        issuer_key_id=found.issuer_key_id,
    )


def _parse_caller(values: list[bytes], manager: Caller) -> Caller:
    """Parses the JSON metadata that names the original caller of a forwarded call, or the user to act as.

    Raises:
        PermissionDenied: the metadata is repeated, too large or malformed.
    """
    refused = PermissionDenied("cannot accept the call", f"{manager} forwarded a call with invalid caller metadata")
    if len(values) != 1 or len(values[0]) > _MAX_FORWARDED_BYTES:
        raise refused
    try:
        fields = json.loads(values[0])
        role = fields["role"]
        caller = Caller(
            kind=CallerKind(fields["kind"]),
            id=str(fields["id"]),
            cluster_id=str(fields["cluster"]),
            user_role=UserRole(role) if role else None,
            team=str(fields["prefix"]),
            not_after_unix_ms=int(fields["not_after"]),
            address=str(fields["address"]),
            serial=str(fields["serial"]),
            issuer_key_id=str(fields["issuer"]),
            login=str(fields["login"]),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise refused from error
    if (caller.kind is CallerKind.USER) != (caller.user_role is not None):
        raise refused
    return replace(caller, forwarded_by=manager.id)
