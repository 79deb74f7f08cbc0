"""When the new task of a start-first rollout displaces the old one, if no health check vouches for it."""

import asyncio

import pytest

from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.operations import Deploy, Drain, LoseNode, Operation, Pause, RestoreNodes
from support.simulation.releases.player import play
from support.simulation.releases.pod_harness import Entry, Pods, entry, side, simulated, web
from support.simulation.releases.stacks import Shape

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_clocks")]


def unchecked(release: int, program: str = "good", *, replicas: int = 1) -> Entry:
    config = {"order": "start-first", "monitor": "60s", "parallelism": 0}
    return entry("site", release, program) | {"deploy": {"replicas": replicas, "update_config": config}}


@simulated
async def test_a_failed_new_revision_leaves_the_slot_to_the_old_task(world: Pods) -> None:
    """It does not keep restarting beside it, where it would get requests. A second deploy tries again."""
    await world.release(web=unchecked(1))
    before = set(world.processes)
    for _ in range(2):
        assert await world.release(web=unchecked(2, "crashes late")) == "failed"
        assert sum(each.release == 2 for each in world.facts.started) == 1
        world.facts.started.clear()
        await asyncio.sleep(120)
        assert (set(world.processes), world.facts.started) == (before, [])
        [problem] = await world.api.cluster.status("shop")
        assert problem.command == "orch rollback shop_web"
        assert problem.task_id, "the status must still show the crash"


@simulated
async def test_added_replicas_do_not_vouch_for_a_new_revision(world: Pods) -> None:
    """They run between their crashes, but none has lasted."""
    await world.release(web=unchecked(1))
    before = set(world.processes)
    assert await world.release(web=unchecked(2, "crashes late", replicas=4)) == "failed"
    assert before <= set(world.processes)


@simulated
async def test_the_old_pod_stays_until_the_new_sidecar_has_lasted(world: Pods) -> None:
    """The health of the main service is not enough."""
    await world.release(web=web(1, replicas=1), side=side(1))
    assert await world.release(web=web(2, replicas=1), side=side(2, "crashes late")) == "failed"
    assert world.pods == ["11"]
    assert sum(each.program == "crashes late" for each in world.facts.started) == 1


@simulated
async def test_two_writers_do_not_overlap_for_the_monitor_period(world: Pods) -> None:
    """That also holds for a sidecar's bind mount."""
    writer = {"volumes": ["/srv/db:/data"], "deploy": {"update_config": {"order": "start-first"}}}
    await world.release(web=unchecked(1), side=side(1) | writer)
    release = asyncio.create_task(world.release(web=unchecked(2), side=side(2) | writer))
    await asyncio.sleep(10)
    assert world.pods == ["22"]
    assert await release == "done"


@simulated
async def test_a_drain_does_not_wait_for_the_monitor_period(world: Pods) -> None:
    """Both tasks of the slot are on the drained node, so neither can take over from the other."""
    for node in world.nodes[1:]:
        await world.api.nodes.drain(node.node_id)
    await world.release(web=unchecked(1))
    release = asyncio.create_task(world.release(web=unchecked(2)))
    await asyncio.sleep(5)
    assert world.pods == ["1", "2"]
    await world.api.nodes.activate("node1")
    await world.api.nodes.drain("node0")
    await asyncio.sleep(15)
    assert (world.pods, world.nodes[0].processes) == (["2"], {})
    assert await release == "done"


def test_a_crash_during_a_users_pause_stops_the_new_task() -> None:
    """It would get requests between its crashes for as long as the pause lasts."""
    story = play(Shape(replicas=1, health_check=False), Deploy(), Deploy("crashes late", hurry=True), Pause())
    assert [each.release for each in story.started] == [2]
    assert any("exit status 1" in each.cause for each in story.now.problems)


@pytest.mark.parametrize("absence", [Drain(0), LoseNode(0)], ids=str)
def test_a_node_returns_to_the_revision_that_it_had(absence: Operation) -> None:
    """The new revision's stopped task is the slot's newest task, but has never had the slot."""
    story = play(
        Shape(replicas="global", health_check=False), Deploy(), Deploy("crashes late"), absence, RestoreNodes()
    )
    assert len(story.now.good_sites) == 3


@simulated
async def test_a_sidecar_that_is_not_restarted_has_not_lasted(world: Pods) -> None:
    """The new pod has nothing left but its healthy main task."""
    await world.release(web=web(1, replicas=1), side=side(1))
    assert await world.release(web=web(2, replicas=1), side=side(2, "crashes late") | {"restart": "no"}) == "failed"
    assert world.pods == ["11"]


@simulated
async def test_a_crashing_sidecar_does_not_stall_a_rollout_that_continues(world: Pods) -> None:
    """With `failure_action: continue`, the user has asked for the new revision in every slot."""
    await world.release(web=web(1), side=side(1))
    await world.release(web=web(2, action="continue"), side=side(2, "crashes late"))
    await asyncio.sleep(120)
    assert [pod[0] for pod in world.pods] == ["2"] * 3
