"""Shows the progress of a deploy as a live terminal view, a plain log or JSON lines."""

import json
import math
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TextIO, override

from orch import ServiceConvergence, ServiceProgress, TaskTransfer
from orch_cli.output.escaping import escape_line, redraw
from orch_cli.output.listing import truncate
from orch_cli.output.pace import FIRST_LINE_S, HEARTBEAT_INTERVAL_S, next_line_s
from orch_cli.output.transfers import describe_transfer, phase_name
from orch_cli.output.units import format_elapsed

STYLES: Final = ("auto", "tty", "plain", "json", "quiet")
_BAR: Final = 12
_MARKS: Final = {
    **dict.fromkeys((ServiceConvergence.CONVERGED, ServiceConvergence.AWAITS_PROMOTION), "✔"),
    **dict.fromkeys((ServiceConvergence.FAILED, ServiceConvergence.PAUSED, ServiceConvergence.ROLLED_BACK), "✘"),
}
#: The states whose reason is an error. The command prints it when the wait ends, so progress lines leave it out.
_UNSUCCESSFUL: Final = (
    ServiceConvergence.FAILED,
    ServiceConvergence.PAUSED,
    ServiceConvergence.ROLLING_BACK,
    ServiceConvergence.ROLLED_BACK,
    ServiceConvergence.BLOCKED,
    ServiceConvergence.UNPLACED,
    ServiceConvergence.UNREACHABLE,
)
#: The image download that each service waits for, by service name.
type Transfers = Mapping[str, TaskTransfer]
_NO_TRANSFERS: Final[Transfers] = {}


class DeployProgress:
    """The base class of the displays that show the progress of services while a command waits for them.

    The base class itself implements the ``quiet`` style, which prints only notices.
    """

    def __init__(self, stack: str, stream: TextIO) -> None:
        self._stack = stack
        self._stream = stream

    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Shows the current progress of the services. The base class shows nothing."""

    def notify(self, text: str) -> None:
        """Prints a notice, such as that the connection was lost or restored."""
        print(f"orch: {text}", file=self._stream)

    def _short_name(self, service: ServiceProgress) -> str:
        return service.name.removeprefix(f"{self._stack}_")


def make_progress(style: str, stack: str, stream: TextIO) -> DeployProgress:
    """Returns the display of a deploy's progress for a ``--progress`` style.

    ``auto`` means ``tty`` on a terminal, and ``plain`` otherwise.
    """
    if style == "auto":
        style = "tty" if stream.isatty() else "plain"
    displays = {"tty": TerminalProgress, "json": JsonProgress, "quiet": DeployProgress}
    return displays.get(style, PlainProgress)(stack, stream)


def _describe(service: ServiceProgress, transfers: Transfers) -> str:
    """Returns a short description of what a service is doing."""
    if pull := transfers.get(service.name):
        return f"{pull.node}: {describe_transfer(pull.transfer)}"
    if service.status in _UNSUCCESSFUL or _is_not_run_again(service):
        return service.state
    if service.completed is not None and service.desired:
        return service.reason or (f"{service.running} running" if service.running else service.state)
    if service.status is ServiceConvergence.CONVERGED:
        return "running" if service.desired else service.reason or "no replicas"
    return service.reason or ("updating" if service.up_to_date == service.desired else service.status.value)


def _is_not_run_again(service: ServiceProgress) -> bool:
    """Returns whether a rollback has restored a job or one-shot service as completed, and it has no task left."""
    return service.is_skipped and service.status is ServiceConvergence.CONVERGED


def _completed(service: ServiceProgress) -> int | None:
    """Returns the number of completed tasks of a job or a finished one-shot service, and otherwise None."""
    if 0 < service.desired == service.slots.get("completed"):
        return service.desired
    return service.completed


def _needs_no_description(service: ServiceProgress) -> bool:
    """Returns whether a service's task counts tell its whole state, so that its log line needs no description.

    That is the case if the service is simply running or has completed.
    """
    if service.status is not ServiceConvergence.CONVERGED or not service.desired:
        return False
    if service.completed is None:
        return True
    has_special_state = service.unfinished or service.is_scheduled or service.is_skipped or service.is_idle
    has_more_to_say = has_special_state or service.reason or service.running
    return service.completed > 0 and not has_more_to_say


def _counts(service: ServiceProgress, *, is_brief: bool = False) -> str:
    """Formats a service's task counts, such as ``2/3 running (1 up to date)`` or ``2/5 completed``.

    `is_brief` omits the word ``running`` or ``completed``.
    """
    completed = _completed(service)
    if completed is not None:
        return f"{completed}/{service.desired}" + ("" if is_brief else " completed")
    text = f"{service.running}/{service.desired}" + ("" if is_brief else " running")
    if service.canaries:
        return f"{text} ({service.canaries} canary)"
    return f"{text} ({service.up_to_date} up to date)" if service.outdated else text


@dataclass(frozen=True, slots=True)
class _Line:
    """What the plain progress log last printed for a service, and how many seconds into the wait."""

    service: ServiceProgress
    description: str
    at_s: float


class PlainProgress(DeployProgress):
    """Shows a deploy's progress as a log of timestamped lines, for CI and other non-terminal output.

    Results and failures are printed at once. Intermediate states are rate-limited, so only those that last are printed.
    A task's error is left out, because the command reports it once when the wait ends, in its error or in a warning.
    """

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._shown: dict[str, _Line] = {}
        #: The command's elapsed time when the wait began, which may be after a long build. None before the first
        #: update.
        self._started_s: float | None = None
        self._last_line_s = 0.0
        #: The (service name, task error) of each failure that has had a line.
        self._failures: set[tuple[str, str]] = set()

    @override
    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Prints a log line for each service that has a result or a failure, or is due for a progress line."""
        if self._started_s is None:
            self._started_s = elapsed_s
            for service in services:
                # Already converged, so the deploy has not changed it and it needs no line.
                if self._stack and service.status is ServiceConvergence.CONVERGED:
                    self._shown[service.name] = _Line(service, _describe(service, transfers), 0)
        waited_s = elapsed_s - self._started_s
        for service in services:
            description = _describe(service, transfers)
            if service.error and service.status not in _UNSUCCESSFUL:
                description = f"{service.failing_task_name} failed"
            if self._is_redundant(service) or waited_s < self._due_s(service, description):
                continue
            if service.failing_task:
                self._failures.add((service.name, service.error))
            self._shown[service.name] = _Line(service, description, waited_s)
            self._last_line_s = waited_s
            parts = [] if _is_not_run_again(service) else [_counts(service)]
            if service.name in transfers or not _needs_no_description(service):
                parts.append(description)
            if service.restarts:
                parts.append("restarted once" if service.restarts == 1 else f"restarted {service.restarts} times")
            line = f"{time.strftime('%H:%M:%S')} {self._short_name(service)} {', '.join(parts)}"
            print(f"{line} ({format_elapsed(elapsed_s)})", file=self._stream, flush=True)

    @override
    def notify(self, text: str) -> None:
        """Prints a notice with a timestamp."""
        print(f"{time.strftime('%H:%M:%S')} {text}", file=self._stream, flush=True)

    def _is_redundant(self, service: ServiceProgress) -> bool:
        """Returns whether another part of the command's output says what a line about this service would say."""
        if service.status is ServiceConvergence.WORKING:
            # All its tasks have completed, so the line with its result is about to follow.
            return not service.reason and _completed(service) == service.desired
        if not self._stack:
            return False
        if service.name in self._shown:
            return service.status is ServiceConvergence.ROLLED_BACK  # The final error says so.
        return _is_not_run_again(service)  # The list of changes has said so.

    def _due_s(self, service: ServiceProgress, description: str) -> float:
        """Returns when a service's current state should be logged, in seconds since the wait began.

        A new result or failure is due at once (0). Other changes are rate-limited, and an unchanged service only gets
        an occasional line to show that the wait continues. For an unchanged service that has converged, the result is
        infinity.
        """
        last = self._shown.get(service.name)
        is_result = service.status not in (ServiceConvergence.WORKING, ServiceConvergence.WAITING)
        is_converged = service.status is ServiceConvergence.CONVERGED
        is_new_failure = service.failing_task and (service.name, service.error) not in self._failures
        if last is None:
            return 0 if is_result or is_new_failure else FIRST_LINE_S
        has_stopped = service.status in (ServiceConvergence.PAUSED, ServiceConvergence.ROLLING_BACK)
        is_same_failure = has_stopped and service.status is last.service.status
        if (is_new_failure and not is_result) or (is_result and service.status is not last.service.status):
            return 0
        has_changed = description != last.description or _counts(service) != _counts(last.service)
        if has_changed and not is_same_failure:
            return next_line_s(last.at_s)
        return math.inf if is_converged else self._last_line_s + HEARTBEAT_INTERVAL_S


class JsonProgress(DeployProgress):
    """Shows a deploy's progress as JSON lines, with one object for each change of a service's state."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._shown: dict[str, tuple[ServiceProgress, TaskTransfer | None]] = {}

    @override
    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Prints a JSON line for each service whose progress has changed since the last update."""
        for service in services:
            pull = transfers.get(service.name)
            if self._shown.get(service.name) != (service, pull):
                self._shown[service.name] = service, pull
                record: dict[str, object] = {
                    "stack": self._stack,
                    "service": service.name,
                    "running": service.running,
                    "up_to_date": service.up_to_date,
                    "wanted": service.desired,
                    "restarts": service.restarts,
                    "state": service.status.value,
                    "reason": service.reason,
                    "phase": service.phase,
                    "slots": service.slots,
                    "elapsed_s": round(elapsed_s, 3),
                }
                if service.completed is not None:
                    record["completed"] = service.completed
                if service.canaries is not None:
                    record["canaries"] = service.canaries
                if service.crashes:
                    record["crashes"] = service.crashes
                if service.unfinished:
                    record["unfinished"] = True
                if pull is not None:
                    record["transfer"] = {
                        "node": pull.node,
                        "phase": phase_name(pull.transfer),
                        "peer": pull.transfer.peer,
                        "done_bytes": pull.transfer.done_bytes,
                        "total_bytes": pull.transfer.total_bytes,
                    }
                print(json.dumps(record, ensure_ascii=False), file=self._stream, flush=True)

    @override
    def notify(self, text: str) -> None:
        """Prints a notice as a JSON line."""
        print(json.dumps({"stack": self._stack, "notice": text}), file=self._stream, flush=True)


class TerminalProgress(DeployProgress):
    """Shows a deploy's progress on a terminal, with one progress bar per service, redrawn in place."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._lines = 0

    @override
    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Redraws the progress lines of the services that fit on the screen, and a count of the rest."""
        size = shutil.get_terminal_size()
        if len(services) >= size.lines:  # Not all services fit, so show those that have not converged first.
            services = sorted(services, key=lambda service: service.status is ServiceConvergence.CONVERGED)
        shown = services[: max(size.lines - 2, 1)]
        width = max((len(self._short_name(service)) for service in shown), default=0)
        lines = [self._line(service, width, transfers) for service in shown]
        if len(shown) < len(services):
            lines.append(f"… and {len(services) - len(shown)} more services")
        if lines:
            clock = f"  {format_elapsed(elapsed_s)}"
            lines[-1] = truncate(lines[-1], max(size.columns - 1, 20) - len(clock)) + clock
        redraw(self._stream, self._lines, (truncate(escape_line(line), max(size.columns - 1, 20)) for line in lines))
        self._stream.flush()
        self._lines = len(lines)

    def _line(self, service: ServiceProgress, width: int, transfers: Transfers) -> str:
        filled = _BAR if not service.desired else min(_BAR, service.achieved * _BAR // service.desired)
        mark = _MARKS.get(service.status, "·")
        # Download progress takes the place of the bar.
        bar = "" if service.name in transfers else "█" * filled + "░" * (_BAR - filled) + "  "
        name = self._short_name(service)
        counts = _counts(service, is_brief=True)
        return f"{mark} {name:<{width}}  {bar}{counts}  {_describe(service, transfers)}"

    @override
    def notify(self, text: str) -> None:
        """Erases the progress lines, and prints a notice in their place."""
        if self._lines:
            redraw(self._stream, self._lines, ())
        print(text, file=self._stream, flush=True)
        self._lines = 0
