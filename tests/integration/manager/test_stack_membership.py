"""Stacks that are deployed object by object, as Docker's client does it, against a real manager process."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from orch_manager.stacks.history import DeployStep, RequestOrigin, SeriesTracker
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Stack
from orch_rpc.callers import LOGIN_KEY, UserRole, act_as
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, PermissionDenied, rpc_errors
from support.manager.process_harness import attached, with_manager
from support.simulation.wire_agent import ManagerProcess

OWNER = act_as("dave", UserRole.DEPLOY, "shop")


def labelled(kind: str, name: str, stack: str = "shop") -> control.Spec:
    spec = control.Spec()
    getattr(spec, kind).annotations.name = name
    getattr(spec, kind).annotations.labels[NAMESPACE_LABEL] = stack
    return spec


def web(replicas: int = 1, name: str = "shop_web", stack: str = "shop") -> control.Spec:
    spec = labelled("service", name, stack)
    spec.service.task.container.image = "web:1"
    spec.service.task.networks.add(target="shop_net")
    spec.service.mode.replicated.replicas = replicas
    return spec


class TeamMemberClient:
    """Calls the manager as a member of the team ``shop``."""

    def __init__(self, stub: Any) -> None:
        self._stub = stub

    async def create(self, spec: control.Spec) -> None:
        with rpc_errors():
            await self._stub.Create(control.CreateRequest(spec=spec), metadata=OWNER)

    async def update(self, spec: control.Spec) -> None:
        request = control.UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_web", spec=spec)
        with rpc_errors():
            await self._stub.Update(request, metadata=OWNER)

    async def remove(self, kind: types.ObjectKind.ValueType, name: str) -> None:
        with rpc_errors():
            await self._stub.Remove(control.RemoveRequest(kind=kind, reference=name), metadata=OWNER)

    async def stack(self) -> Stack:
        (only,) = (await self._stub.List(control.ListRequest(kind=types.OBJECT_KIND_STACK))).objects
        stack: Stack = only.stack
        return stack


@pytest.mark.slow
def test_a_team_member_builds_a_stack_under_a_quota(tmp_path: Path) -> None:
    """Labelled objects form a stack with history. Refused requests leave no trace, and removal frees names at once."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            client = TeamMemberClient(agent.control)
            await agent.control.SetTeam(control.SetTeamRequest(team={"name": "shop", "tasks": 2}))
            await client.create(labelled("network", "shop_net"))
            await client.create(web())
            await client.update(web())
            with pytest.raises(PermissionDenied):
                await client.create(labelled("network", "shop_other", "blog"))
            with pytest.raises(OrchError, match="quota"):
                await client.create(web(2, "shop_b_web", "shop_b"))
            with pytest.raises(OrchError, match="quota"), rpc_errors():
                await agent.control.Create(control.CreateRequest(spec=web(2, "unrelated")))
            with pytest.raises(InvalidArgument, match="cannot leave its stack"):
                await client.update(web(stack="shop_b"))
            first = (await client.stack()).current
            assert (first.number, first.author) == (1, "dave")
            assert first.spec.services[0].task.networks[0].target == "shop_net"
            await client.update(web(2))
            assert [release.spec for release in (await client.stack()).history] == [first.spec]

            with pytest.raises(OrchError, match="used by service shop_web"):
                await client.remove(types.OBJECT_KIND_NETWORK, "shop_net")
            await agent.until(2)
            await client.remove(types.OBJECT_KIND_SERVICE, "shop_web")
            await client.remove(types.OBJECT_KIND_NETWORK, "shop_net")
            with pytest.raises(NotFound):
                await client.create(web(name="shop_api"))
            await client.create(labelled("network", "shop_net"))
            stack = await client.stack()
            assert (stack.pending_delete, stack.current.number, len(stack.history)) == (False, 1, 0)

    with_manager(tmp_path, scenario)


@pytest.mark.slow
def test_concurrent_requests_form_one_release(tmp_path: Path) -> None:
    """Docker's client creates services in parallel. All write the stack, so the store runs some of them twice."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.SetTeam(control.SetTeamRequest(team={"name": "shop"}))
            client = TeamMemberClient(agent.control)
            await client.create(labelled("network", "shop_net"))
            await asyncio.gather(*(client.create(web(0, f"shop_{number}")) for number in range(10)))
            current = (await client.stack()).current
            assert (current.number, len(current.spec.services)) == (1, 10)

    with_manager(tmp_path, scenario)


@pytest.mark.parametrize(
    ("request_fields", "is_same_deploy"),
    [
        (("dave", DeployStep.SERVICES, "db", 1), True),
        (("dave", DeployStep.SERVICES, "web", 1), False),
        (("dave", DeployStep.NETWORKS, "net", 1), False),
        (("rita", DeployStep.SERVICES, "db", 1), False),
        (("dave", DeployStep.SERVICES, "db", defaults.STACK_RELEASE_GAP_MS + 1), False),
    ],
)
def test_requests_are_grouped_into_deploys(
    request_fields: tuple[str, DeployStep, str, int], *, is_same_deploy: bool
) -> None:
    """A repeated object, an earlier step, another author or a pause starts the next deploy."""
    tracker = SeriesTracker()
    first = tracker.add("shop", RequestOrigin("dave"), DeployStep.SERVICES, "web", 0)
    assert (tracker.add("shop", RequestOrigin(request_fields[0]), *request_fields[1:]) is first) is is_same_deploy


def test_a_deploy_does_not_overwrite_the_release_of_a_rollback() -> None:
    tracker = SeriesTracker()
    rollback = tracker.add("shop", RequestOrigin("dave", is_rollback=True), DeployStep.SERVICES, "web", 0)
    assert tracker.add("shop", RequestOrigin("dave"), DeployStep.SERVICES, "migrate", 1) is not rollback


def test_the_author_is_the_caller_in_every_kind_of_request(tmp_path: Path) -> None:
    """A user with a certificate cannot choose another name, and a local one cannot pass for such a user."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.SetTeam(control.SetTeamRequest(team={"name": "shop"}))
            login = ((LOGIN_KEY, b"ann"),)
            for number, (metadata, author) in enumerate([(login, "local:ann"), (OWNER + login, "dave")]):
                request = control.ApplyStackRequest(author="forged", resolve_image="never")
                request.spec.name = "shop"
                request.spec.networks.append(labelled("network", f"shop_deployed{number}").network)
                await agent.control.ApplyStack(request, metadata=metadata)
                creating = control.CreateRequest(spec=labelled("network", f"shop_created{number}"))
                await agent.control.Create(creating, metadata=metadata)
                stack = await TeamMemberClient(agent.control).stack()
                assert (stack.history[0].author, stack.current.author) == (author, author)

    with_manager(tmp_path, scenario)
