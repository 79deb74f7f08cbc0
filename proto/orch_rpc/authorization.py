"""The interceptor that asks the table (`access.py`) before any handler runs, and leaves an audit line for every write.

A handler learns who calls by `current_call()`: the caller, checked; `require_node` refuses a node that speaks for
another one; `about` names what a stream turned out to be about, for the audit line.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import grpc
import grpc.aio

from orch_proto.node_pb2 import RelayOutput
from orch_rpc.access import RULES, AccessRule, Callers, describe_allowed_callers, set_of
from orch_rpc.audit import AuditEntry, entry_for, record
from orch_rpc.callers import ANONYMOUS, Caller, CallerKind, caller_of, peer_of
from orch_rpc.errors import OrchError, PermissionDenied, Unauthenticated, Unavailable, from_call_error
from orch_rpc.identity import REJOIN
from orch_rpc.servers import with_behaviour

# The stubs make the class generic, the library does not.
if TYPE_CHECKING:
    _Interceptor = grpc.aio.ServerInterceptor[Any, Any]
else:
    _Interceptor = grpc.aio.ServerInterceptor


@dataclass(slots=True)
class Call:
    """A call that is being answered."""

    #: "Control/ApplyStack".
    method: str
    #: On whose behalf.
    caller: Caller
    #: What it is about, for the audit line.
    subject: str = ""

    def about(self, subject: str) -> None:
        """Names what the call is about: "task shop_web.1"."""
        self.subject = subject

    def require_node(self, node_id: str) -> None:
        """Refuses a node that speaks for another one.

        Raises:
            PermissionDenied: the caller is another node.
        """
        self.subject = self.subject or f"node {node_id}"
        caller = self.caller
        if caller.kind is CallerKind.LOCAL or (caller.is_node and caller.id == node_id):
            return
        raise PermissionDenied(
            f"cannot answer for node {node_id}",
            f"the certificate is of {caller}, and a node speaks for itself only",
            "give each host its own certificate: join it with a token",
        )


_current: ContextVar[Call | None] = ContextVar("orch-call", default=None)
#: How long a refused stream may take to say what it wanted.
_FIRST_REQUEST_WITHIN_S: Final = 2.0
#: A server without the interceptor has callers of whom nothing is known: they may do what anonymous ones may.
_UNKNOWN: Final = ANONYMOUS


def current_call() -> Call:
    """The call that is being answered. Outside of one, or without the interceptor, its caller is anonymous."""
    return _current.get() or Call("", _UNKNOWN)


def calling_as(caller: Caller, method: str = "") -> None:
    """Sets the caller of what follows in this task; for tests of handlers without a server."""
    _current.set(Call(method, caller))


def _no_node(_node_id: str) -> bool:
    """For servers that know no nodes."""
    return False


def _no_scope(caller: Caller, method: str, _request: Any) -> None:
    """Denies limited users on a server that cannot check their scope."""
    raise PermissionDenied(f"cannot answer {method}", f"{caller} is limited to stacks", "ask an admin")


@dataclass(frozen=True, slots=True)
class Policy:
    """What a server knows beyond the table."""

    #: Certificates of another cluster are refused, whatever their issuer; empty: any.
    cluster_id: str = ""
    #: Whether a node was removed from the cluster; its certificate then opens nothing.
    is_removed: Callable[[str], bool] = _no_node
    #: Whether a node is a worker by now: a manager's certificate that it may still have then opens nothing but
    #: consensus, which has its own members, and whose followers may not know yet who was promoted.
    is_demoted: Callable[[str], bool] = _no_node
    #: Refuses (PermissionDenied) a request of a user who is limited to some stacks; given the caller, the method
    #: ("Control/ApplyStack") and the request. Called for reads too, and for every message of a stream.
    check_scope: Callable[[Caller, str, Any], None] = _no_scope
    #: Where entries go.
    audit: Callable[[AuditEntry], None] = record
    #: The time.
    clock_unix_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000


class Authorization(_Interceptor):
    """Admits calls by the table.

    Args:
        policy: what the server knows beyond it.
    """

    def __init__(self, policy: Policy | None = None) -> None:
        self._policy = policy or Policy()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Wraps the handler that serves the call, if there is one."""
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        path = str(handler_call_details.method)
        method = path.removeprefix("/").removeprefix("orch.v1.")
        rule = RULES.get(path, AccessRule(Callers.NOBODY))

        def wrap(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
            # What is passed on to the leader stays bytes here; the leader looks into it, and leaves the audit line.
            passes_on = handler.request_deserializer is None
            one_request = not handler.request_streaming and not passes_on
            guard = _Guard(
                self._policy,
                method,
                rule,
                behaviour,
                one_request=one_request,
                many_requests=handler.request_streaming,
                writes=rule.writes and not passes_on,
            )
            return guard.stream if inspect.isasyncgenfunction(behaviour) else guard.single

        return with_behaviour(handler, wrap)


async def _hear_out(requests: AsyncIterator[Any]) -> None:
    """Waits for the first request of a stream that is refused.

    gRPC's client tells "internal error" instead of the refusal when the call ends while it sends.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_FIRST_REQUEST_WITHIN_S):
            await anext(requests, None)


def _require_member(caller: Caller, allowed: Callers, what: str) -> None:
    if not set_of(caller) & allowed:
        raise PermissionDenied(
            f"cannot answer {what}", f"{caller} may not do this", f"who may: {describe_allowed_callers(allowed)}"
        )


class _CheckedStream:
    """Replaces both the request iterator and the context of a stream, so that a handler reads no unchecked message."""

    def __init__(self, requests: AsyncIterator[Any], context: Any, check: Callable[[Any], None]) -> None:
        self._requests = requests
        self._context = context
        self._check = check

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def __aiter__(self) -> _CheckedStream:
        return self

    async def __anext__(self) -> Any:
        message = await anext(self._requests)
        self._check(message)
        return message

    async def read(self) -> Any:
        """Returns the next message, or gRPC's end-of-stream marker."""
        message = await self._context.read()
        if message is not grpc.aio.EOF:  # type: ignore[attr-defined]  # missing from the stubs
            self._check(message)
        return message


class _Guard:
    """One call's handler behind the table."""

    def __init__(
        self,
        policy: Policy,
        method: str,
        rule: AccessRule,
        behaviour: Callable[[Any, Any], Any],
        *,
        one_request: bool,
        many_requests: bool,
        writes: bool,
    ) -> None:
        self._policy = policy
        self._method = method
        self._rule = rule
        self._behaviour = behaviour
        self._one_request = one_request
        self._many_requests = many_requests
        self._writes = writes
        self._has_started = False
        self._began_s = time.monotonic()
        self._denial: OrchError | None = None

    async def single(self, request: Any, context: Any) -> Any:
        """For handlers that are coroutines."""
        call = await self._admit(request, context)
        try:
            answer = await self._behaviour(*self._arguments(call, request, context))
        except BaseException as error:
            self._audit(call, error)
            raise
        self._audit(call)
        return answer

    async def stream(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """For handlers that are asynchronous generators."""
        call = await self._admit(request, context)
        answers = self._behaviour(*self._arguments(call, request, context))
        try:
            async for answer in answers:
                if self._denial is not None:
                    break
                if call.caller.kind is CallerKind.USER:
                    self._check_caller(call.caller)  # a stream must not outlive the certificate
                if isinstance(answer, RelayOutput):
                    self._observe(call, answer)
                yield answer
            self._raise_denial()
        except BaseException as error:
            self._audit(call, error)
            raise
        finally:
            await answers.aclose()
        self._audit(call)

    def _raise_denial(self) -> None:
        """Fails the call if one of its messages was denied, even if the handler has caught that error."""
        if self._denial is not None:
            raise self._denial

    def _arguments(self, call: Call, request: Any, context: Any) -> tuple[Any, Any]:
        """Returns the handler's arguments. Streams whose messages can affect the decision are wrapped."""
        if not self._many_requests or (self._rule.narrow is None and call.caller.kind is not CallerKind.USER):
            return request, context

        def check(message: Any) -> None:
            call.subject = call.subject or self._rule.tell(message)
            try:
                self._check_caller(call.caller)
                self._check_request(call.caller, message)
            except OrchError as error:
                self._denial = error
                raise

        stream = _CheckedStream(request, context, check)
        return stream, stream

    async def _admit(self, request: Any, context: Any) -> Call:
        """Checks the caller and the request, and makes the call known to the handler."""
        subject = self._rule.tell(request) if self._one_request else ""
        caller = ANONYMOUS
        try:
            caller = peer_of(context)  # named in the audit log if it tries to impersonate someone
            caller = caller_of(context)
            self._check_caller(caller)
            self._check_method(caller, request)
        except OrchError as error:
            self._writes = True  # what was refused is told even when it would only have read
            self._audit(Call(self._method, caller, subject), error)
            if self._many_requests:
                await _hear_out(request)
            raise
        if self._one_request and self._rule.is_write is not None:
            self._writes = self._rule.is_write(request)
        call = Call(self._method, caller, subject)
        _current.set(call)
        return call

    def _check_caller(self, caller: Caller) -> None:
        """Whether the caller is who may speak at all."""
        policy = self._policy
        what = f"cannot answer {caller}"
        if caller.cluster_id and policy.cluster_id and caller.cluster_id != policy.cluster_id:
            raise Unauthenticated(
                what,
                f"its certificate is of cluster {caller.cluster_id}, this is cluster {policy.cluster_id}",
                "use the context of this cluster, or join it with a token",
            )
        if caller.not_after_unix_ms and caller.not_after_unix_ms < policy.clock_unix_ms():
            raise Unauthenticated(
                what,
                "its certificate has expired",
                REJOIN if caller.is_node else "have an admin issue another: orch cluster user add",
            )
        for node_id in filter(None, (caller.id if caller.is_node else "", caller.forwarded_by)):
            if policy.is_removed(node_id):
                advice = "to take it back, on that host: orch cluster leave, then join with a token"
                raise Unauthenticated(what, f"node {node_id} was removed from the cluster", advice)
        manager_id = caller.forwarded_by or (caller.id if caller.kind is CallerKind.MANAGER else "")
        if manager_id and not self._method.startswith("Raft/") and policy.is_demoted(manager_id):
            # Nothing was done: who asked through it asks another one.
            raise Unavailable(what, f"node {manager_id} is no manager any more", "ask another manager")

    def _check_method(self, caller: Caller, request: Any) -> None:
        """Whether the caller may call this, and may ask just this."""
        _require_member(caller, self._rule.callers, self._method)
        if self._one_request:
            self._check_request(caller, request)

    def _check_request(self, caller: Caller, request: Any) -> None:
        """Checks a request, or one message of a stream, against the table and the caller's scope."""
        if (variants := self._rule.narrow) is not None:
            _require_member(caller, variants(request), f"{self._method} ({variants.kind_of(request) or 'empty'})")
        if caller.stack_prefix:
            self._policy.check_scope(caller, self._method, request)

    def _observe(self, call: Call, output: RelayOutput) -> None:
        """Records a relayed call when it starts, since it may last for hours, and when the node reports its outcome."""
        kind = output.WhichOneof("output")
        if kind in ("result", "error"):
            self._audit(call, from_call_error(output.error.code, output.error.message) if kind == "error" else None)
            self._writes = False  # the client may now hang up, which is not a cancellation
        elif self._writes and not self._has_started:
            self._has_started = True
            self._policy.audit(AuditEntry(call.method, call.caller, call.subject, "STARTED"))

    def _audit(self, call: Call, error: BaseException | None = None) -> None:
        entry = entry_for(call.method, call.caller, call.subject, error)
        if self._writes or entry.denied:
            self._policy.audit(replace(entry, duration_s=time.monotonic() - self._began_s))
