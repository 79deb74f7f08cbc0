"""Defines the entries of the audit log, and passes them to this process's audit sink.

The default sink is the process's ordinary log, and `recording_to` installs another. See docs/reference/audit.md.
"""

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass, replace
from typing import Final

from orch_proto import defaults
from orch_rpc.audit_wording import AuditAction
from orch_rpc.callers import Caller
from orch_rpc.errors import Denial, OrchError
from orch_support import loggers

_log = loggers.get("audit")
#: The method name in the audit entries of image builds that were requested on a node's own Unix socket.
LOCAL_BUILD: Final = "Node/Build"
#: Matches the secrets to redact: join tokens, unlock keys, passwords in mount options, and credentials in URLs.
_CREDENTIALS: Final = re.compile(r"\bORCH[A-Z]{3}-\d-\S+|\bpass(?:word|wd)?2?=\S+|(?<=://)[^/\s]+(?=@)")


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """One entry of the audit log: who did or tried to do what, and with which outcome."""

    #: The gRPC service and method, for example "Control/ApplyStack".
    method: str
    caller: Caller
    action: AuditAction
    #: The name of a gRPC status code, or STARTED, REJECTED or SUPPRESSED.
    outcome: str
    #: Why the call was denied, or None if it was allowed.
    denial: Denial | None = None
    #: The privileges (such as a bind mount) that the call granted or, if the call was denied, that the caller lacked.
    privileges: tuple[str, ...] = ()
    duration_s: float = 0.0


def entry_for(method: str, caller: Caller, action: AuditAction, error: BaseException | None) -> AuditEntry:
    """Returns the audit entry for a call that ended with `error`, or that succeeded if `error` is None."""
    if isinstance(error, OrchError):
        return AuditEntry(method, caller, action, error.code.name, error.denial)
    if isinstance(error, (asyncio.CancelledError, GeneratorExit)):
        return AuditEntry(method, caller, action, "CANCELLED")
    return AuditEntry(method, caller, action, "OK" if error is None else "INTERNAL")


def write_audit_line(entry: AuditEntry) -> None:
    """Writes an audit entry to the process's ordinary log, as a warning unless the call started or succeeded."""
    write = _log.info if entry.outcome in ("OK", "STARTED") else _log.warning
    write(
        "call",
        caller=entry.caller,
        action=entry.action.text,
        method=entry.method,
        outcome=entry.outcome,
        reason=str(entry.denial or ""),
        privileges=", ".join(entry.privileges),
        address=entry.caller.address,
        via=entry.caller.forwarded_by,
        duration_ms=round(entry.duration_s * 1000),
    )


_sinks: Final[list[Callable[[AuditEntry], None]]] = [write_audit_line]


@contextmanager
def recording_to(sink: Callable[[AuditEntry], None]) -> Iterator[None]:
    """Sends this process's audit entries to `sink` instead of the ordinary log, for the duration of the block."""
    _sinks.append(sink)
    try:
        yield
    finally:
        _sinks.remove(sink)


def record(entry: AuditEntry) -> None:
    """Sanitises an audit entry and passes it to the current sink.

    Text that a caller can influence is truncated, made printable and stripped of credentials.
    """
    action = AuditAction(*map(_clean, astuple(entry.action)))
    privileges = tuple(map(_clean, entry.privileges[: defaults.AUDIT_PRIVILEGES]))
    if more := len(entry.privileges) - len(privileges):
        privileges += (f"{more} more",)
    _sinks[-1](replace(entry, action=action, privileges=privileges))


def record_refusal(method: str, caller: Caller, action: AuditAction, denial: Denial) -> None:
    """Writes an audit entry for a refusal that does not end a call with a denial.

    A call that ends with an error that has a `denial` is recorded automatically, and does not need this function.
    Managers rate-limit these entries, so it is safe to call during a flood of requests.

    Args:
        method: a fixed name for what was tried, such as "Dispatcher/Attach".
        caller: who tried it; in a handler, `current_call().caller`.
        action: what was tried.
        denial: why it was refused.
    """
    record(AuditEntry(method, caller, action, "REJECTED", denial))


def _clean(text: str) -> str:
    limit = defaults.AUDIT_TEXT_CHARACTERS
    text = _CREDENTIALS.sub("[redacted]", text[: 2 * limit])[:limit]
    return "".join(character if character.isprintable() else "?" for character in text)
