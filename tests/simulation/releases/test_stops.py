"""A stopped stack stays stopped whatever happens, and the start continues from there.

`Maintain` checks that nothing runs.
"""

import asyncio
from dataclasses import dataclass

import pytest

import orch
from orch_docker.service_to_docker import service_document
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import RUN_OUTCOME_SKIPPED, Cluster, Service, Task
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases import operations as ops
from support.simulation.releases.operations import Deploy, Maintain
from support.simulation.releases.oracle import Story
from support.simulation.releases.player import play
from support.simulation.releases.pod_harness import Pods, simulated, web
from support.simulation.releases.stacks import Shape, load
from support.simulation.releases.world import World

pytestmark = pytest.mark.slow

SHAPES = [
    Shape(replicas=1, order="stop-first", volume=True, migration="job", schedule=True),
    Shape(replicas="global", migration="one-shot", port=True),
    Shape(route=True, idle=True, autoscale=True, pod=True, migration="job"),
]


def started(story: Story, role: str) -> set[int]:
    return {each.release for each in story.started if each.role == role}


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("meanwhile", [ops.Visit(100), ops.ChangeLeader()], ids=str)
def test_a_start_brings_back_what_ran(shape: Shape, meanwhile: ops.Operation) -> None:
    """A migration that has completed does not run again."""
    story = play(shape, Deploy(), Maintain(meanwhile))
    assert story.last.result.text.endswith("start: done")
    assert (started(story, "site"), started(story, "migration")) == ({1}, set())


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize(("migration", "release"), [("completes", 2), ("fails", 1)])
def test_a_deploy_during_a_stop_is_released_by_the_start(shape: Shape, migration: str, release: int) -> None:
    """The old revision starts only if the migration fails."""
    story = play(shape, Deploy(), Maintain(Deploy(migration=migration)))
    assert (started(story, "site"), started(story, "migration")) == ({release}, {2})
    assert story.last.result.text.endswith("start: done" if release == 2 else "start: failed"), story.last.result.text


@pytest.mark.parametrize("pod", [False, True])
@pytest.mark.parametrize("program", ["good", "crashes"])
def test_a_pruned_service_starts_only_if_the_release_fails(program: str, *, pod: bool) -> None:
    """It has the old revision, which must not meet the new migration."""
    story = play(Shape(migration="job", route=True, pod=pod), Deploy(), Maintain(Deploy(program, rename=True)))
    assert started(story, "site") == ({2} if program == "good" else {1, 2})


def test_a_revision_that_never_succeeded_is_not_stable() -> None:
    story = play(Shape(failure_action="rollback"), Deploy(), Maintain(Deploy("crashes")))
    assert [each.release for each in story.now.of("site")] == [1, 1]


@pytest.mark.parametrize("shape", [Shape(order="stop-first"), *SHAPES[1:]], ids=str)
def test_the_stable_revision_serves_if_the_new_revision_crashes_after_the_start(shape: Shape) -> None:
    story = play(shape, Deploy(), Maintain(Deploy("crashes")))
    assert story.last.result.text.endswith("start: failed")
    assert {each.release for each in story.now.processes} == {1}


@pytest.mark.parametrize(("program", "release"), [("crashes", 2), ("unplaceable", 1)])
def test_the_stable_revision_returns_only_to_a_volume_that_no_new_revision_had(program: str, release: int) -> None:
    assert started(play(SHAPES[0], Deploy(), Maintain(Deploy(program))), "site") == {release}


def test_a_failure_beside_the_stable_revision_still_pauses() -> None:
    assert play(Shape(canary=True), Deploy(), Maintain(Deploy("crashes"))).now.history[2] == "paused"


@simulated
async def test_a_rollback_does_not_strand_a_stopped_service(world: Pods) -> None:
    await world.api.nodes.edit("node0", lambda spec: spec.annotations.labels.update(disk="ssd"))
    await world.release(web=web(1, placement={"constraints": ["node.labels.disk==ssd"]}))
    await world.release(web=web(2))
    await world.api.nodes.edit("node0", lambda spec: spec.annotations.labels.clear())
    await world.api.stacks.stop("shop")
    with pytest.raises(orch.FailedPrecondition, match="disk==ssd"):
        await world.api.stacks.rollback("shop")


@simulated
async def test_a_stopped_stack_keeps_no_tasks(world: Pods) -> None:
    await world.release(web=web(1))
    await world.api.stacks.stop("shop")
    await world.settle()
    assert not world.store.all(Task)


@pytest.mark.parametrize("deploy", [Deploy("unplaceable"), Deploy("crashes", hurry=True)], ids=str)
def test_a_stop_does_not_spread_an_unproven_update(deploy: Deploy) -> None:
    assert [each.release for each in play(Shape(), Deploy(), deploy, Maintain()).now.of("site")] == [1, 1]


def test_an_interrupted_update_can_be_resumed() -> None:
    story = play(Shape(pod=True), Deploy(), Deploy(hurry=True), Maintain(), ops.Resume())
    assert story.now.history[2] == "succeeded"


def test_an_update_that_has_taken_the_data_keeps_its_failure_action() -> None:
    shape = Shape(replicas=1, order="stop-first", failure_action="rollback", health_check=False, volume=True)
    assert play(shape, Deploy(), Deploy("crashes", hurry=True), Maintain()).now.good_sites


def test_a_long_stop_fails_no_update_and_promotes_no_canary() -> None:
    story = play(Shape(canary=True, route=True), Deploy(), Deploy(), Maintain(ops.Wait(660)))
    assert sorted(each.release for each in story.now.of("site")) == [1, 2]
    assert story.now.history[2] == "canary"


@pytest.mark.parametrize("only_site", [False, True])
def test_a_renamed_service_stays_stopped(*, only_site: bool) -> None:
    story = play(Shape(route=True, pod=True), Deploy(), Maintain(Deploy(rename=True), only_site=only_site))
    assert "(stopped)" in story.last.result.text
    assert story.last.result.text.endswith("start: done")


@pytest.mark.parametrize("operation", [Deploy(atomic=True), ops.RunJob()], ids=str)
def test_what_needs_tasks_is_refused(operation: ops.Operation) -> None:
    result = play(Shape(schedule=True), Deploy(), Maintain(operation)).last.result
    assert result.status == "refused"
    assert "orch stack start shop" in result.text


class DeployBehindStoppedMigration(ops.Operation):
    async def run(self, world: World) -> None:
        with pytest.raises(orch.NotFound, match="no service typo"):
            await world.api.stacks.stop("shop", "web", "typo")
        assert not (await world.api.stacks.start("shop", wait=False)).changed
        assert (await world.api.stacks.stop("shop", "migrate")).changed == ("shop_migrate",)
        result = await Deploy().run(world)
        assert result.status == "failed"
        assert "waits for shop_migrate, which is stopped" in result.text
        assert {each.release for each in world.processes.values()} == {1}
        # Docker's client stops waiting at either state.
        for name, state in (("shop_migrate", "completed"), ("shop_web", "paused")):
            assert service_document(world.store.find(Service, name=name)[0], {})["UpdateStatus"]["State"] == state
        assert (await world.api.stacks.start("shop", "shop_migrate")).changed == ("shop_migrate",)


@pytest.mark.parametrize("shape", SHAPES[:2], ids=str)
def test_a_stopped_migration_is_not_skipped(shape: Shape) -> None:
    story = play(shape, Deploy(), DeployBehindStoppedMigration())
    assert started(story, "site") == started(story, "migration") == {2}


@dataclass(frozen=True)
class RestSchedule(ops.Operation):
    after_restore: bool = False

    async def _set_stopped(self, world: World, *, is_stopped: bool) -> None:
        def pause(transaction: Transaction) -> None:
            cluster = transaction.edit(Cluster, "cluster")
            cluster.recovery_mode_since_unix_ms = int(is_stopped)
            transaction.update(cluster)

        if self.after_restore:
            await world.store.update(pause, reason="test")
        else:
            await (world.api.stacks.stop if is_stopped else world.api.stacks.start)("shop", "report")

    async def run(self, world: World) -> None:
        await self._set_stopped(world, is_stopped=True)
        stack = load(world.shape, world.file)
        next(each for each in stack.spec.services if each.HasField("schedule")).schedule.cron = "* * * * *"
        await world.api.stacks.wait_converged(await world.api.stacks.deploy(stack))
        await asyncio.sleep(200)
        assert not world.facts.started
        await self._set_stopped(world, is_stopped=False)
        await asyncio.sleep(60)
        runs = world.store.find(Service, name="shop_report")[0].job_status.runs
        assert [run.number for run in runs if run.outcome != RUN_OUTCOME_SKIPPED] == [1]


@pytest.mark.parametrize("after_restore", [False, True])
def test_a_schedule_rests_and_makes_up_for_nothing(*, after_restore: bool) -> None:
    assert not play(Shape(schedule=True), Deploy(), RestSchedule(after_restore)).now.problems


def test_the_failed_start_of_a_pod_names_its_cause() -> None:
    story = play(Shape(pod=True), Deploy(), Maintain(Deploy("unplaceable")))
    assert "no node meets the placement constraint" in story.last.result.text
