"""The runtime's exceptions.

Errors that reach clients derive from RuntimeFailure, and `kind` identifies them on the wire.
Failed system calls raise `orch_kernel.KernelError`, which crosses the socket in the same way.
"""

from __future__ import annotations

import errno

from orch_kernel import KernelError

# Exit codes of a failed start, as in a shell.
CANNOT_EXECUTE = 126
NOT_FOUND = 127
#: The errors of a system call that lacks processes, descriptors or memory.
SHORTAGES = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})


class RuntimeFailure(Exception):
    """The base class of the runtime's errors."""

    kind = "internal"

    def details(self) -> dict[str, object]:
        """Returns the fields that are sent along with the kind and message."""
        return {}


class InvalidConfig(RuntimeFailure):
    """An invalid setting or plan. `path` names the setting, such as `ulimits.nofile`."""

    kind = "invalid_config"

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}" if path else reason)
        self.path = path

    def details(self) -> dict[str, object]:
        """Returns the name of the setting."""
        return {"path": self.path}


class ContainerNotFound(RuntimeFailure):
    """No container has the given ID."""

    kind = "not_found"


class ContainerExists(RuntimeFailure):
    """The ID is in use by a container with a different plan."""

    kind = "already_exists"


class WrongState(RuntimeFailure):
    """The container's state does not allow the request."""

    kind = "wrong_state"


class StartFailed(RuntimeFailure):
    """The container failed before its program started, and has been cleaned up."""

    kind = "start_failed"

    def __init__(self, message: str, exit_code: int = CANNOT_EXECUTE) -> None:
        super().__init__(message)
        self.exit_code = exit_code

    def details(self) -> dict[str, object]:
        """Returns the exit code by shell convention: 127 if the program was not found, otherwise 126."""
        return {"exit_code": self.exit_code}


class SupervisorRefused(RuntimeFailure):
    """The request cannot be served now, for example because of a limit or a shutdown."""

    kind = "refused"


class ProtocolFailure(RuntimeFailure):
    """A message is malformed or too large."""

    kind = "protocol"


class RuntimeUnavailable(RuntimeFailure):
    """The runtime cannot be reached."""

    kind = "unavailable"


class InternalRuntimeError(RuntimeFailure):
    """A bug in the runtime. The supervisor's log has the details."""

    kind = "internal"


class SetupFailed(Exception):
    """A child failed to set up its container or execute its program. `exit_code` follows shell conventions."""

    def __init__(self, message: str, exit_code: int = CANNOT_EXECUTE) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def _integer(value: object, default: int) -> int:
    return value if isinstance(value, int) else default


def from_wire(kind: str, message: str, details: dict[str, object]) -> RuntimeFailure | KernelError:
    """Rebuilds the error that the other side of the socket raised."""
    simple: dict[str, type[RuntimeFailure]] = {
        cls.kind: cls
        for cls in (
            ContainerNotFound,
            ContainerExists,
            WrongState,
            SupervisorRefused,
            ProtocolFailure,
            RuntimeUnavailable,
        )
    }
    if kind == StartFailed.kind:
        return StartFailed(message, _integer(details.get("exit_code"), CANNOT_EXECUTE))
    if kind == InvalidConfig.kind:
        path = str(details.get("path", ""))
        return InvalidConfig(path, message.removeprefix(f"{path}: "))
    if kind == KernelError.kind:
        failure = KernelError(
            str(details.get("call", "")), _integer(details.get("errno"), 0), str(details.get("path", ""))
        )
        failure.args = (message,)
        return failure
    return simple.get(kind, InternalRuntimeError)(message)
