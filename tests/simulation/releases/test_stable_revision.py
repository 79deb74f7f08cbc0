"""What the stable revision keeps, and what it must not take back, while a new revision waits or is paused."""

from contextlib import closing

import pytest

from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.operations import (
    Deploy,
    DeployWorker,
    Drain,
    FollowAdvice,
    LoseNode,
    Operation,
    Pause,
    RollBackService,
    Scale,
    Wait,
)
from support.simulation.releases.oracle import Story
from support.simulation.releases.player import Player, play
from support.simulation.releases.stacks import Program, Shape

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("the stable revision keeps serving")]

DATABASE = Shape(replicas=1, order="stop-first", volume=True, migration="job")


def releases(story: Story) -> list[int]:
    return [each.release for each in story.now.of("site")]


@pytest.mark.parametrize("failure", [Deploy(migration="fails"), Deploy("crashes"), Deploy("unplaceable")], ids=str)
@pytest.mark.parametrize(("event", "replicas"), [(Scale(4), 4), (LoseNode(0), 3), (Drain(0), 3)], ids=str)
def test_the_stable_revision_has_all_replicas(failure: Deploy, event: Operation, replicas: int) -> None:
    """Scaling and healing work as if the failed release had not been deployed."""
    story = play(Shape(replicas=3, migration="job"), Deploy(), failure, event)
    assert [each.release for each in story.now.good_sites] == [1] * replicas


@pytest.mark.parametrize("then", [(), (Deploy(migration="fails"),)], ids=["paused", "waiting"])
def test_an_old_database_returns_only_by_a_rollback(then: tuple[Operation, ...]) -> None:
    """The new revision may have converted the files. That is still known when its tasks have left the history."""
    script = (Deploy(), Deploy("crashes"), *then, Scale(0), Scale(1))
    assert 1 not in releases(play(DATABASE, *script))
    assert releases(play(DATABASE, *script, RollBackService())) == [1]


@pytest.mark.parametrize(("program", "outcome"), [("good", "succeeded"), ("crashes", "failed")])
def test_a_release_that_is_scaled_to_zero_is_decided_once_it_has_tasks(program: Program, outcome: str) -> None:
    """Until then, the service that it prunes keeps serving."""
    script = (Deploy(), Deploy(program, rename=True, hurry=True), Scale(0))
    story = play(Shape(), *script)
    assert (story.now.history[2], releases(story)) == ("in progress", [1, 1])
    assert play(Shape(), *script, Scale(2)).now.history[2] == outcome


def test_a_file_without_replicas_succeeds_after_scaling_to_zero() -> None:
    """That release asks for no tasks, so it has nothing to prove."""
    with closing(Player(Shape())) as player:
        player.do(Deploy("crashes", hurry=True))
        player.do(Scale(0))
        player.story.world.shape = Shape(replicas=0)
        player.do(DeployWorker())
        assert player.story.now.history == {1: "superseded", 2: "succeeded"}


def test_start_first_on_a_volume_is_warned_of_once() -> None:
    story = play(Shape(replicas=1, volume=True), Deploy(), Deploy())
    assert ["both write to volume shop_data" in step.result.text for step in story.steps] == [True, False]


@pytest.mark.parametrize("pod", [False, True])
@pytest.mark.parametrize(
    "pause",
    [(Deploy(migration="fails"),), (Deploy(hurry=True), Pause()), (Deploy("crashes"),)],
    ids=["waits", "paused", "failed"],
)
def test_scaling_succeeds_while_a_rollout_is_paused(pause: tuple[Operation, ...], *, pod: bool) -> None:
    """The command waits for the replicas, not for the new revision."""
    story = play(Shape(replicas=3, migration="job", pod=pod), Deploy(), *pause, Scale(5))
    assert story.last.result.status == "done"


def test_scaling_fails_if_a_slot_of_the_new_revision_is_down() -> None:
    """After a stop-first update has failed, the service does not have the replicas that were asked for."""
    story = play(Shape(order="stop-first"), Deploy(), Deploy("crashes"), Scale(4))
    assert story.last.result.status == "failed"


def test_scaling_does_not_count_an_additional_canary() -> None:
    """After scaling up and down, the paused canary and the stable task have different slots."""
    story = play(Shape(replicas=1, canary=True), Deploy(), Deploy(), Pause(), Scale(3), Scale(1))
    assert story.last.result.status == "done"


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize("event", [LoseNode(1), Drain(1)], ids=str)
def test_a_node_that_goes_during_an_update_does_not_block_it(event: Operation, order: str) -> None:
    """No other node has room for its replica."""
    shape = Shape(replicas=3, one_per_node=True, order=order)
    story = play(shape, Deploy(), Deploy(hurry=True), Wait(1, hurry=True), event)
    assert releases(story) == [2, 2]


def test_a_lost_node_does_not_let_an_untried_revision_take_the_last_replica() -> None:
    story = play(Shape(one_per_node=True), Deploy(), Drain(2), LoseNode(0, hurry=True), Deploy("crashes"))
    assert [each.release for each in story.now.good_sites] == [1]


@pytest.mark.parametrize("first", ["answers 500", "crashes"])
def test_each_attempt_of_a_new_service_is_compared_with_the_old_one_that_stopped_first(first: Program) -> None:
    shape = Shape(replicas=1, order="stop-first", route=True, volume=True)
    story = play(shape, Deploy(), Deploy(first, rename=True), Deploy("answers 500"), Deploy())
    assert [step.result.status for step in story.steps] == ["done", "failed", "failed", "done"]


def test_the_status_advises_the_stacks_rollback_if_a_paused_service_has_none() -> None:
    shape = Shape(replicas=1, order="stop-first", volume=True)
    story = play(shape, Deploy(), Deploy("crashes", rename=True), Deploy("crashes"), FollowAdvice())
    assert releases(story) == [1]
