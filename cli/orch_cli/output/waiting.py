"""Support for commands that wait for convergence: their options, timeout, Ctrl-C and exit statuses."""

import argparse
import asyncio
import signal
import sys
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import aclosing
from typing import Any, Final

import orch
from orch_cli.connection import print_notice
from orch_cli.errors import (
    EXIT_ERROR,
    EXIT_OK,
    EXIT_ROLLED_BACK,
    EXIT_TIMEOUT,
    EXIT_UNPLACEABLE,
    EXIT_UNREACHABLE,
    UsageError,
    format_error,
    note,
    warn,
)
from orch_cli.output.convergence import DeployProgress, make_progress
from orch_cli.output.network_problems import BlockedTrafficWarnings
from orch_cli.output.routes import explain_routes, url_lines
from orch_cli.questions import ask
from orch_cli.terminal import handling_signals
from orch_model.services.canary import next_steps
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_support.clock import now_unix_ms
from orch_support.playgrounds import forwards_routes, playground_name
from orch_support.units import parse_duration_ms

EXIT_STATUS: Final[dict[orch.Outcome | None, int]] = {
    orch.Outcome.CONVERGED: EXIT_OK,
    orch.Outcome.FAILED: EXIT_ERROR,
    orch.Outcome.TIMED_OUT: EXIT_TIMEOUT,
    orch.Outcome.ROLLED_BACK: EXIT_ROLLED_BACK,
    orch.Outcome.UNPLACEABLE: EXIT_UNPLACEABLE,
    orch.Outcome.UNREACHABLE: EXIT_UNREACHABLE,
}
UNREACHABLE_ADVICE: Final = "`orch node ls` shows the nodes; one that reconnects stops the tasks that it should not run"
#: The time until ports are probed while routes are not ready. It doubles with each probe.
_FIRST_PROBE_PAUSE_S: Final = 2.0
_REPORTED_CRASHES: Final = 10
_LOG_LINES: Final = 50  # Enough to reach the error message above a Node.js stack trace and its list of modules.
_LOG_TIMEOUT_S: Final = 5.0


def add_wait_options(parser: argparse.ArgumentParser, goal: str = "the services to converge") -> None:
    """Adds ``--detach``, ``--timeout`` and ``--quiet`` to a command that waits. `Waiter` reads them.

    `goal` says what the command waits for, for the help text.
    """
    parser.add_argument("-d", "--detach", action="store_true", help=f"do not wait for {goal}")
    add_timeout_options(parser)


def add_timeout_options(parser: argparse.ArgumentParser) -> None:
    """Adds ``--timeout`` and ``--quiet`` to a command that always waits, and so has no ``--detach``."""
    parser.set_defaults(detach=False)
    minutes = defaults.DEPLOY_TIMEOUT_MS // 60_000
    parser.add_argument("--timeout", default="", metavar="DURATION", help=f"how long to wait (default: {minutes}m)")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")


class Waiter:
    """Waits for a command's change to converge, while showing progress and handling ``--timeout`` and Ctrl-C.

    Create it before the command changes anything, because the timeout counts from its creation.

    Raises:
        UsageError: ``--timeout`` is not a valid duration.
    """

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._started_s = time.monotonic()
        self._started_unix_ms = now_unix_ms()
        self._display: DeployProgress | None = None
        #: Whether Ctrl-C has ended the last wait.
        self.is_interrupted = False
        self._uncounted_s = 0.0
        text = arguments.timeout
        try:
            self.timeout_s = (parse_duration_ms(text) if text else defaults.DEPLOY_TIMEOUT_MS) / 1000
        except ValueError as error:
            raise UsageError(f"invalid --timeout {text!r}", str(error), "use --timeout 2m") from error

    @property
    def elapsed_s(self) -> float:
        """The seconds since the command started, not counting the time spent at prompts."""
        return time.monotonic() - self._started_s

    @property
    def left_s(self) -> float:
        """The seconds that are left before ``--timeout`` expires. It is negative after that."""
        return self.timeout_s + self._uncounted_s - self.elapsed_s

    def restart_timeout(self) -> None:
        """Restarts the ``--timeout`` countdown, after work that should not count, such as an image build."""
        self._uncounted_s = self.elapsed_s

    def ask(self, question: str, what: str, why: str, flags: str = "--yes") -> bool:
        """Asks the user for confirmation with `orch_cli.questions.ask`, and returns whether the answer is yes.

        The time that the user takes to answer does not count towards the timeout.
        """
        asked_s = time.monotonic()
        is_agreed = ask(question, what, why, flags)
        self._started_s += time.monotonic() - asked_s
        return is_agreed

    def on_notice(self, notice: orch.Notice) -> None:
        """Prints a notice from the client library, through the progress display if one is active."""
        if self._display is None:
            print_notice(notice)
        else:
            self._display.notify(": ".join(filter(None, (notice.headline, notice.why))))

    async def follow(
        self, updates: AsyncGenerator[orch.Progress], stack: str = "", style: str = "auto"
    ) -> orch.Progress | None:
        """Displays the progress `updates` of a wait in a ``--progress`` style, until the wait has an outcome.

        Returns the final progress, or None if the user pressed Ctrl-C.
        """
        display = make_progress("quiet" if self._arguments.quiet else style, stack, sys.stderr)
        self._display = display

        async def show() -> orch.Progress:
            async with aclosing(updates):
                progress = await anext(updates)
                while not progress.outcome:
                    display.update(progress.services, self.elapsed_s, progress.transfers)
                    progress = await anext(updates)
                return progress

        try:
            return await self._unless_interrupted(show())
        finally:
            self._display = None

    async def _unless_interrupted[T](self, wait: Coroutine[None, None, T]) -> T | None:
        waiting = asyncio.create_task(wait)
        try:
            with handling_signals(lambda _: waiting.cancel(), signal.SIGINT):
                await asyncio.wait([waiting])
            self.is_interrupted = waiting.cancelled()
            return None if self.is_interrupted else waiting.result()
        finally:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)

    async def wait_for_routes(self, cluster: orch.Client, changed: str | Sequence[Service]) -> int:
        """Waits until the routes of a stack or of services answer, prints their URLs, and returns the exit status.

        It also warns of blocked traffic. `changed` is the name of a stack, or a list of services.
        """
        stack = changed if isinstance(changed, str) else ""
        where: Any = {"stack": changed} if isinstance(changed, str) else {"service": [each.id for each in changed]}
        if self._arguments.detach or self.is_interrupted:
            return EXIT_OK
        noted: set[str] = set()

        def show(report: orch.RouteReport, waited_s: float) -> None:
            if waited_s < 1 or self._arguments.quiet:
                return
            text = f"Waiting for {report.waits_for}"
            if text not in noted:
                noted.add(text)
                note(text)

        report = await self._unless_interrupted(_wait_and_probe(cluster, where, self.left_s, show))
        if report is None:
            note("\nno longer waiting; follow the routes with `orch route ls`")
            return EXIT_OK
        statuses = (each.certificate for each in report.routes)
        just_accepted = {each.terms_url for each in statuses if each.terms_unix_ms >= self._started_unix_ms}
        for url in filter(None, just_accepted):
            note(f"By ordering a certificate, the cluster has accepted the CA's terms of service: {url}")
        if not self._arguments.quiet:
            target = orch.find_target(self._arguments.host)
            playground = playground_name(target) if isinstance(target, str) else ""
            is_forwarded = bool(playground) and forwards_routes(playground)
            for line in url_lines(report, stack, is_playground=bool(playground), is_forwarded=is_forwarded):
                # For service commands, the URLs go to standard error, because scripts read the service's name or ID
                # from standard output.
                print(line, file=sys.stdout if stack else sys.stderr, flush=True)
        return explain_routes(report)

    async def wait_for_services(
        self, cluster: orch.Client, services: Sequence[Service], *, rolling_back: bool = False, scaling: bool = False
    ) -> int:
        """Waits for changed services to converge, showing progress, and returns the command's exit status.

        With ``--detach``, it returns at once. The exit statuses are those of ``orch deploy``.
        """
        if not services:
            return EXIT_OK
        updates = cluster.services.wait(
            *services,
            timeout_s=self.left_s,
            since_unix_ms=self._started_unix_ms,
            rolling_back=rolling_back,
            scaling=scaling,
        )
        names = sorted({service.spec.annotations.name for service in services})
        command = f"orch service ps {' '.join(names)} --no-trunc"
        return await self.wait(cluster, updates, f"the change of {', '.join(names)}", command)

    async def wait(
        self,
        cluster: orch.Client,
        updates: AsyncGenerator[orch.Progress],
        subject: str,
        command: str,
        stack: str = "",
        *,
        advice: str = "",
    ) -> int:
        """Shows progress until an operation such as a drain ends, and returns the command's exit status.

        A failure is explained on standard error, and the exit statuses are those of ``orch deploy``. With ``--detach``,
        it returns at once.

        Args:
            cluster: the client, used to fetch the output of failed tasks.
            updates: the operation's progress reports.
            subject: what is awaited, such as "the drain of node-2".
            command: the command that lists the tasks concerned, which messages suggest.
            stack: the prefix to omit from the names of services.
            advice: what to do after a failure, instead of the default advice.
        """
        if self._arguments.detach:
            return EXIT_OK
        progress = await self.follow(updates, stack)
        if progress is None:
            note(f"\nno longer waiting; {subject} continues: follow it with `{command}`")
            return EXIT_OK
        await print_details(cluster, progress)
        if status := EXIT_STATUS[progress.outcome]:
            what = {
                EXIT_TIMEOUT: f"{subject} has not finished within {self.timeout_s:g} s, and continues",
                EXIT_UNPLACEABLE: f"{subject} has left tasks that cannot be placed",
                EXIT_UNREACHABLE: f"cannot confirm {subject}",
            }.get(status, f"{subject} did not converge")
            if status == EXIT_UNREACHABLE:
                usual_advice = UNREACHABLE_ADVICE
            else:
                usual_advice = f"`orch status` shows what is wrong, and `{command}` every task"
            note(format_error(what, progress.reasons, advice or usual_advice))
        return status


async def print_details(cluster: orch.Client, progress: orch.Progress) -> None:
    """Prints the warnings and the last output of failed tasks, once a wait for convergence has ended.

    The warnings cover crashes, tasks whose exit status is not known yet, and updates that had to stop old tasks first.
    It also names the canaries that await promotion.
    """
    if names := ", ".join(service.name for service in progress.services if service.unfinished):
        warn(f"still running, so the exit status is not known: {names}")
        note(
            "         to wait for a one-shot task, use `deploy.mode: replicated-job`; for a server, add a health check"
        )
    warn(*progress.warnings)
    if progress.outcome is orch.Outcome.CONVERGED:
        warn(*progress.unconfirmed_reasons)
    crashed = [service for service in progress.services if service.crashes and not service.failing_task]
    for service in crashed[:_REPORTED_CRASHES]:
        times = "once:" if service.crashes == 1 else f"{service.crashes} times; the last time,"
        warn(f"{service.name} crashed {times} {service.last_crash}")
        await _print_last_lines(cluster, service.crashed_task, service.name)
    if others := crashed[_REPORTED_CRASHES:]:
        warn(f"these services crashed too: {', '.join(service.name for service in others)}")
    for service in progress.unconverged:
        if service.failing_task:
            await _print_last_lines(cluster, service.failing_task, service.name)
    for name in progress.awaiting_promotion:
        note(f"The canary of {name} awaits promotion. Watch it with `orch service ps {name}`;\n{next_steps(name)}.")


async def _print_last_lines(cluster: orch.Client, task_id: str, name: str) -> None:
    try:
        async with asyncio.timeout(_LOG_TIMEOUT_S):
            lines = [line async for line in cluster.tasks.logs(task_id, tail=_LOG_LINES) if line.stream != "orch"]
    except (orch.OrchError, TimeoutError) as error:
        note(f"(the output of {name} cannot be shown: {str(error) or 'its node does not respond'})")
        return
    if lines:
        note(f"last output of {name}:")
        for line in lines[-_LOG_LINES:]:
            note("    " + line.line.decode("utf-8", "replace").rstrip("\n"))


async def _wait_and_probe(
    cluster: orch.Client, where: Any, timeout_s: float, show: Callable[[orch.RouteReport, float], None]
) -> orch.RouteReport:
    """Waits for the routes of the services that `where` selects, and meanwhile warns of blocked traffic.

    A closed port 80 must be named early, because it keeps a certificate from ever arriving. However, a node can only
    probe that port once its proxy runs, so the probe comes after a first pause, and is repeated until the wait ends.
    """
    warnings = BlockedTrafficWarnings(cluster, **where)
    waiting = asyncio.create_task(cluster.routes.wait(timeout_s=timeout_s, on_progress=show, **where))
    try:
        pause_s = _FIRST_PROBE_PAUSE_S
        while True:
            finished, _ = await asyncio.wait([waiting], timeout=pause_s)
            await warnings.check()
            if finished:
                return waiting.result()
            pause_s *= 2
    finally:
        waiting.cancel()
