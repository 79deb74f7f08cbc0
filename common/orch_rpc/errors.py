"""Errors that cross process boundaries, and their mapping to and from gRPC status codes.

OrchError                  base class: what failed, why, and what to do next
├── InvalidArgument        INVALID_ARGUMENT     the request is invalid in any state; nothing was changed
├── NotFound               NOT_FOUND            the object does not exist
├── AlreadyExists          ALREADY_EXISTS       the name is taken
├── PermissionDenied       PERMISSION_DENIED    the caller may not do this
├── Unauthenticated        UNAUTHENTICATED      the caller has no valid identity
├── FailedPrecondition     FAILED_PRECONDITION  the state of the cluster forbids it; nothing was changed
│   └── PolicyRefusal                           a node policy or a quota forbids it; audited as a denial
├── OutOfDate              ABORTED              the object has changed: read it again, then retry
├── ResourceExhausted      RESOURCE_EXHAUSTED   a limit was reached
├── OutcomeUnknown         DEADLINE_EXCEEDED    the write may have happened: check before retrying
├── Unavailable            UNAVAILABLE          the server is unreachable or not ready; safe to retry
├── Unimplemented          UNIMPLEMENTED        this version does not support the request
├── Cancelled              CANCELLED            the caller cancelled or disconnected
└── Internal               INTERNAL, others     a bug in orch
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

import grpc
from grpc import StatusCode

from orch_rpc.tls_failures import explain_connection
from orch_support.errors import ExplainedError


class OrchError(ExplainedError):
    """The base class of orch's errors. Its attributes say `what` failed and `why`, and give `advice`."""

    code: ClassVar[StatusCode] = StatusCode.INTERNAL

    def to_details(self) -> str:
        """Encodes the three parts, one per line, as the details of a gRPC status."""
        return "\n".join(" ".join(part.split("\n")) for part in (self.what, self.why, self.advice)).rstrip("\n")


class InvalidArgument(OrchError):
    """Raised by validation, before anything has changed."""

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
    #: Whether a manager or a daemon denied the call itself, in which case it has written the audit record.
    is_audited = False


class Unauthenticated(OrchError):
    """Raised when the caller has no valid identity."""

    code = StatusCode.UNAUTHENTICATED


class FailedPrecondition(OrchError):
    """Raised when the state of the cluster forbids the call; nothing was changed."""

    code = StatusCode.FAILED_PRECONDITION


class PolicyRefusal(FailedPrecondition):
    """Raised when a node policy or a quota forbids the call. The audit log records it as denied."""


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


def from_status(code: StatusCode, details: str, *, doing: str = "") -> OrchError:
    """Converts a gRPC status to an error.

    Args:
        code: the status code.
        details: the status text. An orch server sends up to three lines.
        doing: the attempted action, such as "list the services". Used if the details do not come from orch.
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
    return kind(f"cannot {doing}", details or code.name)


def from_call_error(code: str, message: str) -> OrchError:
    """Converts the code name and text of a `CallError` message to an error."""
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
        yield
    except grpc.RpcError as error:
        code = error.code() if hasattr(error, "code") else StatusCode.UNKNOWN
        details = (error.details() if hasattr(error, "details") else str(error)) or ""
        failure = from_status(code, details, doing=doing)
        if isinstance(failure, PermissionDenied):
            failure.is_audited = True
        raise failure from error
