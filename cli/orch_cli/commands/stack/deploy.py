"""``orch deploy``, ``orch stack rollback`` and ``orch plan``: applies or previews a stack's release."""

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import orch
from orch_cli.commands.stack.releases import release_number
from orch_cli.connection import connect
from orch_cli.errors import (
    EXIT_ERROR,
    EXIT_OK,
    EXIT_PLAN_ERROR,
    EXIT_ROLLED_BACK,
    format_error,
    note,
    warn,
)
from orch_cli.handler import CommandHandler
from orch_cli.options.stack_files import add_file_options, load_files
from orch_cli.options.values import set_default_monitor
from orch_cli.output.builds import StackBuildDisplay
from orch_cli.output.convergence import STYLES
from orch_cli.output.listing import table_lines
from orch_cli.output.network_problems import BlockedTrafficWarnings
from orch_cli.output.objects import add_json_option, print_json
from orch_cli.output.plan import change_lines, compose_difference_lines, format_plan, grant_lines
from orch_cli.output.publishing import address_note, publishing_lines
from orch_cli.output.releases import mixed_stack_lines, rollback_advice
from orch_cli.output.units import format_elapsed, format_size
from orch_cli.output.waiting import EXIT_STATUS, UNREACHABLE_ADVICE, Waiter, add_wait_options, print_details
from orch_proto import defaults
from orch_proto.control_pb2 import CHANGE_KIND_CREATE, CHANGE_KIND_NONE, Grant
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE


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
        "-V", "--renew-anon-volumes", action="store_true", help="restart services with new, empty anonymous volumes"
    )
    parser.add_argument(
        "--resolve-image",
        choices=("always", "changed", "never"),
        default="always",
        help="when to resolve tags to digests: always (default), only if the image's name has changed, or never",
    )
    parser.add_argument(
        "--build",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="build the images first (the default), or use those that the nodes or a registry have",
    )


def add_apply_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of every command that creates a release, which `grant_question` and `wait_for_release` read."""
    add_wait_options(parser)
    parser.add_argument("--progress", choices=STYLES, default="auto", help="how to show progress (default: auto)")
    parser.add_argument(
        "--grant", action="store_true", help="grant the root-equivalent privileges that the stack needs, without asking"
    )
    text = "answer yes to every question; this includes --grant"
    parser.add_argument("-y", "--yes", action="store_true", help=text)


def _configure_deploy(parser: argparse.ArgumentParser) -> None:
    _add_shared_options(parser)
    parser.add_argument(
        "--prune", action="store_true", help="remove services, networks, secrets and configs that are not in the file"
    )
    parser.add_argument("--atomic", action="store_true", help="roll the whole stack back if it fails or times out")
    parser.add_argument("--force", action="store_true", help="stop a running migration instead of waiting for it")
    add_apply_options(parser)


def _configure_rollback(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    add_rollback_options(parser)


def add_rollback_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of a stack rollback, such as ``--to``, which `run_rollback` reads."""
    parser.add_argument(
        "--to",
        type=release_number,
        default=0,
        metavar="RELEASE",
        help="number of the release to restore (default: the last successful release)",
    )
    parser.add_argument(
        "--keep-secrets",
        action="store_true",
        help="keep the current values of the secrets instead of restoring the earlier ones",
    )
    parser.add_argument("--run-jobs", action="store_true", help="run the restored jobs and one-shot tasks again")
    parser.add_argument(
        "-f", "--force", action="store_true", help="also restore an unsuccessful release, and stop a running migration"
    )
    add_apply_options(parser)


def _configure_plan(parser: argparse.ArgumentParser) -> None:
    _add_shared_options(parser)
    parser.add_argument("--prune", action="store_true", help="also show what `orch deploy --prune` would remove")
    # Accepted as for a deploy, but ignored, because a plan never prompts.
    parser.add_argument("-y", "--yes", "--grant", action="store_true", help=argparse.SUPPRESS)
    add_json_option(parser)


async def _load(cluster: orch.Client, arguments: argparse.Namespace) -> orch.LoadedStack:
    stack = await load_files(arguments, cluster)
    warn(*stack.warnings)
    set_default_monitor(stack.spec.services, arguments.monitor)
    return stack


def _options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns the keyword arguments that the client's `stacks.deploy` and `stacks.plan` both take."""
    return {
        "prune": arguments.prune,
        "build": arguments.build,
        "resolve_image": arguments.resolve_image,
        "registry_auth": arguments.with_registry_auth,
        "renew_anon_volumes": arguments.renew_anon_volumes,
    }


# ---- deploy ------------------------------------------------------------------------------------------


async def run_deploy(arguments: argparse.Namespace) -> int:
    """Loads the stack file, builds its images, applies the stack and waits for it to converge."""
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        stack = await _load(cluster, arguments)
        name = stack.spec.name
        if stack.name_source is not orch.NameSource.COMMAND_LINE and not arguments.quiet:
            print(f"Deploying stack {name} (from {stack.name_source})", flush=True)
        is_brief = arguments.progress != "plain" and not sys.stderr.isatty()
        on_build = None if arguments.quiet else StackBuildDisplay(is_brief=is_brief).show
        deployment = await cluster.stacks.deploy(
            stack,
            timeout_s=waiter.left_s,
            on_build=on_build,
            confirm=grant_question(name, waiter, arguments),
            confirm_uploads=partial(_confirm_uploads, name, waiter, is_agreed=arguments.yes),
            atomic_timeout_s=waiter.timeout_s if arguments.atomic else None,
            force=arguments.force,
            **_options(arguments),
        )
        if stack.builds or stack.relative_mounts or deployment.is_atomic:
            waiter.restart_timeout()
        _print_changes(deployment)
        status = await wait_for_release(cluster, deployment, waiter, arguments, prune=arguments.prune)
        # --atomic does not cover the wait for routes, because a rollback would not bring a missing certificate.
        if status == EXIT_OK:
            return await waiter.wait_for_routes(cluster, name)
        await BlockedTrafficWarnings(cluster, stack=name).check()  # blocked traffic may be why the deploy has failed
        return await after_failure(cluster, deployment, arguments, status)


async def after_failure(
    cluster: orch.Client, deployment: orch.Deployment, arguments: argparse.Namespace, status: int
) -> int:
    """Handles a deploy that has failed, and returns the command's exit status.

    For an ``--atomic`` deploy, it waits for the automatic rollback. Otherwise, it prints which revisions run now and
    how to roll back.
    """
    if not deployment.last_successful_release:
        if arguments.atomic:
            note(f"Stack {deployment.name} is not rolled back: it has no earlier successful release")
        return status
    rollback = await cluster.stacks.atomic_rollback(deployment) if deployment.is_atomic else None
    if rollback:
        result = f"failed to deploy, and is back at release {rollback.restored_release}"
        failed = await _roll_back(cluster, rollback, Waiter(arguments), arguments, result)
        # If the rollback also fails, the stack is left broken, so scripts get a different exit status.
        return EXIT_ERROR if failed else EXIT_ROLLED_BACK
    for line in mixed_stack_lines(deployment, await cluster.stacks.service_revisions(deployment)):
        note(line)
    difference = await cluster.stacks.diff(deployment.name, deployment.last_successful_release)
    if difference.changes:
        note(rollback_advice(deployment))
    return EXIT_ERROR if deployment.is_atomic else status


async def run_rollback(arguments: argparse.Namespace) -> int:
    """Rolls a stack back to an earlier release, waits for it to converge, and returns the exit status."""
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        deployment = await cluster.stacks.rollback(
            arguments.stack,
            to=arguments.to,
            force=arguments.force,
            keep_secrets=arguments.keep_secrets,
            run_jobs=arguments.run_jobs,
            confirm=grant_question(arguments.stack, waiter, arguments),
        )
        status = await _roll_back(cluster, deployment, waiter, arguments, "converged")
        if status != EXIT_OK:
            return status
        return await waiter.wait_for_routes(cluster, deployment.name)


async def _roll_back(
    cluster: orch.Client, deployment: orch.Deployment, waiter: Waiter, arguments: argparse.Namespace, result: str
) -> int:
    print(f"Rolling stack {deployment.name} back to release {deployment.restored_release}", flush=True)
    _print_changes(deployment)
    return await wait_for_release(cluster, deployment, waiter, arguments, prune=True, result=result)


def _print_changes(deployment: orch.Deployment) -> None:
    warn(*deployment.warnings)
    print("\n".join(change_lines(deployment.changes)) or f"Nothing to change in stack {deployment.name}", flush=True)
    for line in compose_difference_lines(each for each in deployment.changes if each.change != CHANGE_KIND_NONE):
        print(line, flush=True)
    if granted := grant_lines(grant for grant in deployment.grants if grant.is_new):
        print("Granted:", *granted, sep="\n", flush=True)


async def wait_for_release(
    cluster: orch.Client,
    deployment: orch.Deployment,
    waiter: Waiter,
    arguments: argparse.Namespace,
    *,
    prune: bool = False,
    result: str = "converged",
    retry: str = "correct the file and deploy again",
) -> int:
    """Waits for a stack to converge, prints the result, and returns the exit status.

    With ``--detach``, it does not wait. `result` is what the last line says about the stack if it converges, and
    `retry` is the advice if it is rolled back.
    """
    name = deployment.name
    if arguments.detach:
        return EXIT_OK
    progress = await waiter.follow(cluster.stacks.wait(deployment, timeout_s=waiter.left_s), name, arguments.progress)
    if progress is None:
        note(f"\nno longer waiting; the deploy continues: follow it with `orch stack ps {name}`")
        return EXIT_OK
    if not arguments.quiet:
        _print_summary(progress, deployment, waiter.elapsed_s, result)
    await print_details(cluster, progress)
    if progress.outcome is not orch.Outcome.CONVERGED:
        _explain(progress, deployment, waiter.timeout_s, retry)
    elif any(service.is_stopped for service in progress.services):
        note(f"Stopped services stay stopped. `orch stack start {name}` runs them with this release.")
    elif prune and not progress.awaiting_promotion:  # Pruned services are only removed once the release has succeeded.
        left = await cluster.stacks.wait_pruned(deployment, timeout_s=waiter.left_s)
        if left:
            warn(f"still in use, and will be removed later: {', '.join(left)}")
    return EXIT_STATUS[progress.outcome]


def grant_question(
    stack: str, waiter: Waiter, arguments: argparse.Namespace
) -> Callable[[Sequence[Grant]], bool] | None:
    """Returns the ``confirm`` callback of a deploy or rollback, or None if the options grant privileges in advance."""
    return None if arguments.grant or arguments.yes else partial(_confirm, stack, waiter)


def _confirm(stack: str, waiter: Waiter, grants: Sequence[Grant]) -> bool:
    """Asks the user whether to grant a stack's root-equivalent privileges, and returns the answer."""
    listed = ", ".join(f"{grant.privilege} for {grant.service}" for grant in grants)
    lines = [f"Stack {stack} asks for privileges with which it can take over a node:", *grant_lines(grants)]
    why = f"it asks for root-equivalent privileges: {listed}"
    return waiter.ask("\n".join([*lines, "Grant them?"]), f"cannot deploy stack {stack}", why, "--grant or --yes")


def _confirm_uploads(stack: str, waiter: Waiter, uploads: Sequence[orch.DirectoryUpload], *, is_agreed: bool) -> bool:
    """Shows the directories that are about to fill new volumes, and asks whether to copy them unless `is_agreed`."""
    note("These directories are copied into new volumes, once. Later changes to them are not shipped:")
    for each in uploads:
        note(f"  {each.path} ({format_size(each.size_bytes or 0)}) to volume {each.volume} on {each.node}")
    note("Nothing may write to them meanwhile, so stop their writers first, for example with `docker compose stop`.")
    return is_agreed or waiter.ask("Copy them?", f"cannot deploy stack {stack}", "it copies directories into volumes")


def _summarised(
    progress: orch.Progress, deployment: orch.Deployment
) -> tuple[Sequence[orch.ServiceProgress], Sequence[orch.ServiceProgress]]:
    """Selects the services for a deploy's summary: (those in the table, those whose ports are printed).

    A terminal shows all services. Other output, such as a CI log, shows only the services that changed or did not
    converge, and its table also omits those that converged without restarts or were not run again.
    """
    if sys.stdout.isatty():
        return progress.services, progress.services
    changes = (change for change in deployment.changes if change.kind == OBJECT_KIND_SERVICE)
    changed = {change.name for change in changes if change.change != CHANGE_KIND_NONE}
    converged = orch.ServiceConvergence.CONVERGED
    news = [each for each in progress.services if each.name in changed or each.status is not converged]
    unusual = (each for each in news if each.restarts or each.state != converged.value)
    return [each for each in unusual if not each.is_skipped], news


def _print_summary(progress: orch.Progress, deployment: orch.Deployment, elapsed_s: float, result: str) -> None:
    stack = deployment.name
    in_table, with_ports = _summarised(progress, deployment)
    rows = [
        [
            service.name.removeprefix(f"{stack}_"),
            str(service.desired),
            str(service.running),
            str(service.achieved),
            str(service.restarts),
            service.state,
        ]
        for service in in_table
    ]
    # After a failure, the error describes each service that has not converged.
    if rows and progress.outcome is orch.Outcome.CONVERGED:
        print("\n".join(table_lines(["SERVICE", "DESIRED", "RUNNING", "UP-TO-DATE", "RESTARTS", "STATE"], rows)))
    for service in with_ports:
        for line in publishing_lines(service.name.removeprefix(f"{stack}_"), service.endpoint):
            print(line)
    created = {change.name for change in deployment.changes if change.change == CHANGE_KIND_CREATE}
    if text := address_note(service.endpoint for service in progress.services if service.name in created):
        print(text)
    if progress.services and all(service.is_stopped for service in progress.services):
        done = "stored"
    elif progress.outcome is orch.Outcome.CONVERGED:
        done = "reached its canary" if progress.awaiting_promotion else result
    else:
        done = "not converged"
    print(f"Stack {stack} {done} after {format_elapsed(elapsed_s)}")
    sys.stdout.flush()


def _explain(progress: orch.Progress, deployment: orch.Deployment, timeout_s: float, retry: str) -> None:
    """Prints to standard error why a deploy did not converge, and what the user can do next."""
    stack = deployment.name
    what = f"the stack {stack} has not converged"
    advice = f"`orch status {stack}` shows what is wrong, and `orch stack ps {stack} --no-trunc` every task"
    is_only_blocked = {service.status for service in progress.unconverged} == {orch.ServiceConvergence.BLOCKED}
    if is_only_blocked and any(service.is_stopped for service in progress.services):
        advice = f"the deploy continues after `orch stack start {stack}`"
    elif progress.outcome is orch.Outcome.TIMED_OUT:
        what += f" within {timeout_s:g} s"
        advice = f"the deploy continues; {advice}"
    elif progress.outcome is orch.Outcome.ROLLED_BACK:
        what = f"the update of the stack {stack} did not succeed"
        if deployment.is_atomic:  # After the rollback, `orch status` would find nothing wrong.
            advice = f"`orch stack history {stack}` records the failure"
        advice += f"; {retry}"
    elif progress.outcome is orch.Outcome.UNPLACEABLE:
        what = f"the stack {stack} cannot be placed"
        advice = "free or add capacity, or change the file; pending tasks start as soon as they fit"
        advice += f"; `orch status {stack}` names the nodes"
    elif progress.outcome is orch.Outcome.UNREACHABLE:
        advice = UNREACHABLE_ADVICE
    note(format_error(what, progress.reasons, advice))


# ---- plan --------------------------------------------------------------------------------------------


async def run_plan(arguments: argparse.Namespace) -> int:
    """Runs ``orch plan``, which prints what a deploy would change without applying it.

    The exit status is 0 for no changes, 1 for changes or for builds that may cause some, and 255 for an error.
    """
    async with connect(arguments) as cluster:
        stack = await _load(cluster, arguments)
        response = await cluster.stacks.plan(stack, **_options(arguments))
    warn(*response.warnings)
    if arguments.format == "json":
        print_json(response)
    else:
        print("\n".join(format_plan(stack.spec.name, response)))
    has_changes = any(change.change != CHANGE_KIND_NONE for change in response.changes)
    return 1 if has_changes or response.built_services else EXIT_OK


DEPLOY: Final = CommandHandler(_configure_deploy, run_deploy)
ROLLBACK: Final = CommandHandler(_configure_rollback, run_rollback)
PLAN: Final = CommandHandler(_configure_plan, run_plan, error_status=EXIT_PLAN_ERROR)
