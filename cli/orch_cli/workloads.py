"""Resolves a name that may refer to either a stack or a service."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import orch
from orch_cli.substitutes import NOUNS
from orch_cli.suggestions import without_kind
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import is_job, is_standalone, is_stopped
from orch_proto.objects_pb2 import Service, Stack


def name_of(workload: Stack | Service) -> str:
    """Returns the name of a stack or service."""
    return workload.annotations.name if isinstance(workload, Stack) else workload.spec.annotations.name


async def find_workload(cluster: orch.Client, reference: str) -> Stack | Service:
    """Looks up a name, ID or ID prefix among both stacks and services, and returns the match.

    An exact name takes precedence over an ID prefix.

    Raises:
        NotFound: no stack or service matches.
        InvalidArgument: both a stack and a service match.
    """
    name = without_kind(reference, ["service"])
    if name != reference:  # The parser leaves deployment/web unchanged if the argument may also be a file.
        return await cluster.services.get(name)
    found: list[Stack | Service] = []
    with suppress(orch.NotFound):
        found.append(await cluster.stacks.get(reference))
    with suppress(orch.NotFound):
        found.append(await cluster.services.get(reference))
    found = [each for each in found if name_of(each) == reference] or found
    if not found:
        advice = "`orch ls` lists the stacks, and `orch service ls` the services"
        if reference in NOUNS:  # as in `kubectl rollout restart deployment web`
            advice = f"leave out the word {reference}, and give only the name"
        raise orch.NotFound(f"cannot find '{reference}'", "no stack or service has this name or ID", advice)
    if len(found) > 1:
        advice = f"use {found[0].id} for the stack, or {found[1].id} for the service"
        raise orch.InvalidArgument(f"'{reference}' is ambiguous", "it matches a stack and a service", advice)
    return found[0]


@asynccontextmanager
async def suggesting_command(cluster: orch.Client, verb: str, reference: str) -> AsyncIterator[None]:
    """Improves a `NotFound` from the block if the user applied a command to the wrong kind of object.

    If `reference` turns out to name a stack or service, the new error suggests the right command, such as ``orch stack
    stop NAME`` for ``orch stop NAME``.

    Args:
        cluster: the client, which is used only after a `NotFound`.
        verb: the command that the user ran: ``start``, ``stop``, ``restart``, ``rm``, ``history`` or ``ps``.
        reference: the name that the user gave.
    """
    try:
        yield
    except orch.NotFound as error:
        try:
            found = await find_workload(cluster, reference)
        except orch.OrchError:
            raise error from None
        if isinstance(found, Stack):
            kind, command = "stack", _stack_command(verb, name_of(found))
        else:
            kind, command = "service", _service_command(verb, found)
        if not command:
            raise
        raise orch.NotFound(
            f"`orch {verb}` does not apply to the {kind} {name_of(found)}", "", f"use `{command}`"
        ) from error


def _stack_command(verb: str, name: str) -> str:
    if verb == "restart":
        return f"orch rollout restart {name}"
    return f"orch stack {verb} {name}"


def _history_command(service: Service, stack: str) -> str:
    if is_job(service):
        return f"orch job history {name_of(service)}"
    return f"orch stack history {stack}" if stack else f"orch service ps {name_of(service)}"


def _service_command(verb: str, service: Service) -> str:
    """Returns the command to suggest to a user who has run ``orch VERB`` on a service, or "".

    The result is empty if the user's command was already the right one.
    """
    name = name_of(service)
    stack = service.spec.annotations.labels.get(NAMESPACE_LABEL, "") if service.stack_id else ""
    if verb == "ps" or is_standalone(service):
        return ""
    if verb in ("restart", "rm"):
        return f"orch service {verb} {name}"
    if verb == "history":
        return _history_command(service, stack)
    if verb == "start" and is_job(service) and not is_stopped(service):
        return f"orch job run {name}"
    if stack and (verb == "stop" or is_stopped(service)):
        return f"orch stack {verb} {stack} {name.removeprefix(f'{stack}_')}"
    return f"orch scale {name}={1 if verb == 'start' else 0}"
