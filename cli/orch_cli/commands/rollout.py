"""``orch rollout`` and ``orch rollback``: follow and control the rollout of a stack or a service."""

import argparse
from collections.abc import Awaitable, Callable
from typing import Final

import orch
from orch_cli.commands.service import change_services
from orch_cli.commands.stack.deploy import add_rollback_options, run_rollback
from orch_cli.commands.stack.releases import add_history_options, run_history
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.options.stack_files import add_lookup_options, stack_names
from orch_cli.output.waiting import Waiter, add_timeout_options, add_wait_options
from orch_cli.workloads import find_workload, name_of
from orch_model.services.canary import awaits_promotion, promotion_refusal
from orch_model.services.modes import is_job, is_stopped
from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import has_paused_update, has_unfinished_update, update_state, was_rolled_back
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.types_pb2 import UPDATE_STATE_ROLLBACK_STARTED


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="STACK|SERVICE", nargs="+", help="name, ID or ID prefix")


def _configure_change(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_wait_options(parser)


def _add_reference(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="STACK|SERVICE", help="name, ID or ID prefix")


# ---- status ------------------------------------------------------------------------------------------


def _configure_status(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "The exit statuses are those of orch deploy."
    _add_reference(parser)
    add_timeout_options(parser)


def _has_requested_rollback(service: Service, since_unix_ms: int = 0) -> bool:
    """Returns whether a user has rolled a service back, and that rollback was not over before `since_unix_ms`.

    Such a rollback is the rollout to wait for, whereas an automatic rollback means that the rollout has failed.
    """
    status = service.rollout.update
    is_earlier = 0 < status.completed_at_unix_ms < since_unix_ms
    return was_rolled_back(service) and not status.is_automatic_rollback and not is_earlier


async def _run_status(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        found = await find_workload(cluster, arguments.reference)
        name = name_of(found)
        if isinstance(found, Stack):
            stack, command = name, f"orch stack ps {name} --no-trunc"
            services = await cluster.services.list(stack=name)
            if any(_has_requested_rollback(each, found.current.deployed_at_unix_ms) for each in services):
                remaining = [each for each in services if not each.pending_delete]
                updates = cluster.services.wait(*remaining, timeout_s=waiter.left_s, rolling_back=True)
            else:
                updates = cluster.stacks.wait(name, timeout_s=waiter.left_s)
        else:
            stack, command = "", f"orch service ps {name} --no-trunc"
            services = [found]
            # An automatic rollback is a failure even if it was over before this command started.
            since_unix_ms = found.rollout.update.started_at_unix_ms if found.rollout.update.is_automatic_rollback else 0
            rolling_back = _has_requested_rollback(found)
            updates = cluster.services.wait(
                found, timeout_s=waiter.left_s, since_unix_ms=since_unix_ms, rolling_back=rolling_back
            )
        status = await waiter.wait(cluster, updates, f"the rollout of {name}", command, stack)
        if status != EXIT_OK or waiter.is_interrupted:
            return status
        services = await cluster.services.list(stack=stack) if stack else [await cluster.services.get(found.id)]
        if not arguments.quiet:
            result = "has reached its canary" if any(map(awaits_promotion, services)) else "has finished"
            print(f"The rollout of {name} {result}", flush=True)
        return await waiter.wait_for_routes(cluster, stack or services)


# ---- history -----------------------------------------------------------------------------------------


def _configure_history(parser: argparse.ArgumentParser) -> None:
    _add_reference(parser)
    add_history_options(parser)


async def _run_history(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        found = await find_workload(cluster, arguments.reference)
        name = name_of(found)
        if isinstance(found, Service):
            if not found.stack_id:
                advice = f"`orch explain {name}` lists its updates and rollbacks"
                raise orch.FailedPrecondition(f"service {name} has no releases", "it is not part of a stack", advice)
            found = await cluster.stacks.get(found.stack_id)
            note(f"Showing the releases of stack {name_of(found)}, to which {name} belongs")
    arguments.stack = name_of(found)
    return await run_history(arguments)


# ---- restart -----------------------------------------------------------------------------------------


def _restarts_with_stack(service: Service) -> bool:
    """Returns whether a restart of a stack includes a service.

    Jobs and one-shot tasks, such as migrations, must not run again. A sidecar restarts with its main service.
    """
    runs_once = is_job(service) or service.has_completed
    return not (runs_once or is_stopped(service) or service.rollout.rolls_with_pod or service.pending_delete)


async def _run_restart(arguments: argparse.Namespace) -> int:
    services: list[Service] = []
    async with connect(arguments) as cluster:
        for reference in arguments.references:
            found = await find_workload(cluster, reference)
            if isinstance(found, Service):
                services.append(found)
                continue
            name = name_of(found)
            running = list(filter(_restarts_with_stack, await cluster.services.list(stack=name)))
            if not running:
                why = "it has only jobs, one-shot tasks and stopped services"
                advice = f"`orch stack services {name}` shows their state"
                raise orch.FailedPrecondition(f"cannot restart stack {name}", why, advice)
            services += running
    arguments.references = list(dict.fromkeys(map(name_of, services)))
    return await change_services(arguments, rollback=False)


# ---- pause, resume -----------------------------------------------------------------------------------


async def _for_each_service(
    cluster: orch.Client, references: list[str], verb: str, work: Callable[[Service], Awaitable[None]]
) -> int:
    """Calls `work` for each service whose rollout is to be paused or resumed, and returns the exit status.

    A reference names a service or a stack. For a stack, `verb` selects the services: those with a paused rollout for
    ``resume``, and those with an unfinished rollout for ``pause``. An error is printed, and the remaining references
    are still handled.
    """
    is_selected, condition = (
        (has_paused_update, "paused") if verb == "resume" else (has_unfinished_update, "in progress")
    )

    async def handle(reference: str) -> None:
        found = await find_workload(cluster, reference)
        if isinstance(found, Service):
            await work(found)
            return
        name = name_of(found)
        services = await cluster.services.list(stack=name)
        rolling = [each for each in services if is_selected(each) and not each.rollout.rolls_with_pod]
        if not rolling:
            why = f"none of its services has a rollout that is {condition}"
            advice = f"`orch stack services {name}` shows their state"
            raise orch.FailedPrecondition(f"cannot {verb} stack {name}", why, advice)
        for service in rolling:
            await work(service)

    return await for_each(references, handle)


async def _run_pause(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def pause(service: Service) -> None:
            paused = (await cluster.services.pause(service.id)).value
            name = name_of(paused)
            print(f"{name}: {paused.rollout.update.message}; continue with `orch rollout resume {name}`", flush=True)

        return await _for_each_service(cluster, arguments.references, "pause", pause)


async def _run_resume(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    services: list[Service] = []
    async with connect(arguments, waiter.on_notice) as cluster:

        async def resume(service: Service) -> None:
            resumed = (await cluster.services.resume(service.id)).value
            services.append(resumed)
            print(f"{name_of(resumed)}: {resumed.rollout.update.message}", flush=True)

        failed = await _for_each_service(cluster, arguments.references, "resume", resume)
        rolling_back = all(update_state(each) == UPDATE_STATE_ROLLBACK_STARTED for each in services)
        status = await waiter.wait_for_services(cluster, services, rolling_back=rolling_back)
        return failed or status


# ---- promote -----------------------------------------------------------------------------------------


def _configure_promote(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    parser.add_argument("-f", "--force", action="store_true", help="also promote a canary that is failing")
    add_wait_options(parser)


def _canaries(stack: str, services: list[Service], *, force: bool) -> list[Service]:
    """Returns the services of a stack that have a canary to promote.

    Raises:
        FailedPrecondition: there are none, or a canary is failing and `force` is not set. Then no canary is promoted.
    """
    what = f"cannot promote stack {stack}"
    failing = next(filter(promotion_refusal, services), None)
    if failing and not force:
        advice = f"roll back with `orch rollback {stack}`, or continue with `orch rollout promote --force {stack}`"
        raise orch.FailedPrecondition(what, f"{name_of(failing)}: {promotion_refusal(failing)}", advice)
    main_services = (service for service in services if not service.rollout.rolls_with_pod)
    canaries = [service for service in main_services if awaits_promotion(service) or promotion_refusal(service)]
    if not canaries:
        why = "none of its services has a canary that awaits promotion"
        raise orch.FailedPrecondition(what, why, f"`orch stack services {stack}` shows their state")
    return canaries


async def _run_promote(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    awaited: list[Service] = []
    async with connect(arguments, waiter.on_notice) as cluster:

        async def promote(reference: str) -> None:
            found = await find_workload(cluster, reference)
            if isinstance(found, Stack):
                services = await cluster.services.list(stack=name_of(found))
                canaries = _canaries(name_of(found), services, force=arguments.force)
                dependants = [service for service in services if is_waiting(service)]
            else:
                canaries, dependants = [found], []
            for service in canaries:
                promoted = (await cluster.services.promote(service.id, force=arguments.force)).value
                awaited.append(promoted)
                print(f"{name_of(promoted)}: canary promoted", flush=True)
            awaited.extend(dependants)

        failed = await for_each(arguments.references, promote)
        status = await waiter.wait_for_services(cluster, awaited)
        return failed or status


# ---- undo --------------------------------------------------------------------------------------------


def _configure_undo(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "--to, --keep-secrets and --force apply only to a stack."
    text = "a name, an ID or a stack file (default: $COMPOSE_FILE, stack.yml or compose.yaml)"
    parser.add_argument("reference", metavar="STACK|SERVICE|FILE", nargs="?", help=text)
    add_lookup_options(parser)
    add_rollback_options(parser)


async def _run_undo(arguments: argparse.Namespace) -> int:
    words = [] if arguments.reference is None else [arguments.reference]
    (arguments.stack,) = stack_names(arguments, words)
    if arguments.stack != arguments.reference:  # the name comes from --stack or a stack file
        return await run_rollback(arguments)
    async with connect(arguments) as cluster:
        found = await find_workload(cluster, arguments.reference)
    if isinstance(found, Stack):
        arguments.stack = name_of(found)
        return await run_rollback(arguments)
    if arguments.to or arguments.keep_secrets or arguments.force:
        why = "--to, --keep-secrets and --force apply only to a stack"
        raise UsageError(f"cannot roll back service {name_of(found)}", why, "leave them out, or name a stack")
    arguments.references = [name_of(found)]
    return await change_services(arguments, rollback=True)


STATUS: Final = CommandHandler(_configure_status, _run_status)
HISTORY: Final = CommandHandler(_configure_history, _run_history)
RESTART: Final = CommandHandler(_configure_change, _run_restart)
PAUSE: Final = CommandHandler(_configure_references, _run_pause)
RESUME: Final = CommandHandler(_configure_change, _run_resume)
PROMOTE: Final = CommandHandler(_configure_promote, _run_promote)
UNDO: Final = CommandHandler(_configure_undo, _run_undo)
