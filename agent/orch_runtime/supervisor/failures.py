"""Logging of background failures that no client is waiting for."""

from __future__ import annotations

from orch_kernel import KernelError
from orch_runtime.errors import RuntimeFailure
from orch_runtime.log import ERROR, log

RETRY_S = 0.5


def log_failure(event: str, error: BaseException, **values: object) -> None:
    """Writes a failure to the keeper's log."""
    kind = "" if isinstance(error, (RuntimeFailure, KernelError)) else f"{type(error).__name__}: "
    log(ERROR, event, **values, error=f"{kind}{error}")
