"""Large stacks, reports and lists, against a real manager process."""

import asyncio
from pathlib import Path

import pytest

import orch
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, ListRequest, RemoveStackRequest
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import (
    OBJECT_KIND_CONFIG,
    OBJECT_KIND_SERVICE,
    TASK_STATE_FAILED,
)
from orch_rpc.errors import InvalidArgument, rpc_errors
from support.manager.process_harness import attached, with_manager
from support.simulation.wire_agent import ManagerProcess, web_stack


def with_configs(count: int) -> StackSpec:
    spec = web_stack(0)
    for number in range(count):
        spec.configs.add(data=bytes(1_000_000)).annotations.name = f"shop_{number}"
    return spec


def with_environment(replicas: int, size_bytes: int) -> StackSpec:
    spec = web_stack(replicas)
    spec.services[0].task.container.env.append("A=" + "x" * size_bytes)
    return spec


@pytest.mark.slow
def test_a_report_on_many_large_tasks_is_committed(tmp_path: Path) -> None:
    """After a reboot a node reports all its tasks at once, and gets their replacements."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent, orch.connect(f"unix://{manager.socket}") as cluster, asyncio.timeout(50):
            await agent.control.ApplyStack(ApplyStackRequest(spec=with_environment(16, 120_000)))
            before = {task.id for task in await agent.until(16)}
            await agent.report(*((task_id, TASK_STATE_FAILED) for task_id in before))
            while before & {task.id for task in await agent.until(16)}:
                agent.assignments_changed.clear()
                await agent.assignments_changed.wait()
            assert sum(task.ByteSize() for task in await cluster.tasks.list(brief=True)) < 120_000

    with_manager(tmp_path, scenario)


@pytest.mark.slow
def test_large_stacks_deploy_and_oversized_ones_change_nothing(tmp_path: Path) -> None:
    """Plan and deploy both name the limit. Configs beyond one log entry are stored and listed."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.ApplyStack(ApplyStackRequest(spec=with_configs(6)))
            for spec, limit in ((with_configs(17), "16 MiB"), (with_environment(1, defaults.SPEC_BYTES), "1 MiB")):
                for call in (agent.control.PlanStack, agent.control.ApplyStack):
                    with pytest.raises(InvalidArgument, match=f"the limit is {limit}"), rpc_errors():
                        await call(ApplyStackRequest(spec=spec))
            listed = await agent.control.List(ListRequest(kind=OBJECT_KIND_CONFIG))
            assert [len(item.config.spec.data) for item in listed.objects] == [1_000_000] * 6

    with_manager(tmp_path, scenario)


@pytest.mark.long
def test_a_stack_that_grew_over_many_deploys_is_listed_and_removed(tmp_path: Path) -> None:
    """Its history is trimmed, each service is on exactly one page, and the removal reaches all of them."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent, orch.connect(f"unix://{manager.socket}") as cluster, asyncio.timeout(50):
            template = with_environment(0, 1_000_000).services[0]
            template.ClearField("endpoint")
            for version in range(3):
                spec = web_stack(0)
                for number in range(6):
                    template.annotations.name = f"shop_{version % 2}-{number}"
                    template.task.container.hostname = f"v{version}"  # a previous spec doubles the size
                    spec.services.append(template)
                await agent.control.ApplyStack(ApplyStackRequest(spec=spec))
            stacks = await cluster.stacks.list(brief=True)
            assert [release.number for release in stacks[0].history] == [2]
            page = await agent.control.List(ListRequest(kind=OBJECT_KIND_SERVICE, paged=True))
            assert page.ByteSize() < defaults.MESSAGE_BYTES
            services = await cluster.services.list(brief=True)
            assert len(services) == len({service.id for service in services}) == 13
            await agent.control.RemoveStack(RemoveStackRequest(name="shop"))
            while await cluster.stacks.list(brief=True):  # noqa: ASYNC110 - polls another process
                await asyncio.sleep(0.1)

    with_manager(tmp_path, scenario)
