"""The values of a stack's stored variables reach no reader, plan, event or audit record."""

import asyncio
import hashlib
import io
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf.message_factory import GetMessageClass

import orch
from orch._containers.like import spec_like
from orch_manager.state import task_states
from orch_manager.store.schema import API_KINDS, SCHEMA
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Config, Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.audit import AuditEntry, recording_to
from orch_rpc.authorization import calling_as
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import InvalidArgument, PermissionDenied
from orch_rpc.method_access import method_named
from support.simulation.team_harness import SERVICE, TEAM_MEMBER, TeamCluster, with_teams

READER = Caller(CallerKind.USER, "rita", user_role=UserRole.READ)
TEAM_READER = Caller(CallerKind.USER, "task:shop_proxy.1", user_role=UserRole.READ, team="shop")
#: Every stored value starts with this. `WRITTEN` is in the file's own commands and environment.
MARKER = "s3cret"
WRITTEN = "handwritten"
STACK = """
services:
  web:
    image: web:1
    environment: {TOKEN: "${TOKEN}", MODE: handwritten}
    command: [serve, handwritten, "${TOKEN}"]
    entrypoint: ["/bin/${TOKEN}"]
    healthcheck: {test: "check handwritten ${TOKEN}"}
    post_start: [{command: [greet, handwritten, "${TOKEN}"], environment: {TOKEN: "${TOKEN}"}}]
    pre_stop: [{command: [leave, "${TOKEN}"], environment: {TOKEN: "${TOKEN}"}}]
    configs: [settings]
    secrets: [token]
configs:
  settings: {content: "token=${TOKEN}"}
secrets:
  token: {environment: TOKEN}
"""
#: The calls that are open to readers and that `_reads` does not make, because they return nothing of a service's spec
#: or status. Logs are what the application prints.
UNRELATED = {"FollowOperation", "ReportRefusal", "Logs"}


def _deploy_request(value: str, text: str = STACK, *, is_stored: bool = True, **fields: Any) -> Any:
    spec = orch.load_stack(io.BytesIO(text.encode()), name="shop", environment={"TOKEN": value}).spec
    source = {"stored_variables": {"TOKEN": value} if is_stored else {}, "is_complete": True}
    return control.ApplyStackRequest(spec=spec, source=source, **fields)


async def _edit(cluster: TeamCluster, method: str, request: Any) -> Any:
    """Sends a deploy or plan as ``orch env set`` does, so that it may change the stored variables."""
    source = await cluster.call(TEAM_MEMBER, "GetStackSource", control.GetStackSourceRequest(name="shop"))
    request.edit.CopyFrom(control.StackEdit(release=source.release, current_release=source.current_release))
    return await cluster.call(TEAM_MEMBER, method, request)


async def _change(cluster: TeamCluster, request: Any) -> list[Any]:
    """Plans and applies a change, and returns both responses."""
    responses = [await _edit(cluster, method, request) for method in ("PlanStack", "ApplyStack")]
    await asyncio.sleep(60)
    return responses


async def _collect(cluster: TeamCluster, caller: Caller, method: str, request: Any, into: list[Any]) -> None:
    """Makes a call, and appends its response, or each message of its stream, to a list."""
    calling_as(caller, f"Control/{method}")
    result = getattr(cluster.manager.control, method)(request, SimpleNamespace(invocation_metadata=tuple))
    if not isinstance(result, AsyncIterator):
        into.append(await result)
        return
    async with aclosing(result) as messages:  # type: ignore[type-var]
        async for message in messages:
            into.append(message)  # noqa: PERF401 - a stream that never ends is cancelled


def _reads(cluster: TeamCluster) -> Iterator[tuple[str, Any]]:
    """Yields requests for every call that the access table opens to readers. A new call gets an empty request."""
    objects = [item for kind in (Stack, Service, Task, Config) for item in cluster.store.all(kind)]
    (stack,) = cluster.store.all(Stack)
    numbers = range(stack.current.number + 1)
    chosen: dict[str, list[Any]] = {
        "Get": [control.GetRequest(kind=SCHEMA[type(item)].number, reference=item.id) for item in objects],
        "List": [control.ListRequest(kind=SCHEMA[kind].number) for kind in API_KINDS],
        "DiffStack": [
            control.DiffStackRequest(name="shop", from_release=old, to_release=new)
            for old in numbers
            for new in numbers
        ],
        "GetStackSource": [control.GetStackSourceRequest(name="shop")],
        "WatchServiceStatus": [control.ServiceStatusRequest(services=["shop_web"])],
        "CallNodes": [control.CallNodesRequest(call={"volume_list": {}})],
        "PlanStack": [],  # It is refused, which has its own test.
    }
    for name, method in control.DESCRIPTOR.services_by_name["Control"].methods_by_name.items():
        if Callers.READ in method_named(f"Control/{name}").callers and name not in UNRELATED:
            for request in chosen.get(name, [GetMessageClass(method.input_type)()]):
                yield name, request


async def _everything_readable(cluster: TeamCluster, caller: Caller) -> str:
    responses: list[Any] = []
    for method, request in _reads(cluster):
        with suppress(TimeoutError):  # Some streams never end.
            await asyncio.wait_for(asyncio.create_task(_collect(cluster, caller, method, request, responses)), 2)
    return str(responses)


def _fail_quoting(cluster: TeamCluster, value: str) -> None:
    """Fails the service's running task with a status that quotes a value, as a missing program's does."""
    (agent,) = cluster.agents
    (task,) = cluster.store.find(Task, desired_state=task_states.RUNNING)
    local = agent._local[task.id]
    assert local.work is not None
    local.work.cancel()
    agent._set_status(local, task_states.FAILED, f"/bin/{value}: no such file in the container")
    status = agent._pending[local.task.id]
    status.output = status.health.last_output = f"cannot log in with {value}"


@with_teams
async def test_no_value_reaches_readers_plans_events_or_the_audit_log(cluster: TeamCluster) -> None:
    """A value is stored, changed, rolled back and quoted by a failing task, and only those who may deploy see it."""
    first, second = f"{MARKER}-one", f"{MARKER}-two"
    audit: list[AuditEntry] = []
    watched: list[Any] = []
    watching = asyncio.create_task(_collect(cluster, READER, "Watch", control.WatchRequest(), watched))
    with recording_to(audit.append):
        plans = await _change(cluster, _deploy_request(first))
        plans += await _change(cluster, _deploy_request(second))
        for method in ("PlanUpdate", "PlanStack", "ApplyStack"):
            request: Any = control.ApplyStackRequest(spec={"name": "shop"}, rollback={})
            if method == "PlanUpdate":
                request = control.UpdateRequest(kind=SERVICE, id="shop_web", rollback=True)
            plans.append(await cluster.call(TEAM_MEMBER, method, request))
        await asyncio.sleep(60)
        one_off = ServiceSpec(annotations={"name": "shop_once"}, standalone_state=task_states.READY)
        one_off.mode.replicated.replicas = 1
        (web,) = cluster.store.find(Service, name="shop_web")
        await cluster.create(TEAM_MEMBER, service=spec_like(web, one_off))
        _fail_quoting(cluster, first)
        await asyncio.sleep(60)
        seen = [await _everything_readable(cluster, reader) for reader in (READER, TEAM_READER)]
        assert f"TOKEN={first}" in await _everything_readable(cluster, TEAM_MEMBER)
        await cluster.remove("shop")
        await asyncio.sleep(60)
    watching.cancel()
    events: list[Any] = []
    await asyncio.create_task(_collect(cluster, LOCAL, "Events", control.EventsRequest(), events))

    digests = [hashlib.sha256(f"token={value}".encode()).hexdigest() for value in (first, second)]
    for text in (*seen, str(watched), str(plans), str(events), str(audit)):
        for hidden in (MARKER, WRITTEN, *digests):
            assert hidden not in text
    for text in (*seen, str(watched)):
        assert "TOKEN=(hidden)" in text
        assert "web:1" in text
    assert "/bin/(hidden): no such file" in str(events)
    assert all('path: "command"' in str(plan) for plan in plans[2:])


@with_teams
async def test_plan_hides_a_value_before_it_shortens_the_setting(cluster: TeamCluster) -> None:
    """No part of a long old or new value appears in a plan, not even in a setting that readers can see."""
    text = "services: {web: {image: web:1, labels: {note: 'uses ${TOKEN} now'}}}"
    await _change(cluster, _deploy_request(MARKER * 50 + "1", text))
    for response in await _change(cluster, _deploy_request(MARKER * 50 + "2", text)):
        assert MARKER not in str(response)
        assert "uses (hidden) now" in str(response)


@with_teams
async def test_errors_and_warnings_hide_values(cluster: TeamCluster) -> None:
    """A refusal does not quote a value, even in the request that would have stored the first one."""
    request = _deploy_request(f"{MARKER}-one")
    request.spec.services[0].task.container.healthcheck.test[0] = f"{MARKER}-one"
    for method in ("PlanStack", "ApplyStack"):
        with pytest.raises(InvalidArgument, match=r"starts with '\(hidden\)'") as refusal:
            await _edit(cluster, method, request)
        assert MARKER not in refusal.value.to_details()


@with_teams
async def test_readers_cannot_confirm_a_guess_with_a_plan(cluster: TeamCluster) -> None:
    """Plans of deploys and rollbacks are refused, also after the last variable has been removed."""
    await _change(cluster, _deploy_request(f"{MARKER}-one"))
    await _change(cluster, _deploy_request("something else", is_stored=False))
    rollback = control.ApplyStackRequest(spec={"name": "shop"}, rollback={})
    for request in (_deploy_request("a guess", is_stored=False), rollback):
        with pytest.raises(PermissionDenied, match="stored variables"):
            await cluster.call(READER, "PlanStack", request)


@with_teams
async def test_first_variable_hides_what_already_runs(cluster: TeamCluster) -> None:
    """Storing the value that a stack already has restarts nothing, yet nodes, watches and caches all learn of it."""
    value = f"{MARKER}-one"
    await _change(cluster, _deploy_request(value, is_stored=False))
    _fail_quoting(cluster, value)
    await asyncio.sleep(60)
    (task,) = cluster.store.find(Task, desired_state=task_states.RUNNING)
    (agent,) = cluster.agents
    assert not agent._local[task.id].task.has_stored_variables
    listing = control.ListRequest(kind=types.OBJECT_KIND_TASK, changed_since="")
    cached = await cluster.call(READER, "List", listing)
    assert value in str(cached)
    watched: list[Any] = []
    request = control.WatchRequest(kinds=[types.OBJECT_KIND_TASK])
    watching = asyncio.create_task(_collect(cluster, READER, "Watch", request, watched))
    await asyncio.sleep(1)

    await _change(cluster, _deploy_request(value))
    watching.cancel()

    assert cluster.store.get(Task, task.id) == task
    assert agent._local[task.id].task.has_stored_variables
    listing.changed_since = cached.revision
    listed = (await cluster.call(READER, "List", listing)).objects
    updated = [event.object for event in watched if event.action == control.WATCH_ACTION_UPDATED]
    assert len(listed) == len(updated) == 2
    for shown in (*listed, *updated):
        assert MARKER not in str(shown)
        assert list(shown.task.spec.container.env) == ["MODE=(hidden)", "TOKEN=(hidden)"]
