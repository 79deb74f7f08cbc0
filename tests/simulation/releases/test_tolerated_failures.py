"""An update continues past the failures that its configuration tolerates."""

import asyncio

import pytest

from orch_manager.service_status.task_progress import evaluate_service
from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Task
from support.simulation.shop_harness import GLOBAL, NOWHERE, ROLL_BACK, START_FIRST, V2, Cluster, deployed, shop
from support.simulation.virtual_time import run

CONTINUE = "update {failure_action: FAILURE_ACTION_CONTINUE progress_deadline_ms: 3000}"
HALF = "update {max_failure_ratio: 0.5}"
NO_RESTART = "task {restart {condition: RESTART_CONDITION_NONE}}"


def status_of(cluster: Cluster) -> ServiceStatus.State.ValueType:
    return evaluate_service(cluster.web, cluster.store.all(Task)).state


@pytest.mark.parametrize(
    ("mode", "change", "state", "kept"),
    [
        ("", CONTINUE, "COMPLETED", 0),
        (GLOBAL, CONTINUE, "COMPLETED", 0),
        ("", CONTINUE + START_FIRST, "COMPLETED", 3),
        ("", CONTINUE + START_FIRST + NO_RESTART, "COMPLETED", 3),
        ("", HALF, "PAUSED", 1),
        ("", HALF + ROLL_BACK, "ROLLBACK_COMPLETED", 1),
        ("", HALF + ROLL_BACK + NOWHERE, "ROLLBACK_COMPLETED", 1),
    ],
)
@pytest.mark.slow
def test_a_failed_slot_does_not_stall_the_update(mode: str, change: str, state: str, kept: int) -> None:
    """The update reaches its end or its failure action, and is never reported as converged."""

    async def scenario() -> None:
        async with deployed(shop(mode)) as cluster:
            before = set(cluster.running())
            cluster.behaviour.broken_env = "V=2"
            await cluster.deploy(shop(mode + V2 + change))
            assert types.UpdateState.Name(update_state(cluster.web)) == f"UPDATE_STATE_{state}"
            assert len(before.intersection(cluster.running())) == kept
            assert status_of(cluster) != ServiceStatus.STATE_CONVERGED
            if state == "COMPLETED":
                assert "3 of 3 tasks failed" in cluster.web.rollout.update.message
            if NO_RESTART in change:
                assert (status_of(cluster), len(cluster.store.all(Task))) == (ServiceStatus.STATE_FAILED, 6)

    run(scenario())


def test_the_delay_follows_a_failed_slot() -> None:
    """The delay applies and ends, even if the first failure has left the task history by then."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await cluster.deploy(shop(V2 + CONTINUE + "update {delay_ms: 20000}"))
            assert len(cluster.running()) == 2
            await asyncio.sleep(15)
            assert len(cluster.running()) == 1

    run(scenario())


def test_a_rollback_that_continues_past_failures_is_not_a_success() -> None:
    """The rollback ends, and the command line reports that its tasks do not run."""

    async def scenario() -> None:
        tolerant = "rollback {failure_action: FAILURE_ACTION_CONTINUE}"
        async with deployed(shop(V2 + tolerant), shop(tolerant)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await cluster.roll_back()
            assert update_state(cluster.web) == types.UPDATE_STATE_ROLLBACK_COMPLETED
            assert status_of(cluster) == ServiceStatus.STATE_FAILED

    run(scenario())
