"""Logging of background failures that no client is waiting for."""

from __future__ import annotations

from orch_kernel import KernelError
from orch_runtime.errors import RuntimeFailure
from orch_runtime.log import ERROR, log

RETRY_S = 0.5


def log_failure(event: str, error: BaseException, **values: object) -> None:
    """Logs an exception as an error event in the runtime's log. An unexpected exception's type is included."""
    kind = "" if isinstance(error, (RuntimeFailure, KernelError)) else f"{type(error).__name__}: "
    log(ERROR, event, **values, error=f"{kind}{error}")
