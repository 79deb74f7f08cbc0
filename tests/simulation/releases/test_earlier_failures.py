"""A deploy is evaluated on its own attempts, and not on a failure whose cause may be gone."""

import asyncio

import pytest
from google.protobuf import text_format

from orch_manager.state import task_states
from orch_proto.objects_pb2 import ROLLOUT_PHASE_FAILED, ROLLOUT_PHASE_SUCCEEDED, Service, Task
from support.simulation.cluster import stack
from support.simulation.pod_harness import member
from support.simulation.shop_harness import BROKEN, GLOBAL, JOB, deployed, programs, shop, web_tasks
from support.simulation.virtual_time import run

SLOW = "task {restart {delay_ms: 60000}}"


@pytest.mark.parametrize("kind", ["service", "global", "job", "pod", "update"])
def test_a_deploy_tries_again_at_once(kind: str) -> None:
    """The node has rejected the replacements in advance, as it does for a missing subpath of a volume."""
    spec = shop(BROKEN + SLOW + {"global": GLOBAL, "job": JOB}.get(kind, ""))
    if kind == "pod":
        spec = stack(member("web"), text_format.Merge(BROKEN + SLOW, member("side", "web")))

    async def scenario() -> None:
        async with deployed() as cluster:
            if kind == "update":
                await cluster.deploy(shop())
            if kind == "job":  # a deploy starts a new run of a rejected job anyway
                cluster.behaviour.crash_each_s = 0.05
            else:
                cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(spec)
            cluster.behaviour.broken_env, cluster.behaviour.crash_each_s = "", 0
            await cluster.apply(spec)
            for _ in range(100):
                await asyncio.sleep(0.1)
                assert all(each.rollout.phase != ROLLOUT_PHASE_FAILED for each in cluster.store.all(Service))
            assert len(programs(cluster)) == (cluster.web.spec.mode.replicated.replicas or 3) * len(spec.services)
            assert kind == "job" or cluster.web.rollout.phase == ROLLOUT_PHASE_SUCCEEDED

    run(scenario())


def test_the_delay_applies_again_after_that_attempt() -> None:
    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(shop(BROKEN + SLOW))
            await cluster.deploy(shop(BROKEN + SLOW))
            evaluation = cluster.web.rollout.evaluation
            failed = cluster.store.get(Task, evaluation.task_id)
            assert cluster.web.rollout.phase == ROLLOUT_PHASE_FAILED
            assert failed is not None
            assert failed.meta.created_at_unix_ms >= evaluation.since_unix_ms
            live = list(filter(task_states.should_run, web_tasks(cluster)))
            assert [task.meta.created_at_unix_ms < evaluation.since_unix_ms + 5000 for task in live] == [True] * 3

    run(scenario())
