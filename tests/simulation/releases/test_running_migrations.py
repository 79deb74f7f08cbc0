"""No deploy or rollback stops a running migration, on a whole manager in virtual time.

A simulated program runs until the test ends it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from google.protobuf import text_format

import orch
from orch._convergence.wait import last_progress
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_proto.control_pb2 import ApplyStackRequest, Spec, StackRollback, UpdateRequest
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLED_BACK, ROLLOUT_PHASE_SUCCEEDED, Service, Stack, Task
from orch_proto.specs_pb2 import StackSource, StackSpec
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, OBJECT_KIND_SERVICE, TaskState
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import ROLL_BACK, VOLUME, Cluster, deployed, request, roll_back
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

JOB = "mode {replicated_job {total_completions: 1}}"
ONE_SHOT = "task {restart {condition: RESTART_CONDITION_NONE}}"
RETRIED_ONE_SHOT = "task {restart {condition: RESTART_CONDITION_ON_FAILURE}}"
of_each_kind = pytest.mark.parametrize("kind", [JOB, ONE_SHOT, RETRIED_ONE_SHOT], ids=["job", "one-shot", "retried"])


def release(number: int, kind: str, name: str = "migrate") -> StackSpec:
    """A web service and the migration that it waits for. An empty `name` leaves the migration out."""
    services = [service("web", 1)]
    if name:
        migration = service(name, 1)
        migration.ClearField("update")
        services[0].depends_on.add(
            service=f"shop_{name}", condition=DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, required=True
        )
        services.append(text_format.Merge(kind, migration))
    for each in services:
        each.task.container.env.append(f"V={number}")
    return stack(*services)


def with_database(number: int, kind: str, database: int) -> StackSpec:
    spec = release(number, kind)
    spec.services[1].depends_on.add(service="shop_db", required=True)
    db = service("db", 1)
    db.task.container.env.append(f"V={database}")
    return stack(*spec.services, db)


def running(cluster: Cluster) -> list[str]:
    """Returns the programs that run on the nodes, such as "web 1"."""
    tasks = (cluster.store.get(Task, key) or Task() for agent in cluster.agents for key in agent.running())
    return sorted(f"{task.service_name.removeprefix('shop_')} {task.spec.container.env[0][2:]}" for task in tasks)


def wait_message(cluster: Cluster, name: str = "migrate") -> str:
    return cluster.store.find(Service, name=f"shop_{name}")[0].rollout.wait.message


def has_succeeded(cluster: Cluster) -> bool:
    return cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_SUCCEEDED


async def end(cluster: Cluster, name: str = "migrate", state: TaskState.ValueType = task_states.COMPLETE) -> None:
    for agent in cluster.agents:
        agent.end_programs(state, service_name=f"shop_{name}")
    await asyncio.sleep(15)


@asynccontextmanager
async def migrating(kind: str, *, atomic_timeout_ms: int = 0) -> AsyncIterator[Cluster]:
    """Release 1 has succeeded, and the migration of release 2 is running."""
    async with deployed(release(1, kind)) as cluster:
        await end(cluster)
        second = ApplyStackRequest(spec=release(2, kind), atomic_timeout_ms=atomic_timeout_ms)
        await cluster.manager.control.stacks.apply(second)
        await asyncio.sleep(15)
        assert running(cluster) == ["migrate 2", "web 1"]
        yield cluster


@of_each_kind
@pytest.mark.parametrize("result", [task_states.COMPLETE, task_states.FAILED], ids=["completes", "is killed"])
def test_the_next_run_starts_when_the_running_one_has_ended(kind: str, result: TaskState.ValueType) -> None:
    """Of the releases that queue up, only the last one runs, and the dependent service waits for that run."""

    async def scenario() -> None:
        async with migrating(kind) as cluster:
            for number in (3, 4, 4):
                await cluster.deploy(release(number, kind))
                assert running(cluster) == ["migrate 2", "web 1"]
                assert "`orch kill shop_migrate.1`" in wait_message(cluster)
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(15)
            starts = sum(agent.starts for agent in cluster.agents)
            await end(cluster, state=result)
            assert running(cluster) == ["migrate 4", "web 1"]
            assert sum(agent.starts for agent in cluster.agents) == starts + 1
            await end(cluster)
            assert running(cluster) == ["web 4"]
            assert has_succeeded(cluster)

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("name", ["migrate", "schema"], ids=["changed", "renamed"])
@pytest.mark.parametrize("is_repeated", [False, True], ids=["at once", "after waiting"])
def test_a_forced_deploy_stops_the_migration(kind: str, name: str, *, is_repeated: bool) -> None:
    """That also works if the same file has already been deployed, and is waiting."""

    async def scenario() -> None:
        async with migrating(kind) as cluster:
            for force in (False, True) if is_repeated else (True,):
                third = ApplyStackRequest(spec=release(3, kind, name), prune=True, force=force)
                await cluster.manager.control.stacks.apply(third)
                await asyncio.sleep(15)
            assert running(cluster) == [f"{name} 3", "web 1"]
            await end(cluster, name)
            assert running(cluster) == ["web 3"]

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("prune", [True, False], ids=["pruned", "kept"])
def test_a_renamed_migration_waits_for_its_old_name(kind: str, *, prune: bool) -> None:
    """That holds even if it takes over the volume, which otherwise makes the old service stop first."""

    async def scenario() -> None:
        async with migrating(kind + VOLUME) as cluster:
            for number in (3, 4):
                renamed = ApplyStackRequest(spec=release(number, kind + VOLUME, "schema"), prune=prune)
                await cluster.manager.control.stacks.apply(renamed)
                await asyncio.sleep(15)
                assert running(cluster) == ["migrate 2", "web 1"]
                assert "`orch service rm shop_migrate`" in wait_message(cluster, "schema")
            await end(cluster)
            assert running(cluster) == ["schema 4", "web 1"]
            assert bool(cluster.store.find(Service, name="shop_migrate")) != prune
            await end(cluster, "schema")
            assert running(cluster) == ["web 4"]

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("number", [1, 3], ids=["same web", "new web"])
def test_a_dropped_migration_is_removed_when_it_has_ended(kind: str, number: int) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await cluster.deploy(release(number, kind, ""))
            assert running(cluster) == ["migrate 2", "web 1"]
            assert not has_succeeded(cluster)
            await end(cluster, state=task_states.FAILED)
            assert running(cluster) == [f"web {number}"]
            assert not cluster.store.find(Service, name="shop_migrate")
            assert has_succeeded(cluster)

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("how", ["stack", "service", "atomic", "run jobs"])
def test_a_rollback_waits_for_a_running_migration(kind: str, how: str) -> None:
    async def scenario() -> None:
        async with migrating(kind, atomic_timeout_ms=20_000 * (how == "atomic")) as cluster:
            if how == "stack":
                await roll_back(cluster)
            elif how == "service":
                await request(cluster, "shop_migrate", rollback=True)
            elif how == "run jobs":
                rollback = ApplyStackRequest(spec=StackSpec(name="shop"), rollback=StackRollback(run_jobs=True))
                await cluster.manager.control.stacks.apply(rollback)
            await asyncio.sleep(15)
            assert running(cluster) == ["migrate 2", "web 1"]
            assert "`orch kill shop_migrate.1`" in wait_message(cluster)
            assert not has_succeeded(cluster)
            await end(cluster)
            if how == "run jobs":
                assert running(cluster) == ["migrate 1", "web 1"]
                await end(cluster)
            assert not wait_message(cluster)
            assert running(cluster) == ["web 1"]
            assert has_succeeded(cluster) == (how != "service")

    run(scenario())


@of_each_kind
@pytest.mark.parametrize(
    ("has_failed", "run_jobs", "way_out"), [(False, False, "rollback"), (True, False, "deploy"), (True, True, "update")]
)
def test_no_new_revision_starts_on_a_migration_that_was_rolled_back(
    kind: str, way_out: str, *, has_failed: bool, run_jobs: bool
) -> None:
    """The dependent service waits until the migration is deployed again, or until the whole stack is rolled back."""

    async def scenario() -> None:
        async with migrating(kind) as cluster:
            if has_failed:
                await end(cluster, state=task_states.FAILED)
            await request(cluster, "shop_migrate", rollback=True, run_jobs=run_jobs)
            if "migrate 2" in running(cluster):
                await end(cluster, state=task_states.FAILED)
            if run_jobs:
                assert running(cluster) == ["migrate 1", "web 1"]
                await end(cluster)
            assert running(cluster) == ["web 1"]
            assert wait_message(cluster, "web") == "waits for shop_migrate, whose update was rolled back"
            assert cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_ROLLED_BACK

            if way_out == "rollback":
                await roll_back(cluster)
                assert running(cluster) == ["web 1"]
                assert not wait_message(cluster, "web")
                assert has_succeeded(cluster)
                return
            if way_out == "deploy":
                await cluster.deploy(release(2, kind))
            else:
                await request(cluster, "shop_migrate", spec=Spec(service=release(2, kind).services[1]))
            assert running(cluster) == ["migrate 2", "web 1"]
            await end(cluster)
            assert running(cluster) == ["web 2"]

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("name", ["shop_migrate", "shop_web"])
def test_a_new_label_does_not_end_the_wait_for_a_rolled_back_migration(kind: str, name: str) -> None:
    """Nor does a restart of the dependent service."""

    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await request(cluster, "shop_migrate", rollback=True)
            await end(cluster, state=task_states.FAILED)
            spec = copy_spec(cluster.store.find(Service, name=name)[0].spec)
            spec.annotations.labels["team"] = "data"
            await request(cluster, name, spec=Spec(service=spec))
            await end(cluster)
            assert running(cluster) == ["web 1"]
            await request(cluster, "shop_web", restart=True)
            assert running(cluster) == ["web 1"]

    run(scenario())


@of_each_kind
def test_a_further_revision_does_not_end_the_wait_for_a_rolled_back_migration(kind: str) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await request(cluster, "shop_migrate", rollback=True)
            await end(cluster, state=task_states.FAILED)
            spec = copy_spec(cluster.web.spec)
            spec.task.container.env[0] = "V=3"
            await request(cluster, spec=Spec(service=spec))
            assert running(cluster) == ["web 1"]
            await cluster.deploy(release(3, kind))
            await end(cluster)
            assert running(cluster) == ["web 3"]

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("how", ["same migration", "new migration", "forced", "rollback"])
def test_a_database_is_not_replaced_under_its_running_migration(kind: str, how: str) -> None:
    async def scenario() -> None:
        async with deployed(with_database(1, kind, 1)) as cluster:
            await end(cluster)
            await cluster.deploy(with_database(2, kind, 2))
            number = 3 if how == "new migration" else 2
            if how == "rollback":
                await roll_back(cluster)
            else:
                for _ in range(2):
                    await cluster.deploy(with_database(number, kind, 3))
            assert running(cluster) == ["db 2", "migrate 2", "web 1"]
            assert "`orch kill shop_migrate.1`" in wait_message(cluster, "db")
            if how == "forced":
                await cluster.manager.control.stacks.apply(
                    ApplyStackRequest(spec=with_database(2, kind, 3), force=True)
                )
                await asyncio.sleep(15)
                assert "db 3" in running(cluster)
            await end(cluster)
            await end(cluster)
            assert running(cluster) == (["db 1", "web 1"] if how == "rollback" else ["db 3", f"web {number}"])
            assert has_succeeded(cluster)

    run(scenario())


def test_the_repair_of_a_database_does_not_wait_for_its_migration() -> None:
    """The migration may be waiting for the database."""

    async def scenario() -> None:
        async with deployed(with_database(1, JOB, 1)) as cluster:
            cluster.behaviour.broken_env = "V=1"
            await end(cluster, "db", task_states.FAILED)
            assert running(cluster) == ["migrate 1"]
            await cluster.deploy(with_database(1, JOB, 2))
            assert running(cluster) == ["db 2", "migrate 1"]

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("run_jobs", [False, True], ids=["skipped", "run again"])
def test_the_client_follows_the_rollback_of_a_migration_to_its_end(kind: str, *, run_jobs: bool) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await end(cluster)
            services = client(cluster).services
            await services.rollback("shop_migrate", run_jobs=run_jobs)
            if run_jobs and kind == JOB:
                progress = await last_progress(services.wait("shop_migrate", timeout_s=60))
                assert progress.outcome is orch.Outcome.TIMED_OUT
            await asyncio.sleep(1)
            await end(cluster)
            progress = await last_progress(services.wait("shop_migrate", timeout_s=60))
            assert progress.outcome in (orch.Outcome.CONVERGED, orch.Outcome.ROLLED_BACK)

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("how", ["restart", "forced update"])
def test_a_restart_warns_that_it_stops_a_running_migration(kind: str, how: str) -> None:
    async def restart(cluster: Cluster) -> str:
        update = UpdateRequest(kind=OBJECT_KIND_SERVICE, id="shop_migrate", restart=how == "restart")
        if not update.restart:
            update.spec.service.CopyFrom(cluster.store.find(Service, name="shop_migrate")[0].spec)
            update.spec.service.task.force_update += 1
        _, warnings = await cluster.manager.control.objects.update(update)
        await asyncio.sleep(15)
        return "\n".join(warnings)

    async def scenario() -> None:
        async with migrating(kind) as cluster:
            before = set(cluster.running())
            assert "stops the running migration shop_migrate" in await restart(cluster)
            assert len(before - set(cluster.running())) == 1
            await end(cluster)
            assert not await restart(cluster)

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("how", ["deploy", "drop", "rollback"])
def test_the_client_says_what_it_waits_for(kind: str, how: str) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            stacks = client(cluster).stacks
            if how == "rollback":
                change = await stacks.rollback("shop")
            else:
                spec = release(3, kind, "migrate") if how == "deploy" else release(1, kind, "")
                change = await stacks.deploy(
                    orch.LoadedStack(spec, (), (), StackSource(), orch.NameSource.COMMAND_LINE), prune=True
                )
            assert any("still running" in each.remark for each in change.changes)
            progress = await last_progress(stacks.wait(change, timeout_s=60))
            assert progress.outcome is orch.Outcome.TIMED_OUT
            assert "still running; to stop it instead" in progress.reasons

    run(scenario())


@of_each_kind
def test_the_client_says_what_the_rollback_of_a_service_waits_for(kind: str) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await request(cluster, "shop_migrate", wait_s=0, rollback=True)
            progress = await last_progress(client(cluster).services.wait("shop_migrate", timeout_s=60))
            assert progress.outcome is orch.Outcome.TIMED_OUT
            assert "`orch kill shop_migrate.1`" in progress.reasons

    run(scenario())


@of_each_kind
@pytest.mark.parametrize("how", ["restart", "stop", "remove", "lose node"])
def test_a_hanging_migration_can_be_ended(kind: str, how: str) -> None:
    async def scenario() -> None:
        async with migrating(kind) as cluster:
            await cluster.deploy(release(3, kind))
            api = client(cluster)
            if how == "restart":
                await api.services.restart("shop_migrate")
            elif how == "stop":
                await api.stacks.stop("shop")
            elif how == "remove":
                await cluster.remove("shop")
            else:
                task = task_states.newest(each for each in cluster.store.all(Task) if "migrate" in each.service_name)
                assert task is not None
                (agent,) = (each for each in cluster.agents if each.node_id == task.node_id)
                cluster.agents.remove(agent)
                agent.connected = False
                agent.stop()
            await asyncio.sleep(120)
            assert running(cluster) == ([] if how in ("stop", "remove") else ["migrate 3", "web 1"])

    run(scenario())


def test_an_update_of_the_service_waits_too() -> None:
    """If the new run then fails, the automatic rollback does not repeat the migration that it has waited for."""

    async def scenario() -> None:
        kind = ONE_SHOT + ROLL_BACK + "update {monitor_ms: 60000}"
        async with deployed(release(1, kind)) as cluster:
            await request(cluster, "shop_migrate", spec=Spec(service=release(2, kind).services[1]))
            assert running(cluster) == ["migrate 1"]
            await end(cluster)
            assert running(cluster) == ["migrate 2"]
            await end(cluster, state=task_states.FAILED)
            assert cluster.store.find(Service, name="shop_migrate")[0].rollout.is_skipped
            assert "migrate 1" not in running(cluster)

    run(scenario())


def test_a_service_that_nobody_awaits_is_replaced_at_once() -> None:
    """Many servers have the restart condition of a one-shot service."""

    async def scenario() -> None:
        async with deployed(*(stack(release(number, RETRIED_ONE_SHOT).services[1]) for number in (1, 2))) as cluster:
            assert running(cluster) == ["migrate 2"]

    run(scenario())
