"""Errors that cross process boundaries, and their mapping to and from gRPC status codes.

OrchError                  base class: what failed, why, and what to do next
├── InvalidArgument        INVALID_ARGUMENT     the request is invalid in any state; nothing was changed
├── NotFound               NOT_FOUND            the object does not exist
├── AlreadyExists          ALREADY_EXISTS       the name is taken
├── PermissionDenied       PERMISSION_DENIED    the caller may not do this
├── Unauthenticated        UNAUTHENTICATED      the caller has no valid identity
├── FailedPrecondition     FAILED_PRECONDITION  the state of the cluster forbids it; nothing was changed
│   └── PolicyRefusal                           a node or a quota forbids it; audited as a denial
├── OutOfDate              ABORTED              the object has changed: read it again, then retry
├── ResourceExhausted      RESOURCE_EXHAUSTED   a limit was reached
├── OutcomeUnknown         DEADLINE_EXCEEDED    the write may have happened: check before retrying
├── Unavailable            UNAVAILABLE          the server is unreachable or not ready; safe to retry
├── Unimplemented          UNIMPLEMENTED        this version does not support the request
├── Cancelled              CANCELLED            the caller cancelled or disconnected
└── Internal               INTERNAL, others     a bug in orch
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Any, ClassVar, Final
from urllib.parse import quote, unquote

import grpc
from grpc import StatusCode

from orch_rpc.tls_failures import explain_connection
from orch_support.cancellation import CancellationGuard
from orch_support.errors import ExplainedError

#: The gRPC trailer with which an orch server marks its own errors, to distinguish them from gRPC's.
ORCH_ERROR_KEY: Final = "orch-error"
_ROUTE_KEY: Final = "orch-route"


class Denial(StrEnum):
    """The fixed set of reasons that the audit log gives for a denial or refusal.

    The audit log never records error messages, because they may quote a request or an application's output.
    """

    NOT_PERMITTED = "not permitted"
    IDENTITY = "the certificate or token is not valid"
    EXPIRED = "the certificate has expired"
    REVOKED = "the certificate was revoked"
    IMPERSONATION = "the caller may not act for someone else"
    ROLE = "the caller's role does not allow it"
    SCOPE = "it is outside the caller's stacks"
    PRIVILEGES = "it has privileges that the caller may not use"
    POLICY = "the node does not allow it"
    QUOTA = "it exceeds a quota"
    LIMIT = "the caller exceeds a limit on peers"
    HOST_NAME = "the host name is not this node's"
    ADDRESS = "the address belongs to another node"
    UNSAFE_ARCHIVE = "the node sent an unsafe archive"
    IMAGE = "the image is not available"
    MOUNT = "a mount failed"
    NETWORK = "the network could not be set up"
    DEPENDENCY = "a secret, config or volume is missing"
    HOOK = "a hook failed"
    START = "the container could not be started"
    DISK_LIMIT = "the task exceeded its disk limit"

    @classmethod
    def reported(cls, text: str) -> Denial:
        """Returns the `Denial` whose text another process has reported, or `NOT_PERMITTED` for any other text."""
        return next((denial for denial in cls if denial == text), cls.NOT_PERMITTED)


class OrchError(ExplainedError):
    """The base class of orch's errors. Its attributes say `what` failed and `why`, and give `advice`."""

    code: ClassVar[StatusCode] = StatusCode.INTERNAL
    #: If set, the audit log records the call as denied for this reason.
    denial: Denial | None = None
    #: The host and path of the route that was refused. Empty if the error is not about a route.
    route = ""

    def __init__(
        self, what: str, why: str = "", advice: str = "", *, denial: Denial | None = None, route: str = ""
    ) -> None:
        super().__init__(what, why, advice)
        self.denial = denial or self.denial
        self.route = route

    def to_trailers(self) -> list[tuple[str, str]]:
        """Returns the gRPC trailers to send with this error: the marker of orch's errors, and `route` if it is set."""
        trailers = [(ORCH_ERROR_KEY, "1")]
        if self.route:
            trailers.append((_ROUTE_KEY, quote(self.route)))
        return trailers

    def to_details(self) -> str:
        """Returns the details text of the gRPC status for this error: `what`, `why` and `advice`, one per line."""
        return "\n".join(" ".join(part.split("\n")) for part in (self.what, self.why, self.advice)).rstrip("\n")


class InvalidArgument(OrchError):
    """Raised when a request fails validation. Nothing has been changed."""

    code = StatusCode.INVALID_ARGUMENT


class NotFound(OrchError):
    """Raised when the requested object does not exist."""

    code = StatusCode.NOT_FOUND


class AlreadyExists(OrchError):
    """Raised when a unique name is taken."""

    code = StatusCode.ALREADY_EXISTS


class PermissionDenied(OrchError):
    """Raised when the caller's role does not allow the call."""

    code = StatusCode.PERMISSION_DENIED
    denial = Denial.NOT_PERMITTED
    #: Whether the denial came from a manager or daemon, which has then already written it to the audit log.
    is_audited = False


class Unauthenticated(OrchError):
    """Raised when the caller has no valid identity."""

    code = StatusCode.UNAUTHENTICATED
    denial = Denial.IDENTITY


class FailedPrecondition(OrchError):
    """Raised when the state of the cluster forbids the call; nothing was changed."""

    code = StatusCode.FAILED_PRECONDITION


class PolicyRefusal(FailedPrecondition):
    """Raised when a node or a quota forbids the call. The audit log records it as denied."""

    denial = Denial.POLICY


class SourceUnreadable(FailedPrecondition):
    """Raised when a move has failed because the volume's node cannot read it, and a standby could be used instead."""

    code = StatusCode.DATA_LOSS


class OutOfDate(OrchError):
    """Raised when an update was based on a version that is no longer the newest."""

    code = StatusCode.ABORTED


class ResourceExhausted(OrchError):
    """Raised when a documented limit is reached."""

    code = StatusCode.RESOURCE_EXHAUSTED


class OutcomeUnknown(OrchError):
    """Raised when a write timed out and may or may not have been applied."""

    code = StatusCode.DEADLINE_EXCEEDED


class Unavailable(OrchError):
    """Raised when a peer is unreachable or not ready. Retrying is safe."""

    code = StatusCode.UNAVAILABLE


class Unimplemented(OrchError):
    """Raised for a part of the API that this version does not implement."""

    code = StatusCode.UNIMPLEMENTED


class Cancelled(OrchError):
    """Raised when either side has cancelled the call."""

    code = StatusCode.CANCELLED


class Internal(OrchError):
    """Raised for an unexpected exception, which indicates a bug."""

    code = StatusCode.INTERNAL


_CLASSES: Final[tuple[type[OrchError], ...]] = (
    InvalidArgument,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    Unauthenticated,
    FailedPrecondition,
    SourceUnreadable,
    OutOfDate,
    ResourceExhausted,
    OutcomeUnknown,
    Unavailable,
    Unimplemented,
    Cancelled,
    Internal,
)
_BY_NAME: Final = {kind.code.name: kind for kind in _CLASSES}


def _from_parts(kind: type[OrchError], details: str) -> OrchError:
    what, _, rest = details.partition("\n")
    why, _, advice = rest.partition("\n")
    return kind(what, why, advice)


def is_from_orch(error: grpc.aio.AioRpcError) -> bool:
    """Returns whether a failed call's status came from an orch server, and not from gRPC itself.

    The status code does not tell, because gRPC uses the same codes for its own failures.
    """
    trailers: Any = error.trailing_metadata() or ()
    return any(key == ORCH_ERROR_KEY for key, _ in trailers)


def from_status(code: StatusCode, details: str, *, doing: str = "") -> OrchError:
    """Converts a gRPC status to the corresponding `OrchError`.

    Args:
        code: the status code.
        details: the status text. An orch server sends up to three lines: what failed, why, and advice.
        doing: the attempted action, such as "list the services". It completes "cannot ..." if the details have only one
            line, as gRPC's own do.
    """
    kind = _BY_NAME.get(code.name, Internal)
    if "\n" in details or not doing:
        return _from_parts(kind, details or code.name.lower().replace("_", " "))
    if kind is Unavailable:
        explanation = explain_connection(details)
        if explanation is not None:
            return kind(f"cannot {doing}", *explanation)
        return kind(
            f"cannot {doing}",
            details or "no response",
            "check that orch is running on this host (orch node info), then retry",
        )
    if kind is OutcomeUnknown:
        return kind(
            f"cannot {doing}",
            "the request timed out, so its outcome is unknown",
            "check the current state before retrying",
        )
    if kind is Unimplemented:
        advice = "if the cluster is older than this client, run `orch node upgrade`, or use a client of its version"
        return kind(f"cannot {doing}", f"the server does not know this call ({details or code.name})", advice)
    return kind(f"cannot {doing}", details or code.name)


def from_rpc_error(error: grpc.RpcError, doing: str = "") -> OrchError:
    """Converts a failed gRPC call to an `OrchError`, including the route that its trailers name.

    `doing` is the attempted action, as for `from_status`.
    """
    code = error.code() if hasattr(error, "code") else StatusCode.UNKNOWN
    details = (error.details() if hasattr(error, "details") else str(error)) or ""
    trailers: Any = error.trailing_metadata() if hasattr(error, "trailing_metadata") else ()
    failure = from_status(code, details, doing=doing)
    failure.route = next((unquote(value) for key, value in trailers or () if key == _ROUTE_KEY), "")
    return failure


def from_call_error(code: str, message: str) -> OrchError:
    """Converts the status code's name and the text of a node's `CallError` message to an `OrchError`."""
    return _from_parts(_BY_NAME.get(code, Internal), message)


@contextmanager
def rpc_errors(doing: str = "") -> Iterator[None]:
    """Converts a `grpc.RpcError` raised in the block to the corresponding `OrchError`.

    Args:
        doing: the attempted action. It completes "cannot ..." if the status has no three-part message.

    Raises:
        OrchError: the call failed.
    """
    try:
        with CancellationGuard():
            yield
    except grpc.RpcError as error:
        failure = from_rpc_error(error, doing)
        if isinstance(failure, PermissionDenied):
            failure.is_audited = True
        raise failure from error
