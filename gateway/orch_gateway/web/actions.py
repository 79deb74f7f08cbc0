"""The actions that change the cluster from the web UI, such as scale, deploy and drain.

The call ``preview`` shows the manager's dry run of an action. The call ``act`` then runs the action, but only if
nothing has changed since that preview.
"""

import shlex
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal

from google.protobuf.json_format import MessageToDict

from orch import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    LoadedStack,
    NotFound,
    UserRole,
    repeat_if_out_of_date,
)
from orch_compose.syntax.report import Cause
from orch_docker.documents import Json
from orch_gateway.web import repairs, sources, stack_files
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.proposals import Proposal, Target, flags
from orch_model.enums import enum_word
from orch_model.services.canary import promotion_refusal
from orch_model.services.releases import is_in_release, is_successful
from orch_proto import specs_pb2 as specs
from orch_proto.control_pb2 import (
    CHANGE_KIND_NONE,
    CHANGE_KIND_REMOVE,
    ChangeKind,
    Grant,
    ObjectChange,
    PlanStackResponse,
)
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, ObjectKind
from orch_support.text import counted


class Changed(FailedPrecondition):
    """Raised when an action is refused because its object, plan or risks have changed since the preview."""


async def _service(call: Call) -> Target:
    service = await call.client.services.get(call.text("name"))
    return Target(service.spec.annotations.name, service, service.spec)


async def _node(call: Call) -> Target:
    node = await call.client.nodes.get(call.text("name"))
    return Target(node.description.hostname or node.id, node, node.spec)


async def _stack(call: Call) -> Target:
    stack = await call.client.stacks.get(call.text("name"))
    spec = specs.StackSpec()
    spec.CopyFrom(stack.current.spec)
    # After scaling or a rollback, the live services differ from those of the release.
    services = await call.client.services.list(stack=stack.id)
    live = [service.spec for service in services if service.stack_id == stack.id and is_in_release(service)]
    del spec.services[:]
    spec.services.extend(sorted(live, key=lambda each: each.annotations.name))
    return Target(stack.annotations.name, stack, spec, stack.current.number)


async def _stack_or_new(call: Call) -> Target:
    if not (name := call.text("name")):
        raise InvalidArgument("cannot deploy the stack", "it has no name", "enter one")
    with suppress(NotFound):
        target = await _stack(call)
        if target.name == name:  # `get` also matches ID prefixes
            return target
    return Target(name, Stack(), specs.StackSpec(name=name))


async def _scale(call: Call, target: Target) -> Proposal:
    services = call.client.services
    replicas = call.integer("replicas")
    plan = await services.plan_scale(target.name, replicas)
    command = ["service", "scale", f"{target.name}={replicas}"]
    return Proposal(command, plan, partial(services.scale, target.item, replicas))


async def _update(verb: Literal["restart", "rollback", "pause", "resume"], call: Call, target: Target) -> Proposal:
    # The preview of a pause is the plan for resuming, because pausing holds back exactly those changes.
    plan = await call.client.services.plan(target.name, "resume" if verb == "pause" else verb)
    group = "rollout" if verb in ("pause", "resume") else "service"
    return Proposal([group, verb, target.name], plan, partial(getattr(call.client.services, verb), target.item))


async def _run_job(call: Call, target: Target) -> Proposal:
    plan = await call.client.services.plan(target.name, "run")
    return Proposal(["job", "run", target.name], plan, partial(call.client.jobs.run, target.item.id))


async def _promote_canary(call: Call, target: Target, *, force: bool) -> Proposal:
    services = call.client.services
    service = target.item
    plan = await services.plan(target.name, "promote", force=force)
    if refusal := promotion_refusal(service):
        plan.warnings.append(refusal)
    # A canary does not fail its rollout if it had too few requests or errors, but the user must still see those errors.
    for route in await call.client.routes.traffic(service.id):
        canary = route.revisions.get(service.spec_version)
        if canary is not None and canary.errors:
            share = f"{canary.errors} of {counted(canary.requests, 'request')}"
            plan.warnings.append(f"the canary has failed {share} to {route.host}{route.path}")
    command = ["rollout", "promote", *flags(force=force), target.name]
    return Proposal(command, plan, partial(services.promote, service, force=force))


async def _change_node(words: str, change: specs.NodeSpec, call: Call, target: Target) -> Proposal:
    nodes = call.client.nodes
    spec = specs.NodeSpec()
    spec.CopyFrom(target.spec)
    spec.MergeFrom(change)
    is_drain = change.availability == specs.NODE_AVAILABILITY_DRAIN
    try:
        plan = await nodes.plan(target.item, spec)
        force = False
    except FailedPrecondition:
        if not is_drain:
            raise
        plan = await nodes.plan(target.item, spec, force=True)
        force = True
    risks = list(plan.warnings) if is_drain else []  # the data that stays behind, and the jobs that are stopped
    del plan.warnings[: len(risks)]
    command = ["node", *words.split(), *flags(force=force), target.name]
    return Proposal(command, plan, partial(nodes.update, target.item, spec, force=force), risks)


async def _roll_back_stack(call: Call, target: Target) -> Proposal:
    stacks = call.client.stacks
    number = call.integer("release")
    keep = call.flag("keepSecrets")
    releases = (target.item.current, *target.item.history)
    force = any(release.number == number and not is_successful(release) for release in releases)
    plan = await stacks.plan_rollback(target.name, to=number, force=force, keep_secrets=keep)
    number = plan.restored_release
    options = flags(keep_secrets=keep, force=force, grant=bool(_risky(plan)))
    command = ["stack", "rollback", target.name, "--to", str(number), *options]
    run = partial(stacks.rollback, target.name, to=number, force=force, keep_secrets=keep, if_release=target.release)
    risks = [f"release {number} never succeeded"] if force else []
    return Proposal(command, plan, run, risks + _risky(plan), {"release": number})


async def _deploy(call: Call, target: Target) -> Proposal:
    source = await call.client.stacks.source(target.name)
    opened = call.text("opened")
    if not opened and (source.source.compose_files or source.running.services):
        advice = "choose another name, or edit that stack's file"
        raise AlreadyExists(f"cannot create stack {target.name}", "a stack with this name exists", advice)
    prune = call.flag("prune")
    loaded = await stack_files.load(call.principal.name, source, files=call.texts_by_name("files"))
    proposal = await _plan_edit(call, target, loaded, prune=prune)
    paths = [file.path for file in loaded.source.compose_files]
    command = ["deploy", *paths, "--stack", target.name, "--resolve-image", "changed"]
    command += [f"--profile={profile}" for profile in loaded.source.profiles]
    command += flags(prune=prune, grant=bool(_risky(proposal.plan)))
    risks = list(proposal.risks)
    if opened and sources.have_files_changed(source, opened):
        risks.append(f"{await _last_change(call, target, opened)} since you opened the file; your file replaces that")
    kept = [*loaded.spec.kept_secrets, *loaded.spec.kept_configs]
    return replace(proposal, command=command, risks=risks, details={"kept": kept})


async def _change_variables(call: Call, target: Target) -> Proposal:
    variables, removed = call.texts_by_name("variables"), call.texts("removed")
    source = await call.client.stacks.source(target.name)
    loaded = await stack_files.load(call.principal.name, source, variables=variables, removed_variables=removed)
    proposal = await _plan_edit(call, target, loaded, prune=False)
    # The command has a placeholder for each value. Loading has checked the names, so they need no quotes.
    arguments = {"set": [f"{name}=…" for name in variables], "rm": removed}
    options = flags(grant=bool(_risky(proposal.plan)))
    commands = [
        " ".join(["orch", "env", verb, shlex.quote(target.name), *words, *options])
        for verb, words in arguments.items()
        if words
    ]
    return replace(proposal, command=" && ".join(commands))


async def _plan_edit(call: Call, target: Target, loaded: LoadedStack, *, prune: bool) -> Proposal:
    """Plans the deploy of a stack whose files or variables were edited. The caller adds the command."""
    stacks = call.client.stacks
    plan = await stacks.plan(loaded, prune=prune)
    risks = _risky(plan)
    for warning in loaded.warnings:
        if warning.cause == Cause.UNSET_VARIABLE:  # The empty string that takes its place could replace a password.
            risks.append(str(warning))
        else:
            plan.warnings.append(str(warning))
    run = partial(
        stacks.deploy,
        loaded,
        prune=prune,
        if_release=target.release,
        confirm=lambda grants: all(grant in plan.grants for grant in grants),
    )
    assert loaded.edit is not None
    # If the latest release fails after the preview, the edit would start from an earlier one, which needs a new plan.
    return Proposal([], plan, run, risks, terms=[loaded.edit.release])


async def _remove_stack(call: Call, target: Target) -> Proposal:
    plan = PlanStackResponse()
    for service in target.spec.services:
        plan.changes.add(change=CHANGE_KIND_REMOVE, kind=OBJECT_KIND_SERVICE, name=service.annotations.name)
    return Proposal(["stack", "rm", target.name], plan, partial(call.client.stacks.remove, target.name, wait=False))


def _granted(grant: Grant) -> str:
    danger = ", with which it can take over a node" if grant.is_root_equivalent else ""
    return f"{grant.service} is granted the privilege “{grant.privilege}”{danger}"


def _risky(plan: PlanStackResponse) -> list[str]:
    return [_granted(grant) for grant in plan.grants if grant.needs_confirmation]


def _on_node(words: str, **change: Any) -> tuple[Any, Any]:
    return _node, partial(_change_node, words, specs.NodeSpec(**change))


#: Maps each action's name to two functions: one reads its target object, and the other plans the action.
_ACTIONS: Final[Mapping[str, tuple[Callable[[Call], Awaitable[Target]], Callable[..., Awaitable[Proposal]]]]] = {
    "scale": (_service, _scale),
    "restart": (_service, partial(_update, "restart")),
    "rollback-service": (_service, partial(_update, "rollback")),
    "pause": (_service, partial(_update, "pause")),
    "resume": (_service, partial(_update, "resume")),
    "promote-canary": (_service, partial(_promote_canary, force=False)),
    "force-canary": (_service, partial(_promote_canary, force=True)),
    "run-job": (_service, _run_job),
    "restore-volume": (repairs.read_volume, repairs.restore_volume),
    "fail-over-volume": (repairs.read_volume, repairs.fail_over_volume),
    "remove-node": (_node, repairs.remove_node),
    "stop-stack": (_stack, partial(repairs.stop_or_start_stack, stop=True)),
    "start-stack": (_stack, partial(repairs.stop_or_start_stack, stop=False)),
    "rollback-stack": (_stack, _roll_back_stack),
    "remove-stack": (_stack, _remove_stack),
    "deploy": (_stack_or_new, _deploy),
    "change-variables": (_stack, _change_variables),
    "drain": _on_node("drain", availability=specs.NODE_AVAILABILITY_DRAIN),
    "pause-node": _on_node("update --availability pause", availability=specs.NODE_AVAILABILITY_PAUSE),
    "activate": _on_node("activate", availability=specs.NODE_AVAILABILITY_ACTIVE),
    "promote": _on_node("promote", desired_role=specs.NODE_ROLE_MANAGER),
    "demote": _on_node("demote", desired_role=specs.NODE_ROLE_WORKER),
}


async def _last_change(call: Call, target: Target, seen: str) -> str:
    """Returns a phrase that says who last changed an object, such as "alice deployed release 7".

    `seen` is a token from when the user last saw the object, which starts with its release number like `Target.state`.
    """
    item = target.item
    if isinstance(item, Stack) and target.release and not target.has_release_of(seen):
        return f"{item.current.author} deployed release {target.release}"
    scope = {Stack: "stack", Service: "service"}.get(type(item), "id")
    where: dict[str, Any] = {scope: item.id or target.name}
    events = call.client.cluster.events(last=100, follow=False, **where)
    authors = [event.author async for event in events if event.author]
    return f"{authors[-1] if authors else 'somebody'} changed {target.name}"


async def _propose(call: Call, *, seen: str | None = None) -> tuple[Target, Proposal]:
    if (action := _ACTIONS.get(call.text("action"))) is None:
        raise InvalidArgument("invalid request", "the action is not known", "reload the page")
    read, propose = action
    target = await read(call)  # read before planning, so a change during the plan is noticed too
    if seen is not None and seen != target.state:
        why = f"{await _last_change(call, target, seen)} after this preview"
        raise Changed("nothing was changed", why, "look at the new preview")
    return target, await propose(call, target)


def _changes(changes: Iterable[ObjectChange]) -> list[Json]:
    return [
        {
            "change": enum_word(ChangeKind, change.change),
            "kind": enum_word(ObjectKind, change.kind),
            "name": change.name,
            "fields": [[item.path, item.old_value, item.new_value] for item in change.fields],
            "remark": change.remark,
        }
        for change in changes
        if change.change != CHANGE_KIND_NONE
    ]


async def _preview(call: Call) -> AsyncGenerator[Json]:
    target, proposal = await _propose(call)
    plan = proposal.plan
    yield {
        "seen": target.state,
        "terms": proposal.digest,
        "command": proposal.command_line,
        "changes": _changes(plan.changes),
        "placements": [MessageToDict(placement) for placement in plan.placements],
        "grants": [_granted(grant) for grant in plan.grants if grant.is_new and _granted(grant) not in proposal.risks],
        "warnings": list(plan.warnings),
        "risks": proposal.risks,
        **proposal.details,
    }


async def _act(call: Call) -> AsyncGenerator[Json]:
    async def attempt() -> tuple[Proposal, Any]:
        _, proposal = await _propose(call, seen=call.text("seen"))
        # The user has accepted the exact text of each risk, so a risk whose text has changed needs a new preview.
        if new := [risk for risk in proposal.risks if risk not in call.texts("accepted")]:
            raise Changed("nothing was changed", f"you have not accepted that {new[0]}", "look at the new preview")
        if proposal.digest != call.text("terms"):
            raise Changed("nothing was changed", "the plan has changed since this preview", "look at the new preview")
        return proposal, await proposal.run()

    proposal, result = await repeat_if_out_of_date(attempt)
    if isinstance(result, AsyncGenerator):  # An operation reports its progress, and ends with its own warnings.
        async with aclosing(result) as updates:
            async for update in updates:
                yield update
        return
    shown = {*proposal.plan.warnings, *proposal.risks}
    yield {"warnings": [text for text in getattr(result, "warnings", ()) if text not in shown]}


async def _stack_changes(call: Call) -> AsyncGenerator[Json]:
    name = call.text("name")
    number = call.integer("release")
    earlier = [release.number for release in await call.client.stacks.history(name) if release.number < number]
    if earlier:
        diff = await call.client.stacks.diff(name, earlier[0], number)
        yield {"from": earlier[0], "changes": _changes(diff.changes)}
    else:
        yield {"from": 0, "changes": []}


ROUTES: Final = (
    Route("preview", _preview, UserRole.DEPLOY),
    Route("act", _act, UserRole.DEPLOY),
    Route("stack-changes", _stack_changes),
)
