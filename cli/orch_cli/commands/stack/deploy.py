"""``orch deploy`` and ``orch plan``."""

from __future__ import annotations

import argparse
import asyncio
import getpass
import json
import os
import sys
import time
from typing import TYPE_CHECKING, Final

from orch import Images, Registries
from orch_cli.commands.stack.files import add_file_options, read_files
from orch_cli.connection import calling, connection_of, control
from orch_cli.deploy.convergence import ServiceConvergence
from orch_cli.deploy.plan import format_plan
from orch_cli.deploy.progress import make_progress
from orch_cli.deploy.pruning import wait_for_removal, wait_removed
from orch_cli.deploy.wait import WaitResult, wait_converged
from orch_cli.deploy.watch import stack_filter
from orch_cli.errors import (
    EXIT_OK,
    EXIT_PLAN_ERROR,
    EXIT_ROLLED_BACK,
    EXIT_TIMEOUT,
    EXIT_UNPLACEABLE,
    CliError,
    UsageError,
    format_error,
)
from orch_cli.handler import CommandHandler
from orch_cli.output.builds import StackBuildDisplay
from orch_cli.output.listing import table_lines
from orch_cli.output.objects import to_json
from orch_cli.output.publishing import publishing_lines
from orch_cli.output.units import format_elapsed
from orch_compose.loader import LoadedStack, load_stack
from orch_compose.stack_name import NameSource
from orch_compose.syntax.report import ComposeError
from orch_model.limits import stack_size_problems
from orch_model.services.modes import JOB_MODES
from orch_proto import defaults
from orch_proto.control_pb2 import (
    CHANGE_KIND_CREATE,
    CHANGE_KIND_NONE,
    CHANGE_KIND_REMOVE,
    CHANGE_KIND_REPLACE,
    CHANGE_KIND_UPDATE,
    ApplyStackRequest,
    ApplyStackResponse,
    LogsRequest,
    ObjectChange,
)
from orch_proto.node_pb2 import LogsOptions
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.errors import InvalidArgument, OrchError, OutcomeUnknown, Unavailable
from orch_support.units import parse_duration_ms

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

SOURCE_BYTES: Final = 256 * 1024  # larger stack files are not stored in the history
APPLY_TIMEOUT_S: Final = 30.0  # includes the time that the manager needs to resolve images
LOG_LINES: Final = 10


def _add_shared_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that determine what is deployed. Both deploy and plan accept them."""
    add_file_options(parser)
    parser.add_argument(
        "--monitor",
        default=os.environ.get("ORCH_MONITOR", ""),
        metavar="DURATION",
        help="how long new tasks must stay up, for services that do not set update_config.monitor; "
        f"default $ORCH_MONITOR or {defaults.UPDATE_MONITOR_MS // 1000}s",
    )
    parser.add_argument(
        "--with-registry-auth", action="store_true", help="send the local docker login credentials to the nodes"
    )
    parser.add_argument(
        "--resolve-image", choices=("always", "changed", "never"), default="always", help="when to resolve image tags"
    )


def _configure_deploy(parser: argparse.ArgumentParser) -> None:
    _add_shared_options(parser)
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the services to converge")
    parser.add_argument(
        "--timeout",
        default="",
        metavar="DURATION",
        help=f"how long to wait (default: {defaults.DEPLOY_TIMEOUT_MS // 60_000}m)",
    )
    parser.add_argument(
        "--prune", action="store_true", help="remove services, networks, secrets and configs that are not in the file"
    )
    parser.add_argument("--build", action="store_true", help="build images even if they already exist")
    parser.add_argument(
        "--progress", choices=("auto", "tty", "plain", "json", "quiet"), default="auto", help="progress style"
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="same as --progress quiet")


def _configure_plan(parser: argparse.ArgumentParser) -> None:
    _add_shared_options(parser)
    parser.add_argument("--prune", action="store_true", help="as if deployed with --prune")
    parser.add_argument("--build", action="store_true", help="as if deployed with --build")
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format")


async def _load(arguments: argparse.Namespace) -> LoadedStack:
    files, options = read_files(arguments)
    stack = load_stack(files, options)
    for warning in stack.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if arguments.monitor:
        _set_default_monitor(stack, arguments.monitor)
    if arguments.with_registry_auth:
        stack.spec.secrets.extend(await Registries.credentials_for(stack.spec))
    return stack


def _set_default_monitor(stack: LoadedStack, duration: str) -> None:

    try:
        period_ms = parse_duration_ms(duration)
    except ValueError as error:
        what = f"invalid monitor period {duration!r}"
        raise UsageError(what, str(error), "set --monitor or ORCH_MONITOR to a duration such as 2s") from error
    for service in stack.spec.services:
        if service.mode.WhichOneof("mode") in JOB_MODES:
            continue
        for config in (service.update, service.rollback):
            if not config.HasField("monitor_ms"):
                config.monitor_ms = period_ms


def parse_timeout_s(text: str) -> float:
    """Parses ``--timeout`` into seconds. An empty string gives the default.

    Raises:
        UsageError: the value is not a valid duration.
    """
    if not text:
        return defaults.DEPLOY_TIMEOUT_MS / 1000
    try:
        return parse_duration_ms(text) / 1000
    except ValueError as error:
        raise UsageError(f"invalid --timeout {text!r}", str(error), "use --timeout 2m") from error


# ---- deploy ------------------------------------------------------------------------------------------


async def run_deploy(arguments: argparse.Namespace) -> int:
    """Loads the stack file, builds its images, applies the stack and waits for it to converge."""
    started = time.monotonic()
    timeout_s = parse_timeout_s(arguments.timeout)
    stack = await _load(arguments)

    async with control(arguments.host) as stub:
        if stack.name_source is not NameSource.COMMAND_LINE and not arguments.quiet:
            print(f"Deploying stack {stack.spec.name} (from {stack.name_source})", flush=True)
        if stack.builds:
            show = None if arguments.quiet else StackBuildDisplay().show
            await Images(connection_of(stub)).build_and_deliver(stack.builds, always=arguments.build, on_progress=show)
        request = _request(stack, arguments)
        await wait_for_removal(stub, stack.spec, started + timeout_s)
        response = await _apply(stub, request, started + timeout_s)
        _print_changes(stack.spec.name, response)
        if arguments.detach:
            return EXIT_OK
        return await _wait(stub, stack, response, arguments, timeout_s=timeout_s, started=started)


def _request(stack: LoadedStack, arguments: argparse.Namespace) -> ApplyStackRequest:

    # The manager checks this too, but a much larger request would not reach it.
    for problem in stack_size_problems(stack.spec):
        raise InvalidArgument(f"cannot deploy stack {stack.spec.name}", problem, "fix the stack file and try again")
    source = stack.source if len(stack.source.encode()) <= SOURCE_BYTES else "# too large to be kept"
    return ApplyStackRequest(
        spec=stack.spec,
        source=source,
        author=_author(),
        prune=arguments.prune,
        resolve_image=arguments.resolve_image,
        request_id=os.urandom(16).hex(),
    )


def _author() -> str:
    """Returns the name of the deploying user, or of the user who ran sudo."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):  # a user ID without a name
        return str(os.getuid())


async def _apply(stub: ControlAsyncStub, request: ApplyStackRequest, deadline: float) -> ApplyStackResponse:
    """Applies the stack, retrying if no manager is available or the response was lost.

    Retrying is safe: applying is idempotent, and the request ID keeps a job from running twice.
    """
    pause_s = 0.05
    reported = False
    give_up = min(deadline, time.monotonic() + APPLY_TIMEOUT_S)
    while True:
        try:
            with calling(f"deploy the stack {request.spec.name}"):
                return await stub.ApplyStack(request, timeout=APPLY_TIMEOUT_S, wait_for_ready=False)
        except (OutcomeUnknown, Unavailable) as error:
            if time.monotonic() + pause_s >= give_up:
                raise
            if not reported:
                reported = True
                print(f"orch: {error.what}: {error.why}; retrying", file=sys.stderr)
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, 1.0)


def _print_changes(name: str, response: ApplyStackResponse) -> None:

    for warning in response.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    words = {
        CHANGE_KIND_CREATE: "Creating",
        CHANGE_KIND_UPDATE: "Updating",
        CHANGE_KIND_REPLACE: "Updating",
        CHANGE_KIND_REMOVE: "Removing",
    }
    changed = False
    for change in sorted(response.changes, key=_order):
        if change.change in words:
            changed = True
            note = " (replacing its tasks)" if change.change == CHANGE_KIND_REPLACE else ""
            if any(field.path == "update" for field in change.fields):
                note = " (resuming its paused update)"
            print(f"{words[change.change]} {_kind(change)} {change.name}{note}")
    if not changed:
        print(f"Nothing to change in stack {name}")
    sys.stdout.flush()


def _order(change: ObjectChange) -> tuple[int, str]:
    """Returns a sort key for the order in which Docker prints changes: networks, secrets, configs, services."""
    order = ("stack", "network", "volume", "secret", "config", "service")
    kind = _kind(change)
    return order.index(kind) if kind in order else len(order), change.name


def _kind(change: ObjectChange) -> str:

    return ObjectKind.Name(change.kind).removeprefix("OBJECT_KIND_").lower()


async def _wait(
    stub: ControlAsyncStub,
    stack: LoadedStack,
    response: ApplyStackResponse,
    arguments: argparse.Namespace,
    *,
    timeout_s: float,
    started: float,
) -> int:

    name = stack.spec.name
    names = frozenset(service.annotations.name for service in stack.spec.services)
    progress = make_progress("quiet" if arguments.quiet else arguments.progress, name, sys.stderr)
    outcome = await wait_converged(
        stub,
        name,
        [stack_filter(response.stack_id, name)],
        names=names,
        progress=progress,
        timeout_s=timeout_s,
        started=started,
    )
    if outcome.detached:
        print(f"\nno longer waiting; the deploy continues: follow it with `orch stack ps {name}`", file=sys.stderr)
        return EXIT_OK
    if not arguments.quiet:
        _print_summary(outcome, name)
    if outcome.warning:
        print(outcome.warning, file=sys.stderr)
    if outcome.status != EXIT_OK:
        await _explain(stub, outcome, name, timeout_s)
    elif arguments.prune:
        deadline = min(started + timeout_s, time.monotonic() + defaults.DEPLOY_PRUNE_WAIT_MS / 1000)
        if left := await wait_removed(stub, response.changes, deadline):
            print(f"warning: still in use, and will be removed later: {', '.join(left)}", file=sys.stderr)
    return outcome.status


def _print_summary(outcome: WaitResult, stack: str) -> None:

    rows = [
        [
            service.name.removeprefix(f"{stack}_"),
            str(service.desired),
            str(service.running),
            str(service.restarts),
            service.state,
        ]
        for service in outcome.services
    ]
    print("\n".join(table_lines(["SERVICE", "DESIRED", "RUNNING", "RESTARTS", "STATE"], rows)))
    for service in outcome.services:
        for line in publishing_lines(service.name.removeprefix(f"{stack}_"), service.endpoint):
            print(line)
    done = "converged" if outcome.status == EXIT_OK else "not converged"
    print(f"Stack {stack} {done} after {format_elapsed(outcome.elapsed_s)}")
    sys.stdout.flush()


async def _explain(stub: ControlAsyncStub, outcome: WaitResult, stack: str, timeout_s: float) -> None:
    """Prints why a deploy failed, with the last output of the failing tasks."""
    failing = [service for service in outcome.services if service.verdict is not ServiceConvergence.CONVERGED]
    for service in failing[:10]:
        if service.failing_task:
            await print_last_lines(stub, service.failing_task, service.name)
    reasons = "; ".join(f"{service.name}: {service.reason or service.verdict.value}" for service in failing[:10])
    what = f"the stack {stack} has not converged"
    advice = f"`orch stack ps {stack} --no-trunc` shows every task"
    if outcome.status == EXIT_TIMEOUT:
        what += f" within {timeout_s:g} s"
        advice = f"the deploy continues; {advice}"
    elif outcome.status == EXIT_ROLLED_BACK:
        what = f"the update of the stack {stack} did not succeed"
        advice += "; correct the file and deploy again"
    elif outcome.status == EXIT_UNPLACEABLE:
        what = f"the stack {stack} cannot be placed"
        advice = "free or add capacity (`orch node ls`), or change the file; pending tasks start as soon as they fit"
    print(format_error(what, reasons, advice), file=sys.stderr)


async def print_last_lines(stub: ControlAsyncStub, task_id: str, name: str) -> None:
    """Prints the last output of a failed task."""
    request = LogsRequest(targets=[task_id], options=LogsOptions(tail_lines=LOG_LINES, stdout=True, stderr=True))
    lines: list[str] = []
    try:
        with calling(f"read the output of {name}"):
            async for response in stub.Logs(request, timeout=5):
                lines.extend(
                    line.line.decode("utf-8", "replace").rstrip("\n")
                    for line in response.lines
                    if line.stream != "orch"
                )
    except OrchError as error:
        print(f"(the output of {name} cannot be shown: {error})", file=sys.stderr)
        return
    if lines:
        print(f"last output of {name}:", file=sys.stderr)
        for line in lines[-LOG_LINES:]:
            print(f"    {line}", file=sys.stderr)


# ---- plan --------------------------------------------------------------------------------------------


async def _plan_request(stub: ControlAsyncStub, stack: LoadedStack, arguments: argparse.Namespace) -> ApplyStackRequest:
    request = _request(stack, arguments)
    if stack.builds:
        builds = await Images(connection_of(stub)).needed_builds(stack.builds, always=arguments.build)
        request.images_to_build.extend(build.image for build in builds)
    return request


async def run_plan(arguments: argparse.Namespace) -> int:
    """Shows what a deploy would change. The exit status is 0 for no changes, 1 for changes and 255 for an error."""
    try:
        stack = await _load(arguments)
        async with control(arguments.host) as stub:
            try:
                request = await _plan_request(stub, stack, arguments)
                with calling(f"plan the stack {stack.spec.name}"):
                    response = await stub.PlanStack(request, timeout=APPLY_TIMEOUT_S)
            except OrchError as error:
                raise CliError(error.what, error.why, error.advice, status=EXIT_PLAN_ERROR) from error
    except ComposeError as error:
        for problem in error.problems:
            print(problem, file=sys.stderr)
        raise CliError(
            "the stack file has problems", "see above", "fix the file and try again", status=EXIT_PLAN_ERROR
        ) from error
    except (CliError, OrchError) as error:
        raise CliError(error.what, error.why, error.advice, status=EXIT_PLAN_ERROR) from error
    for warning in response.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if arguments.format == "json":
        print(json.dumps(to_json(response), indent=4, ensure_ascii=False))
    else:
        print("\n".join(format_plan(stack.spec.name, response)))

    return 1 if any(change.change != CHANGE_KIND_NONE for change in response.changes) else EXIT_OK


DEPLOY: Final = CommandHandler(_configure_deploy, run_deploy)
PLAN: Final = CommandHandler(_configure_plan, run_plan)
