"""What blocks an update, and what must not."""

import asyncio

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_manager.state import task_states
from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import StackSource
from support.simulation.client_harness import (
    client,
    virtual_clocks,  # noqa: F401 -- a fixture
)
from support.simulation.cluster import service
from support.simulation.shop_harness import (
    GLOBAL,
    LABEL,
    LARGE,
    NOWHERE,
    ONE_PER_NODE,
    ROLL_BACK,
    START_FIRST,
    V2,
    V3,
    Cluster,
    History,
    deployed,
    edit,
    request,
    shop,
    web_tasks,
)
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

FOUR = "mode {replicated {replicas: 4}}"
WATCHFUL = "update {monitor_ms: 20000}"


def serving(cluster: Cluster) -> list[str]:
    """Returns the environments of the tasks that serve."""
    return sorted("".join(task.spec.container.env) for task in web_tasks(cluster) if task_states.is_serving(task))


@pytest.mark.parametrize("order", ["", START_FIRST])
@pytest.mark.parametrize("limit", [ONE_PER_NODE, LARGE])
def test_a_replica_without_a_node_blocks_no_other(limit: str, order: str) -> None:
    """The others are updated one at a time, again and again. Only then does the deploy report the missing one."""

    async def scenario() -> None:
        fields = FOUR + limit + order + ROLL_BACK + "update {monitor_ms: 5000}"
        async with deployed(shop(fields)) as cluster:
            history = History(cluster)
            for version, environment in ((V2, "V=2"), (V3, "V=3")):
                await cluster.apply(shop(fields + version))
                last = await last_progress(client(cluster).stacks.wait("shop"))
                assert (last.outcome, serving(cluster)) == (orch.Outcome.UNPLACEABLE, [environment] * 3)
            assert history.fewest_serving == 2

    run(scenario())


def test_revisions_that_fit_nowhere_cost_one_replica() -> None:
    """The replica that the first one has left without a node does not let the second one take another."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2 + NOWHERE), shop(V3 + NOWHERE)) as cluster:
            assert len(serving(cluster)) == 2

    run(scenario())


@pytest.mark.parametrize("mode", ["", GLOBAL])
def test_the_first_batch_is_monitored_before_the_next(mode: str) -> None:
    """Without a health check, an early crash would otherwise find all replicas replaced. Later batches do not wait."""

    async def scenario() -> None:
        async with deployed(shop(mode), shop(mode + V2 + WATCHFUL)) as cluster:
            assert serving(cluster).count("V=2") == 1
            await asyncio.sleep(10)
            assert serving(cluster) == ["V=2"] * 3

    run(scenario())


@pytest.mark.parametrize("change", ["", LABEL, "update {parallelism: 2}"])
def test_no_deploy_resumes_what_was_paused_manually(change: str) -> None:
    """Neither does Docker's client, which sends each service's spec. The command in the warning does."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2 + WATCHFUL)) as cluster:
            await request(cluster, pause=True)
            spec = shop(V2 + WATCHFUL + change)
            spec.services.append(service("db", 1))
            loaded = orch.LoadedStack(spec, (), (), StackSource(), orch.NameSource.COMMAND_LINE)
            assert "orch rollout resume shop_web" in "".join((await client(cluster).stacks.deploy(loaded)).warnings)
            await edit(cluster, lambda _: None)
            assert update_state(cluster.web) == types.UPDATE_STATE_PAUSED
            await request(cluster, resume=True)
            assert serving(cluster) == ["V=2"] * 3

    run(scenario())
