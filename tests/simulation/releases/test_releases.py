"""Rollbacks of services and stacks return to what last succeeded, on a whole manager in virtual time."""

import asyncio

import pytest

from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_rpc.errors import FailedPrecondition
from support.simulation.shop_harness import (
    BROKEN,
    LABEL,
    NOWHERE,
    ROLL_BACK,
    V2,
    V3,
    deployed,
    edit,
    environment,
    request,
    shop,
)
from support.simulation.virtual_time import run

CONTINUE = "update {failure_action: FAILURE_ACTION_CONTINUE}"


@pytest.mark.parametrize("failed", [BROKEN, BROKEN + CONTINUE, NOWHERE])
@pytest.mark.parametrize("automatic", [True, False])
@pytest.mark.slow
def test_a_rollback_skips_a_revision_that_never_succeeded(failed: str, *, automatic: bool) -> None:
    """Whether its update paused, continued without a running task or is stuck, a revision is no rollback target."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2)) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(shop(failed))
            await cluster.deploy(shop(V3 + BROKEN + ROLL_BACK * automatic))
            if not automatic:
                await cluster.roll_back()
            assert (environment(cluster), len(cluster.running())) == (["V=2"], 3)
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 2))
            with pytest.raises(FailedPrecondition, match="never succeeded"):
                await request(cluster, rollback=True, force=True)

    run(scenario())


def test_a_first_revision_that_failed_is_no_rollback_target() -> None:
    """The fix for a service that never started cannot be rolled back."""

    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(shop(BROKEN))
            await cluster.deploy(shop(V2))
            with pytest.raises(FailedPrecondition, match="its previous revision never succeeded"):
                await cluster.roll_back()

    run(scenario())


def test_changes_that_replace_no_program_keep_the_step_and_survive_it() -> None:
    """After a scale, a label and a restart, the rollback still changes the program, and only that."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2 + LABEL)) as cluster:
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 5))
            await edit(cluster, lambda spec: spec.annotations.labels.update(team="red"))
            await request(cluster, restart=True)
            await cluster.roll_back()
            assert (environment(cluster), len(cluster.running())) == ([], 5)
            assert dict(cluster.web.spec.annotations.labels) == {"team": "red"}

    run(scenario())


def test_without_an_earlier_program_a_rollback_undoes_the_last_change() -> None:
    """As in Docker's manual, a scale can be rolled back. A restart in between is not repeated."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 5))
            await request(cluster, restart=True)
            tasks = cluster.running().keys()
            await cluster.roll_back()
            assert len(cluster.running()) == len(cluster.running().keys() & tasks) == 3

    run(scenario())


def test_a_failing_restart_pauses() -> None:
    """It does not bring back the release before."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2 + ROLL_BACK)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await request(cluster, restart=True)
            assert (environment(cluster), update_state(cluster.web)) == (["V=2"], types.UPDATE_STATE_PAUSED)

    run(scenario())


def test_an_update_can_be_paused_and_resumed() -> None:
    """A paused update replaces no further task, even if the service is scaled or labelled."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            with pytest.raises(FailedPrecondition, match="no update"):
                await request(cluster, pause=True)
            old = cluster.running().keys()
            await cluster.deploy(shop(V2 + "update {delay_ms: 20000}"))
            await request(cluster, pause=True, wait_s=60)
            await edit(cluster, lambda spec: spec.annotations.labels.update(team="red"))
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 4))
            assert len(old & cluster.running().keys()) == 2
            await request(cluster, resume=True, wait_s=90)
            assert update_state(cluster.web) == types.UPDATE_STATE_COMPLETED

    run(scenario())


@pytest.mark.slow
def test_a_revision_without_replicas_is_not_successful() -> None:
    """It was deployed while the service was scaled to 0 for maintenance, and fails once it has tasks."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2)) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 0))
            await edit(cluster, lambda spec: spec.task.container.env.append("BROKEN=1"))
            await edit(cluster, lambda spec: setattr(spec.mode.replicated, "replicas", 3))
            await edit(cluster, lambda spec: spec.task.container.env.append("FIX=1"))
            await cluster.roll_back()
            assert (environment(cluster), len(cluster.running())) == (["V=2"], 3)

    run(scenario())


def test_a_crash_during_the_delay_fails_the_update() -> None:
    """Otherwise each restart would begin the delay again, and the update would never end."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            await cluster.deploy(shop(V2 + "update {failure_action: FAILURE_ACTION_ROLLBACK delay_ms: 120000}"))
            for agent in cluster.agents:
                agent.end_programs(types.TASK_STATE_FAILED)
            await asyncio.sleep(15)
            assert (environment(cluster), len(cluster.running())) == ([], 3)

    run(scenario())
