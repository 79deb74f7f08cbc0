"""What a user reads after a release has failed."""

import asyncio
from dataclasses import replace

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_cli.output.publishing import publishing_lines
from orch_cli.output.tasks import task_rows
from orch_proto.objects_pb2 import Service, Task
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.operations import TIMEOUT_S, Deploy
from support.simulation.releases.player import play
from support.simulation.releases.pod_harness import Pods, simulated, web
from support.simulation.releases.stacks import HOST, Shape

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_clocks")]


@simulated
async def test_the_serving_task_heads_its_slot(world: Pods) -> None:
    """`orch service ps` lists the stopped tasks of the new revision as history, although they are newer."""
    world.shape = Shape(replicas=1, health_check=False)
    await Deploy().run(world)
    await Deploy("crashes late").run(world)
    await world.settle()
    first, *history = task_rows(world.store.all(Task), {})
    assert (first["Name"], first["DesiredState"]) == ("shop_web.1", "Running")
    assert {row["DesiredState"] for row in history} == {"Shutdown"}


@pytest.mark.parametrize(
    ("port", "served"), [("8800:81", "*:8800->80/tcp"), ("8801:80", "*:8800->80/tcp, *:8801->80/tcp")]
)
def test_the_summary_has_the_served_ports(port: str, served: str) -> None:
    """The stable revision keeps its published port and its target. A new port with that target leads to it too."""

    async def scenario(world: Pods) -> None:
        await world.release(web=web(1) | {"ports": ["8800:80"]})
        deployment = await world.submit(web=web(2, "crashes") | {"ports": [port]})
        [service] = (await last_progress(world.api.stacks.wait(deployment, timeout_s=TIMEOUT_S))).services
        assert publishing_lines("web", service.endpoint) == [f"web: {served} on every node"]

    simulated(scenario)()


def test_a_global_service_counts_the_nodes_of_its_stable_revision() -> None:
    """Its new revision has no eligible node, which must not give "3 of 0"."""
    story = play(Shape(replicas="global"), Deploy(), Deploy("unplaceable"))
    assert [each.summary for each in story.now.problems] == ["has a paused update (3 of 3 replicas running)"]


@pytest.mark.parametrize(
    "shape", [Shape(replicas="global"), Shape(replicas=1, order="stop-first"), Shape(), Shape(canary=True)], ids=str
)
def test_a_rollback_names_the_unmet_constraint(shape: Shape) -> None:
    """The rollout fails either at once or at its progress deadline."""

    async def scenario(world: Pods) -> None:
        world.shape = replace(shape, failure_action="rollback")
        await Deploy().run(world)
        await Deploy("unplaceable", hurry=True).run(world)
        for _ in range(700):
            await asyncio.sleep(1)
            [service] = world.store.all(Service)
            if service.rollout.update.is_automatic_rollback:
                break
        assert "node.labels.disk==ssd" in service.rollout.update.message
        await world.settle()
        [service] = world.store.all(Service)
        assert service.rollout.update.message.startswith("rollback completed: no node meets the placement constraint")
        [problem] = await world.api.cluster.status("shop")
        assert "node.labels.disk==ssd" in problem.cause

    simulated(scenario)()


@pytest.mark.parametrize("mode", ["global", "replicated"])
def test_a_rollback_to_constraints_that_no_node_meets_is_refused(mode: str) -> None:
    """It would stop what serves. Once a node has the label again, as the error advises, it works."""

    async def scenario(world: Pods) -> None:
        nodes = world.api.nodes
        await nodes.edit("node0", lambda spec: spec.annotations.labels.update(disk="ssd"))
        await world.release(web=web(1, mode=mode, placement={"constraints": ["node.labels.disk==ssd"]}))
        await world.release(web=web(2, mode=mode))
        await nodes.edit("node0", lambda spec: spec.annotations.labels.clear())
        with pytest.raises(orch.FailedPrecondition, match="disk==ssd"):
            await world.api.stacks.rollback("shop")
        with pytest.raises(orch.FailedPrecondition, match="disk==ssd"):
            await world.api.services.rollback("shop_web")
        await nodes.edit("node1", lambda spec: spec.annotations.labels.update(disk="ssd"))
        assert await world.command("rollback", "web") == "done"
        assert world.pods == ["1"]

    simulated(scenario)()


def test_a_rollback_does_not_strand_an_idle_service() -> None:
    """It has no task now, but could not wake."""

    async def scenario(world: Pods) -> None:
        sleepy = {"x-orch": {"routes": [{"host": HOST, "port": 80}], "idle_after": "60s"}}
        await world.api.nodes.edit("node0", lambda spec: spec.annotations.labels.update(disk="ssd"))
        await world.release(web=web(1, placement={"constraints": ["node.labels.disk==ssd"]}) | sleepy)
        await world.release(web=web(2) | sleepy)
        await world.api.nodes.edit("node0", lambda spec: spec.annotations.labels.clear())
        world.requests_per_s = 0
        await asyncio.sleep(180)
        assert not world.pods
        with pytest.raises(orch.FailedPrecondition, match="disk==ssd"):
            await world.api.stacks.rollback("shop")

    simulated(scenario, has_visitors=True)()


@simulated
async def test_a_failed_rollback_is_not_to_be_undone(world: Pods) -> None:
    """The release that the user has just given up is the service's previous one, and has succeeded."""
    await world.release(web=web(1))
    await world.release(web=web(2, "crashes"))
    await world.release(web=web(3))
    await world.api.stacks.rollback("shop", to=2, force=True)
    await world.settle()
    problems = await world.api.cluster.status("shop")
    assert any("Deploy a corrected revision" in each.advice for each in problems)
    assert not [each for each in problems if each.repair or "rollback" in each.command]
