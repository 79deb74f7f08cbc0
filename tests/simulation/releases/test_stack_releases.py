"""A stack's release removes last, and its rollback repeats no work and needs no client."""

import asyncio
import io

import pytest

import orch
from orch._deployments import latest_deployment
from orch_model.services.rollouts import update_state
from orch_proto.control_pb2 import ApplyStackRequest, RemoveRequest
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Secret, Service, Stack
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, UPDATE_STATE_PAUSED, UpdateConfig
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401
from support.simulation.cluster import service
from support.simulation.releases.operations import Deploy
from support.simulation.releases.stacks import Shape
from support.simulation.releases.world import World
from support.simulation.shop_harness import (
    BROKEN,
    JOB,
    LARGE,
    ROLL_BACK,
    V2,
    V3,
    VOLUME,
    Cluster,
    deployed,
    environment,
    roll_back,
    shop,
    with_extras,
)
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow
HOST_PORT = "endpoint {ports {target_port: 80 published_port: 8800 mode: PUBLISH_MODE_HOST}}"


def renamed(spec: StackSpec) -> StackSpec:
    spec.services[0].annotations.name = "shop_site"
    return spec


def names(cluster: Cluster) -> set[str]:
    return {each.spec.annotations.name for each in cluster.store.all(Service)}


def test_a_service_pending_removal_outlives_the_failed_new_service() -> None:
    """It heals with its pruned secret and network, and a rollback takes it back with its tasks."""

    async def scenario() -> None:
        async with deployed(with_extras()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(renamed(shop(BROKEN + ROLL_BACK)))
            await client(cluster).nodes.drain("node0")
            await cluster.manager.control.objects.remove(RemoveRequest(kind=OBJECT_KIND_SERVICE, reference="shop_site"))
            await asyncio.sleep(15)
            tasks = cluster.running()
            assert (cluster.web.is_pending_removal, len(tasks), cluster.counts()) == (True, 3, [2, 1, 1])
            await roll_back(cluster, 1)
            assert (cluster.web.is_pending_removal, cluster.running()) == (False, tasks)

    run(scenario())


@pytest.mark.parametrize("need", ["volume", "host port", "resources", "address", "scheduled runs"])
def test_a_service_stops_first_if_the_new_service_needs_that(need: str) -> None:
    fields = {
        "volume": VOLUME,
        "host port": HOST_PORT,
        "resources": LARGE,
        "scheduled runs": JOB + 'schedule {cron: "@yearly"}',
    }
    spec = shop(fields.get(need, "mode {replicated {replicas: 1}}"))
    if need == "address":
        spec.networks[0].ipam.pools.add(subnet="10.99.0.0/24")
        spec.services[0].task.networks[0].ipv4_address = "10.99.0.50"

    async def scenario() -> None:
        async with deployed(spec) as cluster:
            if need == "host port":
                cluster.stop_checking()  # the invariants allow a port once in the cluster, not once on each node
            response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=renamed(spec), prune=True))
            assert any("stops first" in each.remark and need in each.remark for each in response.changes)
            await asyncio.sleep(15)
            assert names(cluster) == {"shop_site"}
            assert cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_SUCCEEDED

    run(scenario())


def test_a_mere_removal_does_not_wait_for_a_broken_service() -> None:
    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            both = shop(BROKEN)
            both.services.append(service("worker", 1))
            await cluster.deploy(both)
            await cluster.deploy(shop(BROKEN))
            assert names(cluster) == {"shop_web"}

    run(scenario())


@pytest.mark.parametrize("shape", [Shape(migration="job"), Shape(migration="one-shot", waits=False)], ids=str)
@pytest.mark.parametrize("scope", ["stack", "service", "removed"])
@pytest.mark.parametrize("run_jobs", [False, True])
def test_a_rollback_runs_a_migration_only_on_request(shape: Shape, scope: str, *, run_jobs: bool) -> None:
    async def scenario() -> None:
        world = World(shape)
        await world.start()
        for _ in range(2):
            await Deploy().run(world)
        if scope == "removed":
            await world.manager.control.objects.remove(
                RemoveRequest(kind=OBJECT_KIND_SERVICE, reference="shop_migrate")
            )
        world.facts.started.clear()
        if scope == "service":
            await world.api.services.rollback("shop_migrate", run_jobs=run_jobs)
        else:
            await world.api.stacks.rollback("shop", to=1, run_jobs=run_jobs)
        await asyncio.sleep(30)
        assert [each.release for each in world.facts.started if each.role == "migration"] == [1] * run_jobs
        if not run_jobs:
            assert set((await world.history()).values()) <= {"succeeded", "rolled back"}
            assert not [each for each in await world.api.cluster.status("shop") if each.stack]
        await world.finish()

    run(scenario())


def test_a_server_that_never_restarts_returns() -> None:
    async def scenario() -> None:
        never = "task {restart {condition: RESTART_CONDITION_NONE}}"
        async with deployed(shop(never), shop(never + V2)) as cluster:
            await roll_back(cluster)
            assert (environment(cluster), len(cluster.running())) == ([], 3)

    run(scenario())


def test_a_failing_rollback_does_not_return_to_the_abandoned_release() -> None:
    async def scenario() -> None:
        first = shop(V2 + ROLL_BACK)
        first.services[0].ClearField("rollback")
        async with deployed(first, shop(V3)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await roll_back(cluster)
            assert (environment(cluster), update_state(cluster.web)) == (["V=2"], UPDATE_STATE_PAUSED)

    run(scenario())


def test_a_rollback_follows_its_own_settings() -> None:
    async def scenario() -> None:
        async with deployed(shop("rollback {parallelism: 1 delay_ms: 60000}"), shop(V2)) as cluster:
            before = cluster.running()
            await roll_back(cluster)
            assert len(before.keys() & cluster.running()) == 2

    run(scenario())


def test_a_refused_atomic_rollback_is_reported() -> None:
    async def scenario() -> None:
        async with deployed(with_extras()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            spec = shop('task {placement {constraints: "node.id==none"}}')
            spec.services[0].task.container.env.append("V=2")
            (secret,) = cluster.store.all(Secret)
            await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=spec, prune=True, atomic_timeout_ms=5000))
            await cluster.store.update(lambda transaction: transaction.delete(Secret, secret.id), reason="test")
            await asyncio.sleep(15)
            assert "refused" in (await client(cluster).stacks.history("shop"))[0].message
            assert any("refused" in each.summary for each in await client(cluster).cluster.status("shop"))

    run(scenario())


@pytest.mark.parametrize("quota", [3, 1])
def test_an_atomic_rename_stays_within_its_quota(quota: int) -> None:
    """The old service stops first to make room, and returns only if the team may still have it."""

    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.set_team(tasks=3)
            await cluster.deploy(shop())
            spec = renamed(shop(BROKEN + "mode {replicated {replicas: 1}}"))
            request = ApplyStackRequest(spec=spec, prune=True, atomic_timeout_ms=10_000)
            assert any("quota" in each.remark for each in (await cluster.manager.control.stacks.apply(request)).changes)
            await cluster.set_team(tasks=quota)
            await asyncio.sleep(25)
            assert names(cluster) == {"shop_web" if quota == 3 else "shop_site"}
            assert ("quota" in cluster.store.all(Stack)[0].current.atomic.refusal) == (quota == 1)

    run(scenario())


def test_a_monitor_period_alone_is_no_rollback_config() -> None:
    """`orch deploy --monitor` sets one for every service."""

    async def scenario() -> None:
        first = shop("update {parallelism: 1 delay_ms: 60000}")
        first.services[0].rollback.CopyFrom(UpdateConfig(monitor_ms=500))
        async with deployed(first, shop(V2)) as cluster:
            before = cluster.running()
            await roll_back(cluster)
            assert len(before.keys() & cluster.running()) == 2

    run(scenario())


def test_an_atomic_release_that_has_succeeded_awaits_no_rollback() -> None:
    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            stacks = client(cluster).stacks
            loaded = orch.load_stack(io.BytesIO(b"services: {web: {image: web}}"), name="shop")._replace(spec=shop(V2))
            assert (await stacks.deploy(loaded, atomic_timeout_s=60)).is_atomic
            await asyncio.sleep(30)
            assert not (await stacks.deploy(loaded, atomic_timeout_s=60)).is_atomic
            assert not latest_deployment(await stacks.get("shop")).is_atomic

    run(scenario())
