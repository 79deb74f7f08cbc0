"""The agent's exceptions.

AgentError
├── LinkLost      a local process (runtime, network) is unreachable; the operation may be retried
├── LinkRefused   a local process returned an error
├── TaskFailure   a task cannot continue; carries the message and reason to report
├── CannotServe   the node cannot run HAProxy; carries the reason and what to do
├── FirewallCommandFailed  a program of the host's firewall, such as ufw, has failed
├── HaproxyError  HAProxy does not answer, or refuses a command (CommandRefused)
└── RelayFailed   a relayed call cannot be served; carries the name of a gRPC status code
    ├── HelperDied      a helper process has ended without a result or a failure
    └── HelperTimedOut  a helper process was stopped at its deadline
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from orch_proto import types_pb2 as types
from orch_support.errors import AdvisedError


class AgentError(Exception):
    """The base class of the agent's exceptions."""


class FirewallCommandFailed(AgentError):
    """Raised when a command that reads or changes the host's firewall fails."""


class LinkLost(AgentError):
    """Raised when the connection to the supervisor or the network process breaks. Every operation is safe to retry."""


class LinkRefused(AgentError):
    """Raised when the supervisor or the network process returns an error. ``kind`` is the process's error code."""

    def __init__(self, kind: str, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.kind = kind
        #: Set if a program could not be started: 127 if it was not found, otherwise 126.
        self.exit_code = exit_code


class TaskFailure(AgentError):
    """Raised inside a task's controller when the task cannot continue. `orch ps` shows the message verbatim."""

    def __init__(self, message: str, reason: types.FailureReason.ValueType, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.exit_code = exit_code


class RelayFailed(AgentError, AdvisedError):
    """Raised when the node cannot serve a streaming call, such as an exec. ``code`` names a gRPC status code."""

    def __init__(self, code: str, message: str, advice: str = "") -> None:
        super().__init__(message, advice)
        self.code = code


class HelperDied(RelayFailed):
    """Raised when a helper process exits before its last message, or sends an invalid one."""

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__("INTERNAL", message, advice)


class HelperTimedOut(RelayFailed):
    """Raised when a helper process has made no progress until its deadline."""

    def __init__(self, message: str) -> None:
        super().__init__("DEADLINE_EXCEEDED", message)


class CannotServe(AgentError):
    """Raised when this node cannot run HAProxy to serve routes. The message says why, and what to do about it."""


class HaproxyError(AgentError):
    """Raised when HAProxy does not answer, or refuses a command."""


class CommandRefused(HaproxyError):
    """Raised when HAProxy refuses a command. The connection remains usable."""


@contextmanager
def closed_channel_as_error() -> Iterator[None]:
    """A context manager that raises an error if a call to the manager is cancelled because its channel has closed.

    gRPC cancels the calls on a channel that closes, and that `CancelledError` would end the calling task silently. A
    real cancellation of the task passes through.

    Raises:
        RelayFailed: the block was cancelled, but its asyncio task was not.
    """
    try:
        yield
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        raise RelayFailed("UNAVAILABLE", "the connection to the manager was lost") from None
