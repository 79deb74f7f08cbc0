"""What `find_problems` says about the states that a real manager produces."""

import asyncio

import pytest

from orch_model.status.problem import Repair, RepairKind
from orch_model.status.problems import Severity
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import (
    FAILURE_ACTION_ROLLBACK,
    MOUNT_TYPE_VOLUME,
    RESTART_CONDITION_NONE,
    TASK_STATE_COMPLETE,
    TASK_STATE_FAILED,
)
from support.simulation.cluster import service, stack
from support.simulation.reports import keys_during, problems
from support.simulation.shop_harness import deployed
from support.simulation.virtual_time import run


def broken(name: str = "web", replicas: int = 3) -> ServiceSpec:
    spec = service(name, replicas)
    spec.task.container.env.append("BROKEN=1")
    spec.update.max_failure_ratio, spec.update.parallelism = 0, 1
    return spec


def test_ordinary_progress_is_no_problem() -> None:
    """An update, scaling and a removal never need attention."""

    async def scenario() -> None:
        async with deployed(stack(service("web", 3))) as cluster:
            newer = service("web", 5)
            newer.task.container.image = "web:2"
            await cluster.apply(stack(newer))
            assert await keys_during(cluster, 5) == {frozenset()}
            await cluster.scale("shop_web", 0)
            assert await keys_during(cluster, 2) == {frozenset()}
            await cluster.remove("shop")
            assert await keys_during(cluster, 2) == {frozenset()}

    run(scenario())


@pytest.mark.slow
def test_a_crash_loop_is_one_steady_problem() -> None:
    """Neither its key nor its severity changes while the tasks briefly run, and it ends when they stay up."""

    async def scenario() -> None:
        async with deployed(stack(service("web", 3))) as cluster:
            severities = set()

            def crash(step: int) -> None:
                severities.update(each.severity for each in problems(cluster).values() if step > 5)
                for agent in cluster.agents if step % 200 == 0 else ():
                    agent.end_programs(TASK_STATE_FAILED)

            assert await keys_during(cluster, 70, crash) == {frozenset({"service/shop_web/crash"})}
            assert severities == {Severity.CRITICAL}
            await asyncio.sleep(90)
            assert not problems(cluster)

    run(scenario())


def test_the_scheduler_names_the_nodes_that_it_refused() -> None:
    """The record is dropped when the task gets a node."""

    async def scenario() -> None:
        async with deployed(stack(service("api", 1))) as cluster:
            web = service("web", 3, memory_mib=600)
            web.task.placement.constraints.append("node.hostname!=node1")
            await cluster.apply(stack(web))
            await asyncio.sleep(5)
            (problem,) = problems(cluster).values()
            assert (problem.severity, problem.summary) == (Severity.WARNING, "has no room (2 of 3 replicas running)")
            assert "node0, node2: insufficient memory (the task reserves 600 MiB)" in problem.cause
            assert "node1: constraint node.hostname!=node1 not met" in problem.cause
            await cluster.apply(stack(service("web", 3, memory_mib=600)))
            await cluster.converge()
            assert not any(task.refusals for task in cluster.store.all(Task) if task.node_id)
            assert not problems(cluster)

    run(scenario())


def test_a_volume_on_a_dead_node_follows_from_that_node() -> None:
    """A service without data moves, and is no problem."""

    async def scenario() -> None:
        db = service("db", 3)
        db.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
        async with deployed(stack(db, service("web", 3))) as cluster:
            cluster.agents[2].connected = False
            await asyncio.sleep(120)
            node, volume = problems(cluster).values()
            assert (node.name, node.severity, volume.caused_by) == ("node2", Severity.CRITICAL, node.key)
            assert "its volume data is on node2, which is down" in volume.cause

    run(scenario())


def test_a_paused_update_and_a_waiting_service_follow_from_the_failure() -> None:
    """The old replicas still serve, so it is only a warning."""

    async def scenario() -> None:
        async with deployed(stack(service("web", 3))) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            front = service("front", 1)
            front.depends_on.add(service="shop_web", required=True)
            await cluster.apply(stack(broken(), front))
            await asyncio.sleep(10)
            found = problems(cluster)
            (cause,) = (each for each in found.values() if not each.caused_by)
            assert (cause.name, cause.severity) == ("shop_web", Severity.WARNING)
            assert found["service/shop_web/update"].repair == Repair(RepairKind.ROLL_BACK_SERVICE, "shop_web")
            assert found["service/shop_web/update"].command == "orch rollback shop_web"
            assert found["service/shop_front/dependency"].caused_by == cause.key

    run(scenario())


def test_an_automatic_rollback_needs_attention_until_the_next_deploy() -> None:
    """All replicas run, but not the revision that was deployed."""

    async def scenario() -> None:
        async with deployed(stack(service("web", 3))) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            spec = broken()
            spec.update.failure_action = FAILURE_ACTION_ROLLBACK
            await cluster.apply(stack(spec))
            await asyncio.sleep(60)
            assert [each.summary for each in problems(cluster).values()] == [
                "was rolled back (3 of 3 replicas running)"
            ]
            await cluster.apply(stack(service("web", 3)))
            await asyncio.sleep(5)
            assert not problems(cluster)

    run(scenario())


@pytest.mark.slow
def test_what_is_not_restarted_is_a_problem_only_if_it_failed() -> None:
    """This holds for jobs and for services."""

    async def scenario(state: int, *, is_job: bool) -> None:
        async with deployed(stack(service("other", 0))) as cluster:
            spec = service("once", 1)
            spec.task.restart.condition = RESTART_CONDITION_NONE
            if is_job:
                spec.mode.replicated_job.total_completions = 1
                spec.ClearField("update")
            await cluster.apply(stack(spec))
            await asyncio.sleep(5)
            for agent in cluster.agents:
                agent.end_programs(state)  # type: ignore[arg-type]
            await asyncio.sleep(600)
            causes = [key for key, each in problems(cluster).items() if not each.caused_by]
            assert causes == ["service/shop_once/failed"] * (state == TASK_STATE_FAILED)

    for state in (TASK_STATE_COMPLETE, TASK_STATE_FAILED):
        run(scenario(state, is_job=False))
        run(scenario(state, is_job=True))
