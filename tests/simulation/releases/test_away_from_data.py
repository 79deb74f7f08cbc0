"""A release that places a service away from its data waits, while the old task serves, until the volume is moved."""

from dataclasses import replace

import pytest

from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases import operations as ops
from support.simulation.releases.stacks import File, Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import run

DATABASE = Shape(replicas=1, order="stop-first", volume=True, route=True)
pytestmark = pytest.mark.slow


async def served(world: World) -> list[tuple[str, int]]:
    await world.settle()
    assert "route" in (await world.look()).answering
    sites = [(node, each) for node in world.nodes for each in node.processes.values() if each.role == "site"]
    return [(node.node_id, each.release) for node, each in sites]


async def waits_then_moves(world: World, old: tuple[str, int], new: tuple[str, int]) -> None:
    assert await served(world) == [old]
    (problem,) = [each for each in await world.api.cluster.status() if each.name == world.site]
    assert problem.cause.endswith(f"orch volume move shop_data {new[0]}")
    for accident in (ops.ChangeLeader(), ops.LoseNode(int(old[0][-1])), ops.RestoreNodes(), ops.Wait(30)):
        await accident.run(world)
    assert await served(world) == [old]
    await world.move_volume("shop_data", new[0])
    assert await served(world) == [new]
    assert not await world.api.cluster.status("shop")
    assert not world.facts.stale_starts


@pytest.mark.parametrize("rollback", [ops.RollBackStack(hurry=True), ops.RollBackService(hurry=True)], ids=str)
@pytest.mark.parametrize(
    ("shape", "release"),
    [
        (DATABASE, 1),
        (replace(DATABASE, migration="job"), 2),
        (replace(DATABASE, pod=True), 1),
        (replace(DATABASE, pod=True), 2),
        (replace(DATABASE, order="start-first", idle=True), 2),
    ],
)
def test_a_deploy_and_its_rollback_wait_for_the_move(shape: Shape, release: int, rollback: ops.Operation) -> None:
    """That survives an election and a reboot. With release 1, only the constraint changes."""

    async def scenario() -> None:
        world = World(shape)
        await world.start()
        await ops.Deploy().deploy(world, File(node="node1"))
        result = await ops.Deploy(hurry=True).deploy(world, File(release, node="node2"))
        assert "orch volume move shop_data node2" in result.text
        await waits_then_moves(world, ("node1", 1), ("node2", release))
        await rollback.run(world)
        await waits_then_moves(world, ("node2", release), ("node1", 1))
        await world.finish()

    run(scenario())


def test_a_waiting_release_lets_the_stable_revision_move_and_can_be_withdrawn() -> None:
    """The volume may also go to a node that is eligible for only the stable revision."""

    async def scenario() -> None:
        world = World(DATABASE)
        await world.start()
        await ops.Deploy().run(world)
        await ops.Deploy(hurry=True).deploy(world, File(2, node="node2"))
        assert await served(world) == [("node0", 1)]
        await world.move_volume("shop_data", "node1")
        assert await served(world) == [("node1", 1)]
        before = world.processes
        assert (await ops.RollBackStack().run(world)).status == "done"
        assert world.processes == before
        await world.finish()

    run(scenario())


def test_a_volume_does_not_move_away_from_a_new_revision_that_has_taken_it() -> None:
    """The stable revision may run on the target, but it does not start on data that a later one has written."""

    async def scenario() -> None:
        world = World(DATABASE)
        await world.start()
        await ops.Deploy().run(world)
        await ops.Deploy(hurry=True).deploy(world, File(2, node="node0"))
        await ops.Wait(2).run(world)
        await ops.Pause().run(world)
        assert await served(world) == [("node0", 2)]
        assert "shop_web cannot run on node1" in (await ops.MoveVolume(1).attempt(world)).text
        assert await served(world) == [("node0", 2)]
        await world.finish()

    run(scenario())
