"""Shows the progress of a deploy as a live terminal view, a plain log or JSON lines."""

from __future__ import annotations

import json
import math
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TextIO

from orch import ServiceConvergence, ServiceProgress, TaskTransfer
from orch_cli.output.escaping import escape_line, redraw
from orch_cli.output.listing import truncate
from orch_cli.output.transfers import LOG_INTERVAL_S, describe_transfer, phase_name
from orch_cli.output.units import format_elapsed

STYLES: Final = ("auto", "tty", "plain", "json", "quiet")
_BAR: Final = 12
_MARKS: Final = {
    **dict.fromkeys((ServiceConvergence.CONVERGED, ServiceConvergence.AWAITS_PROMOTION), "✔"),
    **dict.fromkeys((ServiceConvergence.FAILED, ServiceConvergence.PAUSED, ServiceConvergence.ROLLED_BACK), "✘"),
}
#: Plain output mentions a service that is still working after this many seconds.
_FIRST_LINE_S: Final = 1.0
#: It then prints another reason after this many seconds,
_REASON_INTERVAL_S: Final = 10.0
#: and repeats an unchanged line after this many, because CI systems end silent jobs.
_REPEAT_S: Final = 60.0
#: The image download that each service waits for, by service name.
Transfers = Mapping[str, TaskTransfer]
_NO_TRANSFERS: Final[Transfers] = {}


class DeployProgress:
    """A display for the progress of services. This base class is the quiet one."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        self._stack = stack
        self._stream = stream

    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Shows a new state."""

    def notify(self, text: str) -> None:
        """Reports that the connection was lost or restored. Any progress shown so far is out of date."""
        print(f"orch: {text}", file=self._stream)

    def _short_name(self, service: ServiceProgress) -> str:
        return service.name.removeprefix(f"{self._stack}_")


def make_progress(style: str, stack: str, stream: TextIO) -> DeployProgress:
    """Returns the display for a ``--progress`` style. ``auto`` is ``tty`` on a terminal and ``plain`` otherwise."""
    if style == "auto":
        style = "tty" if stream.isatty() else "plain"
    displays = {"tty": TerminalProgress, "json": JsonProgress, "quiet": DeployProgress}
    return displays.get(style, PlainProgress)(stack, stream)


def _describe(service: ServiceProgress, transfers: Transfers) -> str:
    """Returns a short description of what a service is doing."""
    if pull := transfers.get(service.name):
        return f"{pull.node}: {describe_transfer(pull.transfer)}"
    if service.completed is not None and service.desired:
        return service.reason or (f"{service.running} running" if service.running else service.state)
    if service.verdict is ServiceConvergence.CONVERGED:
        return "running" if service.desired else service.reason or "no replicas"
    return service.reason or ("updating" if service.up_to_date == service.desired else service.verdict.value)


def _counts_say_it_all(service: ServiceProgress) -> bool:
    """Returns whether a service simply runs or has completed, so that `_describe` would only repeat `_counts`."""
    if service.verdict is not ServiceConvergence.CONVERGED or not service.desired:
        return False
    if service.completed is None:
        return True
    has_special_state = service.unfinished or service.is_scheduled or service.is_skipped or service.is_idle
    has_more_to_say = has_special_state or service.reason or service.running
    return service.completed > 0 and not has_more_to_say


def _counts(service: ServiceProgress, *, is_brief: bool = False) -> str:
    """Returns ``2/3 running``, ``3/3 running (1 up to date)`` or ``2/5 completed``. A brief one omits the verb."""
    if service.completed is not None:
        return f"{service.completed}/{service.desired}" + ("" if is_brief else " completed")
    text = f"{service.running}/{service.desired}" + ("" if is_brief else " running")
    if service.canaries:
        return f"{text} ({service.canaries} canary)"
    return f"{text} ({service.up_to_date} up to date)" if service.outdated else text


@dataclass(frozen=True, slots=True)
class _Line:
    """The last line of a service in a log."""

    service: ServiceProgress
    description: str
    at_s: float
    #: How long to wait before the next line about a download; 0 if this one is about something else.
    pull_interval_s: float


class PlainProgress(DeployProgress):
    """A display for CI logs. Results and failures get a line at once, and intermediate states only if they last."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._shown: dict[str, _Line] = {}
        self._is_first = True

    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Prints the services whose state has changed in a way that matters."""
        is_first = self._is_first
        self._is_first = False
        for service in services:
            last = self._shown.get(service.name)
            description = _describe(service, transfers)
            is_unchanged = is_first and service.verdict is ServiceConvergence.CONVERGED
            if is_unchanged and self._stack:
                self._shown[service.name] = _Line(service, description, elapsed_s, 0)  # the stack's summary lists it
                continue
            is_pulling = service.name in transfers
            if elapsed_s < _due_s(service, description, last, is_pulling=is_pulling):
                continue
            doubled_s = 2 * last.pull_interval_s if last else 0  # so that a long download does not fill the log
            interval_s = min(max(LOG_INTERVAL_S, doubled_s), _REPEAT_S / 2)
            self._shown[service.name] = _Line(service, description, elapsed_s, interval_s if is_pulling else 0)
            parts = [_counts(service)]
            if is_pulling or not _counts_say_it_all(service):
                parts.append(description)
            if service.restarts:
                parts.append("restarted once" if service.restarts == 1 else f"restarted {service.restarts} times")
            line = f"{time.strftime('%H:%M:%S')} {self._short_name(service)} {', '.join(parts)}"
            print(f"{line} ({format_elapsed(elapsed_s)})", file=self._stream, flush=True)

    def notify(self, text: str) -> None:
        """Prints the message. The next update prints all services again."""
        print(f"{time.strftime('%H:%M:%S')} {text}", file=self._stream, flush=True)
        self._shown.clear()


def _due_s(service: ServiceProgress, description: str, last: _Line | None, *, is_pulling: bool) -> float:
    """Returns the elapsed time from which a service's state is worth a line in a log."""
    is_result = service.verdict not in (ServiceConvergence.WORKING, ServiceConvergence.WAITING)
    is_complete = 0 < service.desired == service.achieved
    if last is None:
        is_news = is_result or is_complete or service.failing_task or is_pulling
        return 0 if is_news else _FIRST_LINE_S
    stays_paused = service.verdict is last.service.verdict is ServiceConvergence.PAUSED
    is_new_failure = not stays_paused and service.failing_task not in ("", last.service.failing_task)
    is_new_result = is_result and service.verdict is not last.service.verdict
    if is_new_failure or is_new_result:
        return 0
    if is_pulling:
        return last.at_s + last.pull_interval_s
    if (service.achieved, service.desired) != (last.service.achieved, last.service.desired):
        return 0 if is_complete else last.at_s + _REASON_INTERVAL_S / 2
    if description != last.description and not stays_paused:
        return last.at_s + _REASON_INTERVAL_S
    return math.inf if service.verdict is ServiceConvergence.CONVERGED else last.at_s + _REPEAT_S


class JsonProgress(DeployProgress):
    """A display that prints one JSON object per change."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._shown: dict[str, tuple[ServiceProgress, TaskTransfer | None]] = {}

    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Prints the services that changed."""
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
                    "state": service.verdict.value,
                    "reason": service.reason,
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

    def notify(self, text: str) -> None:
        """Prints the message. The next update prints all services again."""
        print(json.dumps({"stack": self._stack, "notice": text}), file=self._stream, flush=True)
        self._shown.clear()


class TerminalProgress(DeployProgress):
    """A display that redraws one line per service in place."""

    def __init__(self, stack: str, stream: TextIO) -> None:
        super().__init__(stack, stream)
        self._lines = 0

    def update(
        self, services: Sequence[ServiceProgress], elapsed_s: float, transfers: Transfers = _NO_TRANSFERS
    ) -> None:
        """Draws the services that fit on the screen, and a count of the rest."""
        size = shutil.get_terminal_size()
        if len(services) >= size.lines:  # not all fit, so those that have converged give way
            services = sorted(services, key=lambda service: service.verdict is ServiceConvergence.CONVERGED)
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
        mark = _MARKS.get(service.verdict, "·")
        # Download progress takes the place of the bar.
        bar = "" if service.name in transfers else "█" * filled + "░" * (_BAR - filled) + "  "
        name = self._short_name(service)
        counts = _counts(service, is_brief=True)
        return f"{mark} {name:<{width}}  {bar}{counts}  {_describe(service, transfers)}"

    def notify(self, text: str) -> None:
        """Replaces the progress display with the message."""
        if self._lines:
            redraw(self._stream, self._lines, ())
        print(text, file=self._stream, flush=True)
        self._lines = 0
