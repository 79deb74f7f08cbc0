"""The gRPC interceptor that checks each call against the access table (`method_access.py`) and audits writes.

The interceptor also parses the requests, so that no other code sees a request that exceeds the request limits
(`request_parsing.py`).

Handlers get the authenticated caller from `current_call()`. `Call.require_node` stops a node from acting as another
node, and a handler can set `Call.action` and `Call.privileges` to add details to the audit entry.
"""

import asyncio
import contextlib
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, override

import grpc
import grpc.aio

from orch_proto import defaults
from orch_proto.node_pb2 import RelayOutput
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.audit import AuditEntry, entry_for, record
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authentication import caller_of, peer_of
from orch_rpc.caller_categories import Callers, category_of, describe_allowed_callers
from orch_rpc.callers import ANONYMOUS, Caller, CallerKind, UserRole
from orch_rpc.errors import (
    Denial,
    InvalidArgument,
    OrchError,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    from_call_error,
)
from orch_rpc.identity import REJOIN
from orch_rpc.method_access import Method, cannot, method_at
from orch_rpc.request_parsing import parse_request
from orch_rpc.servers import Interceptor, with_behaviour
from orch_support.clock import now_unix_ms


@dataclass(slots=True)
class Call:
    """The RPC that is being handled, with its authenticated caller. Handlers get it from `current_call()`."""

    #: The gRPC service and method, for example "Control/ApplyStack".
    method: str
    #: The original caller, even if the call was forwarded.
    caller: Caller
    #: What the call does, for the audit log. By default it is derived from the request, and a handler may set a more
    #: precise description.
    action: AuditAction | None = None
    #: For the audit log: the privileges that the call grants or, if the call is denied, that the caller lacks.
    privileges: tuple[str, ...] = ()

    def require_node(self, node_id: str) -> None:
        """Checks that the caller is the given node or uses the local socket.

        Raises:
            PermissionDenied: the caller is anyone else.
        """
        caller = self.caller
        if caller.kind is CallerKind.LOCAL or (caller.is_node and caller.id == node_id):
            return
        raise PermissionDenied(
            f"cannot act as node {node_id}",
            f"the certificate belongs to {caller}, and a node may only act for itself",
            "give each host its own certificate: join it with a token",
            denial=Denial.IMPERSONATION,
        )


_current: ContextVar[Call | None] = ContextVar("orch-call", default=None)
#: How long to wait for the first message of a streaming call that is about to be denied.
_FIRST_REQUEST_TIMEOUT_S: Final = 2.0


def current_call() -> Call:
    """Returns the RPC that the current asyncio task is handling.

    Outside an RPC, or on a server without the `Authorization` interceptor, returns a call with an anonymous caller.
    """
    return _current.get() or Call("", ANONYMOUS)


def calling_as(caller: Caller, method: str = "") -> None:
    """Sets the caller for the current asyncio task, so that a handler can run without a server."""
    _current.set(Call(method, caller))


class ServerPolicy:
    """The hooks through which `Authorization` consults a server's state, such as revocations and teams.

    Managers subclass this. The defaults are for a server without cluster state: no node is removed or demoted, no
    certificate is revoked, no object is found, and every request from a team member is denied.
    """

    #: The ID of the server's cluster. Certificates that name another cluster are rejected, whoever issued them. Empty
    #: accepts any cluster.
    cluster_id = ""

    def is_removed(self, _node_id: str, /) -> bool:
        """Returns whether a node was removed from the cluster, which revokes its certificate."""
        return False

    def is_demoted(self, _node_id: str, /) -> bool:
        """Returns whether a node was demoted. Its old manager certificate then works only for Raft calls."""
        return False

    def check_certificate(self, caller: Caller) -> None:
        """Raises Unauthenticated if the caller's certificate is revoked or was issued by a retired root CA."""

    async def admit_certificate(self, caller: Caller) -> None:
        """Raises Unauthenticated if the caller's certificate is revoked or was issued by a retired root CA.

        Unlike `check_certificate`, this first brings the server's state up to date if the certificate is unknown.
        """

    def resolve_team(self, caller: Caller) -> str:
        """Returns the name of the existing team that `caller.team` refers to. Raises OrchError if there is none."""
        return caller.team

    def check_scope(self, caller: Caller, method: str, request: Any, /) -> None:
        """Raises PermissionDenied if a request or stream message refers to anything outside the caller's team."""
        raise PermissionDenied(
            cannot(method, request), f"{caller} is limited to a team", "ask an admin", denial=Denial.SCOPE
        )

    def find(self, _kind: ObjectKind.ValueType, _reference: str, /) -> Any:
        """Returns the object that a request refers to, or None, so that audit entries can name it."""
        return None

    async def run_lookups(self, function: Callable[[], None]) -> None:
        """Runs a function that calls `check_scope` or `find`. A manager uses a thread, as lookups can be slow."""
        function()

    def audit(self, entry: AuditEntry) -> None:
        """Writes an entry to the audit log."""
        record(entry)


class Authorization(Interceptor):
    """A gRPC server interceptor that authenticates each call, checks it against the access table and audits it.

    Args:
        policy: the checks that depend on this server's state, such as revocations and teams.
    """

    def __init__(self, policy: ServerPolicy | None = None) -> None:
        self._policy = policy or ServerPolicy()

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the method's handler wrapped in authorisation and auditing, or None for an unknown method."""
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        method = method_at(str(handler_call_details.method))

        def wrap(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
            request_type = type(handler.request_deserializer(b""))
            authorized = _AuthorizedHandler(
                self._policy, method, behaviour, request_type, many_requests=handler.request_streaming
            )
            return authorized.stream if inspect.isasyncgenfunction(behaviour) else authorized.single

        return with_behaviour(handler, wrap, deserializer=bytes)


async def wait_for_first_request(requests: AsyncIterator[Any]) -> Any:
    """Waits for the first message of a stream that is about to be denied. Returns None if none arrives in time.

    If the server ends the call while the client is still sending, gRPC reports "internal error" instead of the denial.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_FIRST_REQUEST_TIMEOUT_S):
            return await anext(requests, None)
    return None


def without_team(caller: Caller) -> PermissionDenied:
    """Returns the error for a caller that has the role deploy but no team, or whose team does not exist.

    The caller is a user, or a task that uses the Docker API.
    """
    why = f"there is no team {caller.team}" if caller.team else "a user with the role deploy must belong to a team"
    advice = f"ask an admin to run: orch user renew {caller.id} --team TEAM"
    if caller.id.startswith("task:"):
        advice = "create the team with orch team create, or change the service's x-orch.docker_api_team"
    return PermissionDenied(f"cannot accept calls from {caller}", why, advice, denial=Denial.ROLE)


def _require_member(caller: Caller, allowed: Callers) -> None:
    if not category_of(caller) & allowed:
        raise PermissionDenied(
            "permission denied",
            f"{caller} may not do this",
            f"allowed callers: {describe_allowed_callers(allowed)}",
            denial=Denial.ROLE,
        )


class _CheckedStream:
    """A proxy for a stream's request iterator and its gRPC context, which parses and authorises every message.

    A handler can read messages through either object, so both must be wrapped.
    """

    def __init__(self, requests: AsyncIterator[Any], context: Any, admit: Callable[[bytes], Awaitable[Any]]) -> None:
        self._requests = requests
        self._context = context
        self._admit = admit

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def __aiter__(self) -> _CheckedStream:
        return self

    async def __anext__(self) -> Any:
        return await self._admit(await anext(self._requests))

    async def read(self) -> Any:
        """Returns the next message, or gRPC's end-of-stream marker."""
        data = await self._context.read()
        return await self._admit(data) if isinstance(data, bytes) else data


class _AuthorizedHandler:
    """Wraps a gRPC handler for one call: authorises the caller and its requests, and writes the audit entry."""

    def __init__(
        self,
        policy: ServerPolicy,
        method: Method,
        behaviour: Callable[[Any, Any], Any],
        request_type: Any,
        *,
        many_requests: bool,
    ) -> None:
        self._policy = policy
        self._method = method
        self._behaviour = behaviour
        self._parse = partial(parse_request, method.name, request_type)
        self._many_requests = many_requests
        self._is_audited = method.writes
        self._has_started = False
        self._started_s = time.monotonic()
        self._denial: OrchError | None = None
        #: The request, or the first message of a stream. It is an empty message until a request has been parsed and
        #: found to be within the request limits.
        self._request: Any = request_type()
        self._has_request = False

    async def single(self, request: Any, context: Any) -> Any:
        """Authorises a call, runs its handler (a coroutine) and audits the outcome."""
        call, request = await self._admit(request, context)
        try:
            with self._ending_on_revocation(call.caller):
                response = await self._behaviour(*self._arguments(call, request, context))
            self._raise_denial()
        except BaseException as error:
            self._audit(call, error)
            raise
        self._audit(call)
        return response

    async def stream(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Authorises a call, yields the responses of its handler (an async generator) and audits the outcome."""
        call, request = await self._admit(request, context)
        responses = self._behaviour(*self._arguments(call, request, context))
        try:
            with self._ending_on_revocation(call.caller):
                async for response in responses:
                    if self._denial is not None:
                        break
                    if call.caller.kind is CallerKind.USER:
                        self._check_caller(call.caller)  # a stream must not outlive the certificate
                    if isinstance(response, RelayOutput):
                        self._observe(call, response)
                    yield response
            self._raise_denial()
        except BaseException as error:
            self._audit(call, error)
            raise
        finally:
            await responses.aclose()
        self._audit(call)

    @contextlib.contextmanager
    def _ending_on_revocation(self, caller: Caller) -> Iterator[None]:
        """Cancels the block if the calling user's certificate expires or is revoked, and raises the reason.

        A background task polls the certificate, so even an idle stream is ended.
        """
        task = asyncio.current_task()
        if task is None or caller.kind is not CallerKind.USER or not caller.serial:
            yield
            return

        async def watch() -> None:
            try:
                while True:
                    await asyncio.sleep(defaults.REVOCATION_CHECK_MS / 1000)
                    self._check_caller(caller)
            except OrchError as error:
                self._denial = error
                task.cancel()

        watching = asyncio.create_task(watch(), name="revocation")
        try:
            yield
        except asyncio.CancelledError:
            self._raise_denial()
            raise
        finally:
            watching.cancel()

    def _raise_denial(self) -> None:
        """Raises the error with which the call was denied while it ran, if any, even if the handler caught it."""
        if self._denial is not None:
            raise self._denial

    def _arguments(self, call: Call, request: Any, context: Any) -> tuple[Any, Any]:
        """Returns the (request, context) to pass to the handler.

        If the client streams its requests, both are a `_CheckedStream`, which parses and authorises each message.
        """
        if not self._many_requests:
            return request, context

        async def admit(data: bytes) -> Any:
            try:
                message = await self._parse(data)
                if self._method.variants is not None or call.caller.kind is CallerKind.USER:
                    if self._has_request:
                        self._check_request(call.caller, message)
                    else:
                        self._request = message
                        self._has_request = True
                        # Only the first message names objects that must be looked up.
                        await self._policy.run_lookups(partial(self._check_request, call.caller, message))
                    self._check_caller(call.caller)
            except OrchError as error:
                self._denial = error
                raise
            return message

        stream = _CheckedStream(request, context, admit)
        return stream, stream

    async def _admit(self, data: Any, context: Any) -> tuple[Call, Any]:
        """Authorises the caller and the request, and sets `current_call()`. A denial is audited and raised.

        Returns:
            The call and its parsed request. A stream of requests is returned unread, and is checked message by message
            later.
        """
        call = Call(self._method.name, ANONYMOUS)
        _current.set(call)
        try:
            await self._admit_caller(call, context)
        except OrchError as error:
            self._is_audited = True  # denied reads are audited too
            try:
                # The request is read only so that the audit entry can name the object that it refers to.
                with contextlib.suppress(InvalidArgument):
                    first = await wait_for_first_request(data) if self._many_requests else data
                    self._request = await self._parse(first or b"")
                    await self._policy.run_lookups(partial(self._describe, call))
            finally:
                self._audit(call, error)
            raise
        if self._many_requests:
            return call, data
        try:
            self._request = request = await self._parse(data)
            if self._method.is_write is not None:
                self._is_audited = self._method.is_write(request)
            if self._is_audited or call.caller.user_role is UserRole.DEPLOY:
                await self._policy.run_lookups(partial(self._describe_and_check, call))
                # The caller may have been revoked while the call waited for the lookups.
                self._check_caller(call.caller)
            else:
                self._check_request(call.caller, request)
        except OrchError as error:
            self._audit(call, error)
            raise
        return call, request

    async def _admit_caller(self, call: Call, context: Any) -> None:
        """Identifies the caller, and checks that its certificate is valid and its role may call the method.

        `call.caller` is updated after each step, so that the audit entry of a denial names the identity that was
        denied.
        """
        peer = peer_of(context)
        call.caller = peer  # If the next line detects an impersonation, the audit entry must name the real peer.
        call.caller = caller_of(context)
        if not self._method.long_lived:
            await self._policy.admit_certificate(peer)
            await self._policy.admit_certificate(call.caller)
        self._check_caller(call.caller)
        if call.caller.team:
            call.caller = replace(call.caller, team=self._policy.resolve_team(call.caller))
        elif call.caller.user_role is UserRole.DEPLOY:
            raise without_team(call.caller)
        _require_member(call.caller, self._method.callers)

    def _describe(self, call: Call) -> None:
        call.action = self._action(call)

    def _describe_and_check(self, call: Call) -> None:
        if self._is_audited:
            self._describe(call)  # before the handler changes or removes the object
        self._check_request(call.caller, self._request)

    def _check_caller(self, caller: Caller) -> None:
        """Raises if the caller's certificate is from another cluster, expired or revoked.

        Also rejects a call that was made or forwarded by a removed node or a demoted manager.
        """
        policy = self._policy
        what = f"cannot accept calls from {caller}"
        has_both_ids = caller.cluster_id and policy.cluster_id
        if has_both_ids and caller.cluster_id != policy.cluster_id:
            raise Unauthenticated(
                what,
                f"its certificate belongs to cluster {caller.cluster_id}, but this is cluster {policy.cluster_id}",
                "use the context of this cluster, or join it with a token",
            )
        if caller.not_after_unix_ms and caller.not_after_unix_ms < now_unix_ms():
            raise Unauthenticated(
                what,
                "its certificate has expired",
                REJOIN if caller.is_node else "ask an admin for a new one: orch user create",
                denial=Denial.EXPIRED,
            )
        if caller.kind is CallerKind.USER:
            policy.check_certificate(caller)
        own_node_id = caller.id if caller.is_node else ""
        for node_id in (own_node_id, caller.forwarded_by):
            if node_id and policy.is_removed(node_id):
                advice = "to add it again, run orch cluster leave on that host, then join with a token"
                raise Unauthenticated(
                    what, f"node {node_id} was removed from the cluster", advice, denial=Denial.REVOKED
                )
        manager_id = caller.forwarded_by or (caller.id if caller.kind is CallerKind.MANAGER else "")
        # Raft checks its own membership, and a follower may not know about a promotion yet.
        needs_manager_role = manager_id and not self._method.name.startswith("Raft/")
        if needs_manager_role and policy.is_demoted(manager_id):
            # The call has changed nothing, so the client can safely retry with another manager.
            raise Unavailable(what, f"node {manager_id} is no longer a manager", "try another manager")

    def _check_request(self, caller: Caller, request: Any) -> None:
        """Checks that the caller may send this kind of request, and that it stays within the caller's team.

        For a stream, this is called for each message.
        """
        variants = self._method.variants
        if variants is not None:
            _require_member(caller, variants(request))
        if caller.team:
            self._policy.check_scope(caller, self._method.name, request)

    def _observe(self, call: Call, output: RelayOutput) -> None:
        """Audits a call that is relayed to a node, based on one message of the node's output.

        The first message writes a STARTED entry, because the call may last for hours. The node's result or error writes
        the final entry.
        """
        kind = output.WhichOneof("output")
        if kind in ("result", "error"):
            self._audit(call, from_call_error(output.error.code, output.error.message) if kind == "error" else None)
            # The outcome is recorded. If the client now disconnects, that must not be audited as a cancellation.
            self._is_audited = False
        elif self._is_audited and not self._has_started:
            self._has_started = True
            self._policy.audit(AuditEntry(call.method, call.caller, self._action(call), "STARTED"))

    def _action(self, call: Call) -> AuditAction:
        return call.action or self._method.describe(self._request, self._policy.find)

    def _audit(self, call: Call, error: BaseException | None = None) -> None:
        if self._is_audited or (isinstance(error, OrchError) and error.denial):
            entry = entry_for(call.method, call.caller, self._action(call), error)
            duration_s = time.monotonic() - self._started_s
            self._policy.audit(replace(entry, privileges=call.privileges, duration_s=duration_s))
