"""A job's task that never started on a lost node starts elsewhere, and never on both."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from orch_manager.state import task_states
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE
from support.simulation.agents import SimulatedAgent
from support.simulation.cluster import stack
from support.simulation.job_harness import JobCluster, job
from support.simulation.virtual_time import run


def once(completions: int | None = 1) -> ServiceSpec:
    spec = job(completions)
    spec.task.restart.condition = RESTART_CONDITION_NONE
    return spec


@asynccontextmanager
async def deployed(spec: ServiceSpec) -> AsyncIterator[JobCluster]:
    cluster = JobCluster(1, nodes=2)
    cluster.behaviour.step_s = 0.5
    await cluster.start()
    try:
        await asyncio.sleep(2)
        await cluster.apply(stack(spec))
        yield cluster
        assert not cluster.invariants.broken
    finally:
        await cluster.finish()


async def cut_off(cluster: JobCluster, state: int) -> SimulatedAgent:
    """Disconnects the first node whose task reaches a state."""
    async with asyncio.timeout(90):
        while True:
            for task in cluster.store.all(Task):
                if state <= task.status.state <= task_states.RUNNING:
                    agent = next(each for each in cluster.agents if each.node_id == task.node_id)
                    agent.connected = False
                    return agent
            await asyncio.sleep(0.03)


def starts(cluster: JobCluster) -> int:
    return sum(agent.starts for agent in cluster.agents)


@pytest.mark.parametrize("variant", ["plain", "schedule", "max_attempts", "grace", "new leader"])
def test_a_task_that_never_started_moves(variant: str) -> None:
    """Its node has it, but starts it neither during the partition nor afterwards."""
    spec = job(1) if variant in ("schedule", "max_attempts") else once()
    if variant == "schedule":
        spec.schedule.cron = "* * * * *"
    elif variant == "max_attempts":
        spec.task.restart.max_attempts = 1
    elif variant == "grace":
        spec.task.disconnect_grace_ms = 3_600_000

    async def scenario() -> None:
        async with deployed(spec) as cluster:
            lost = await cut_off(cluster, task_states.ASSIGNED + 1)
            if variant == "new leader":
                await cluster.stop()
                await cluster.start()
            await asyncio.sleep(100)
            lost.connected = True
            await asyncio.sleep(5)
            assert (lost.starts, starts(cluster), len(cluster.running())) == (0, 1, 1)

    run(scenario())


@pytest.mark.parametrize("reboots", [False, True])
def test_a_task_that_may_have_started_is_not_repeated(*, reboots: bool) -> None:
    """The leader never learns of the start, and a reboot makes the node forget it too."""

    async def scenario() -> None:
        async with deployed(once()) as cluster:
            lost = await cut_off(cluster, task_states.READY)
            await asyncio.sleep(3 if reboots else 60)
            assert (lost.starts, [task.status.state for task in cluster.store.all(Task)]) == (1, [task_states.READY])
            if reboots:
                lost.stop()
            lost.connected = True
            await asyncio.sleep(10)
            assert starts(cluster) == 1

    run(scenario())


def test_a_global_job_runs_on_a_node_that_returns() -> None:
    """The task that it never started has not used up the only attempt."""

    async def scenario() -> None:
        async with deployed(once(None)) as cluster:
            lost = await cut_off(cluster, task_states.ASSIGNED)
            await asyncio.sleep(60)
            assert not lost.starts
            lost.connected = True
            await asyncio.sleep(10)
            assert (starts(cluster), len(cluster.running())) == (2, 2)

    run(scenario())
