"""Manages the web UI's sign-in codes and sessions, which are stored in the Cluster object.

See docs/decisions/0064-sign-in.md.
"""
# ruff: noqa: N802 - gRPC defines the method names

import hashlib
import secrets
import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from orch_manager.ca.revocation import CertificateCheck
from orch_manager.clock import Clock
from orch_manager.errors import translate_errors
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.access.teams import lacks_team
from orch_model.gateway_listeners import WEB_UI_URL_FILE
from orch_proto import ca_pb2 as ca
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, WebUiSession
from orch_rpc.authentication import web_ui_address
from orch_rpc.authorization import Call, current_call
from orch_rpc.callers import ANONYMOUS, Caller, CallerKind, UserRole
from orch_rpc.errors import NotFound, PermissionDenied, ResourceExhausted, Unauthenticated
from orch_rpc.rate_limit import RateLimit

_NO_CODE: Final = "cannot issue a sign-in code"


class WebUiSessionService:
    """The methods of the CA's gRPC service that sign users in to and out of the web UI."""

    def __init__(self, store: Store, clock: Clock, run_dir: Path) -> None:
        self._store = store
        self._clock = clock
        self._url_file = run_dir / WEB_UI_URL_FILE
        self._certificates = CertificateCheck(store, clock)
        # Issuing a code writes to the store, and even read-only users may request one.
        self._codes = RateLimit(1, defaults.SIGN_IN_ATTEMPTS)

    async def WebUiAddress(self, request: ca.WebUiAddressRequest, context: Any) -> ca.WebUiAddressResponse:
        """Returns the URL of this node's web UI as orchd has recorded it, or an empty URL if there is none."""
        del request, context
        with suppress(FileNotFoundError):
            return ca.WebUiAddressResponse(url=self._url_file.read_text())
        return ca.WebUiAddressResponse()

    async def IssueSignInCode(self, request: ca.IssueSignInCodeRequest, context: Any) -> ca.IssueSignInCodeResponse:
        """Issues a one-time code for signing in to the web UI, and stores a pending session for the code.

        The session belongs to the user named in the request, or by default to the caller.
        """
        del context
        caller = current_call().caller
        code = secrets.token_hex(16)
        now_ms = self._clock.unix_ms()
        if caller.kind is CallerKind.USER and not caller.serial:
            raise PermissionDenied(_NO_CODE, f"{caller} has no certificate", "run orch ui on a manager")
        if self._codes.delay_s(caller.id, self._clock.monotonic_s()):
            raise ResourceExhausted(_NO_CODE, "too many were requested", "try again in a moment")
        self._codes.charge(caller.id, self._clock.monotonic_s())

        def write(transaction: Transaction) -> None:
            cluster = _edit_cluster(transaction)
            session = _session_of_user(cluster, request.user) if request.user else _session_of_caller(caller)
            session.code_digest = _digest(code)
            session.ends_at_unix_ms = now_ms + defaults.SIGN_IN_CODE_MS
            _add_session(cluster, session, now_ms)
            # Administrators are exempt from the limit, so that other users cannot lock them out.
            if len(cluster.web_ui_sessions) > defaults.WEB_UI_SESSIONS and session.role != UserRole.ADMIN:
                raise ResourceExhausted(_NO_CODE, "the cluster has too many sessions", "try again later")
            transaction.update(cluster)

        with translate_errors(_NO_CODE):
            await self._store.update(write, reason="issue a sign-in code")
        return ca.IssueSignInCodeResponse(code=code)

    async def SignIn(self, request: ca.SignInRequest, context: Any) -> ca.SignInResponse:
        """Exchanges a sign-in code for a web UI session token. Each code works only once."""
        del context
        call = current_call()
        caller = call.caller  # Saved here, because `_attribute` replaces `call.caller`.
        digest = _digest(request.code)
        token = secrets.token_hex(32)
        now_ms = self._clock.unix_ms()

        def write(transaction: Transaction) -> None:
            cluster = _edit_cluster(transaction)
            session = next((each for each in _reachable(cluster, caller) if each.code_digest == digest), None)
            _attribute(call, caller, session, request.address)
            if session is None or session.token_digest or self._end_reason(session):
                why = "the code has expired, has been used, or is not valid here"
                raise Unauthenticated("cannot sign in", why, "run `orch ui` for a new one")
            retain_sessions(cluster, lambda each: each.code_digest != digest)
            session.token_digest = _digest(token)
            session.ends_at_unix_ms = now_ms + defaults.WEB_UI_SESSION_MS
            _add_session(cluster, session, now_ms)
            transaction.update(cluster)

        with translate_errors("cannot sign in"):
            await self._store.update(write, reason="sign in")
        return ca.SignInResponse(token=token)

    async def CheckSessions(self, request: ca.CheckSessionsRequest, context: Any) -> ca.CheckSessionsResponse:
        """Returns a status for each web UI session token: the session if it is valid, or else why it has ended."""
        del context
        statuses = self._statuses(request)
        if not request.stale and any(status.reason for status in statuses):
            # The session may be newer than this manager's copy of the state.
            with translate_errors("cannot check the session"):
                await self._store.read_barrier()
            statuses = self._statuses(request)
        return ca.CheckSessionsResponse(statuses=statuses)

    async def SignOut(self, request: ca.SignOutRequest, context: Any) -> ca.SignOutResponse:
        """Ends the web UI session that has the given token. An unknown token is ignored."""
        del context
        call = current_call()
        caller, digest = call.caller, _digest(request.token)

        def write(transaction: Transaction) -> None:
            cluster = _edit_cluster(transaction)
            session = next((each for each in _reachable(cluster, caller) if each.token_digest == digest), None)
            _attribute(call, caller, session, request.address)
            if session is not None:
                retain_sessions(cluster, lambda each: each.token_digest != digest)
                transaction.update(cluster)

        with translate_errors("cannot sign out"):
            await self._store.update(write, reason="sign out")
        return ca.SignOutResponse()

    def _statuses(self, request: ca.CheckSessionsRequest) -> list[ca.SessionStatus]:
        caller = current_call().caller
        known = {each.token_digest: each for each in _reachable(cluster_of(self._store), caller)}
        statuses = []
        for token in request.tokens:
            session = known.get(_digest(token))
            reason = self._end_reason(session) if session else "the session has ended"
            status = ca.SessionStatus(reason=reason, session=None if reason else session)
            if not reason:
                status.session.code_digest = status.session.token_digest = b""
            statuses.append(status)
        return statuses

    def _end_reason(self, session: WebUiSession) -> str:
        if session.ends_at_unix_ms <= self._clock.unix_ms():
            return "the session has expired"
        if self._certificates.refusal_reason(_user_of(session)):
            return f"user {session.user} was removed or has another role, or the certificate has expired"
        # The web UI's pages share the data that they read, so it is not enough to check the team on each call.
        if lacks_team(cluster_of(self._store).teams, session.role, session.team):
            return f"user {session.user} belongs to no team"
        return ""


def retain_sessions(cluster: Cluster, is_retained: Callable[[WebUiSession], bool]) -> None:
    """Keeps only the web UI sessions for which `is_retained` is true in the Cluster object."""
    retained = list(filter(is_retained, cluster.web_ui_sessions))
    del cluster.web_ui_sessions[:]
    cluster.web_ui_sessions.extend(retained)


def _add_session(cluster: Cluster, new: WebUiSession, now_ms: int) -> None:
    """Adds a web UI session to the Cluster object, and drops expired sessions and the user's oldest excess ones.

    The per-user limit applies separately to signed-in sessions and to unused sign-in codes.
    """
    kind = new.user, bool(new.token_digest)
    others = [each.code_digest for each in cluster.web_ui_sessions if (each.user, bool(each.token_digest)) == kind]
    kept = defaults.WEB_UI_USER_SESSIONS - 1  # Leave room for the new session.
    excess = others[:-kept]
    retain_sessions(cluster, lambda each: each.ends_at_unix_ms > now_ms and each.code_digest not in excess)
    cluster.web_ui_sessions.append(new)


def _session_of_caller(caller: Caller) -> WebUiSession:
    if caller.user_role is None:
        return WebUiSession(user=f"local:{caller.login or 'unknown'}", role=UserRole.ADMIN)
    return WebUiSession(user=caller.id, role=caller.user_role, team=caller.team, serial=caller.serial)


def _session_of_user(cluster: Cluster, name: str) -> WebUiSession:
    for user in cluster.users:
        if user.name == name:
            serial = max(user.certificates, key=lambda each: each.not_after_unix_ms).serial
            return WebUiSession(user=name, role=user.role, team=user.team, serial=serial)
    raise NotFound(_NO_CODE, f"there is no user {name}", f"add one: orch user create {shlex.quote(name)} --role read")


def _reachable(cluster: Cluster, caller: Caller) -> list[WebUiSession]:
    """Returns the web UI sessions that a calling gateway may use.

    A caller on the Unix socket may use all sessions. A web UI that runs with a user's certificate may use only that
    user's sessions.
    """
    return [each for each in cluster.web_ui_sessions if caller.kind is CallerKind.LOCAL or each.user == caller.id]


def _attribute(call: Call, caller: Caller, session: WebUiSession | None, address: str) -> None:
    """Replaces a call's caller with the web UI user, so that the audit log names that person instead of the gateway.

    This applies only to callers on the Unix socket.
    """
    if caller.kind is CallerKind.LOCAL:
        person = _user_of(session) if session else ANONYMOUS
        call.caller = replace(person, address=web_ui_address(address), forwarded_by=caller.forwarded_by)


def _user_of(session: WebUiSession) -> Caller:
    role = UserRole(session.role)
    return Caller(CallerKind.USER, session.user, "", role, session.team, serial=session.serial)


def _edit_cluster(transaction: Transaction) -> Cluster:
    return transaction.edit(Cluster, transaction.all(Cluster)[0].id)


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
