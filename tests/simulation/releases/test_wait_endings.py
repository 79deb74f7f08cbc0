"""A wait ends in time and with the right outcome, also for unusual services and clocks."""

import asyncio

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_proto.specs_pb2 import ServiceSpec
from support.simulation.client_harness import (
    client,
    virtual_clocks,  # noqa: F401 -- a fixture
)
from support.simulation.shop_harness import BROKEN, GLOBAL, NOWHERE, V2, Cluster, deployed, shop, web_tasks
from support.simulation.virtual_time import LoopClock, run

pytestmark = pytest.mark.slow

HOURLY = (
    "task {restart {delay_ms: 3600000 max_delay_ms: 3600000}} update {monitor_ms: 5000} rollback {monitor_ms: 5000}"
)


async def stack_outcome(cluster: Cluster) -> orch.Outcome | None:
    return (await last_progress(client(cluster).stacks.wait("shop", timeout_s=40))).outcome


async def drain_outcome(cluster: Cluster) -> orch.Outcome | None:
    await client(cluster).nodes.drain("node1")
    return (await last_progress(client(cluster).nodes.follow_drain("node1", timeout_s=40))).outcome


async def complete_programs(cluster: Cluster) -> None:
    while True:
        await asyncio.sleep(2)
        for agent in cluster.agents:
            agent.end_programs(task_states.COMPLETE)


@pytest.mark.parametrize(("mode", "history"), [("", 5), (GLOBAL, 0)])
def test_an_update_reaches_every_periodic_task(mode: str, history: int) -> None:
    """Each run ends before the monitor period does, and the next one is an hour away."""

    def limit_history(transaction: Transaction) -> None:
        edited = copy_of(cluster_of(transaction))
        edited.spec.orchestration.task_history_limit = history
        transaction.stage(edited)

    async def scenario() -> None:
        async with deployed() as cluster:
            await cluster.store.update(limit_history, reason="test")
            programs = asyncio.create_task(complete_programs(cluster))
            for version in ("", V2):
                await cluster.apply(shop(mode + HOURLY + version))
                assert await stack_outcome(cluster) is orch.Outcome.CONVERGED
            live = filter(task_states.should_run, web_tasks(cluster))
            assert [task.spec_version for task in live] == [cluster.web.spec_version] * 3
            services = client(cluster).services
            await services.rollback("shop_web")
            last = await last_progress(services.wait("shop_web", timeout_s=40, rolling_back=True))
            assert last.outcome is orch.Outcome.CONVERGED
            programs.cancel()

    run(scenario())


def test_a_job_without_a_node_excuses_no_crash_loop() -> None:
    """It is not about to start, so further attempts would not help."""

    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            spec = shop(BROKEN)
            job = shop(NOWHERE + "mode {replicated_job {total_completions: 1}}").services[0]
            job.annotations.name = "shop_job"
            job.ClearField("update")
            job.ClearField("rollback")
            spec.services.append(job)
            await cluster.apply(spec)
            assert await stack_outcome(cluster) is orch.Outcome.UNPLACEABLE

    run(scenario())


def test_a_drain_has_no_progress_deadline() -> None:
    """The replacement spends that time waiting for the old task to stop."""

    async def scenario() -> None:
        async with deployed(shop("update {progress_deadline_ms: 3000}")) as cluster:
            cluster.behaviour.stop_s = 8
            assert await drain_outcome(cluster) is orch.Outcome.CONVERGED

    run(scenario())


@pytest.mark.parametrize("node", ["node0", "node1", "node2"])
@pytest.mark.parametrize("paused_s", [1, 60], ids=["the history has the replaced task", "the history is full"])
def test_a_drain_is_not_blamed_for_a_paused_update(node: str, paused_s: int) -> None:
    """The stable replicas move. The new revision was crashing before, wherever its task is."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            pausing = "task {restart {delay_ms: 5000 max_delay_ms: 5000}} update {failure_action: FAILURE_ACTION_PAUSE}"
            await cluster.apply(shop(BROKEN + pausing))
            assert await stack_outcome(cluster) is orch.Outcome.ROLLED_BACK
            await asyncio.sleep(paused_s)
            nodes = client(cluster).nodes
            await nodes.wait_drained((await nodes.drain(node)).value, timeout_s=40)
            serving = [task for task in web_tasks(cluster) if task_states.is_serving(task)]
            stable = [task.node_id for task in serving if task.spec_version != cluster.web.spec_version]
            assert len(stable) == 2
            assert node not in stable

    run(scenario())


@pytest.mark.parametrize("skew_s", [-3600, 3600])
def test_a_drain_sees_crashes_whatever_the_clock_says(skew_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A manager evaluates the drain. The client's clock only says when it began."""

    async def scenario() -> None:
        loop = asyncio.get_running_loop()

        def unix_ms() -> int:
            return LoopClock(loop).unix_ms() + skew_s * 1000

        monkeypatch.setattr("orch._nodes.now_unix_ms", unix_ms)
        async with deployed(shop(BROKEN)) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            assert await drain_outcome(cluster) is orch.Outcome.FAILED

    run(scenario())


def test_a_wait_for_a_container_ends() -> None:
    """The leader has no rollout status for a standalone container."""

    async def scenario() -> None:
        async with deployed() as cluster:
            spec = ServiceSpec(annotations={"name": "box"}, mode={"replicated": {"replicas": 1}})
            spec.task.container.image = "box:1"
            spec.task.standalone.SetInParent()
            spec.standalone_state = task_states.RUNNING
            services = client(cluster).services
            box = (await services.create(spec)).value
            assert (await last_progress(services.wait(box, timeout_s=40))).outcome is orch.Outcome.CONVERGED

    run(scenario())
