"""Scheduled jobs on a whole manager with simulated agents, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from orch_manager.service_status.task_progress import evaluate_service
from orch_manager.stacks.rollback import diff
from orch_manager.state import task_states
from orch_model.events import describe_event
from orch_model.job_runs import job_runs, outcome_word
from orch_model.status.problems import find_problems
from orch_proto import defaults
from orch_proto.control_pb2 import CHANGE_KIND_UPDATE, ApplyStackRequest, DiffStackRequest, ServiceStatus, UpdateRequest
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, ScheduleConfig, ServiceSpec
from orch_proto.types_pb2 import (
    DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY,
    OBJECT_KIND_NODE,
    OBJECT_KIND_SERVICE,
    OVERLAP_QUEUE,
    OVERLAP_REPLACE,
)
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from support.simulation.cluster import service
from support.simulation.job_harness import JobCluster, job
from support.simulation.notification_harness import GOOD, Outside
from support.simulation.reports import read, snapshot
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


def scheduled(cron: str = "* * * * *", completions: int | None = 1, **settings: int) -> ServiceSpec:
    """A job with a schedule."""
    spec = job(completions)
    spec.schedule.CopyFrom(ScheduleConfig(cron=cron, **settings))  # type: ignore[arg-type]
    return spec


class ScheduleCluster(JobCluster):
    """A cluster with the job ``shop_job``."""

    @property
    def job(self) -> Service:
        return self.store.find(Service, name="shop_job")[0]

    def outcomes(self) -> list[str]:
        return [*map(outcome_word, job_runs(self.job, self.store.find(Task, service_id=self.job.id)))]

    async def next_minute(self) -> None:
        await asyncio.sleep(62 - asyncio.get_running_loop().time() % 60)

    async def act(self, **action: bool) -> None:
        request = UpdateRequest(kind=OBJECT_KIND_SERVICE, id="shop_job", **action)  # type: ignore[arg-type]
        await self.manager.control.objects.update(request)
        await asyncio.sleep(2)

    def problems(self) -> list[str]:
        return [f"{each.summary}: {each.cause}" for each in find_problems(snapshot(self)) if each.kind == "service"]


def simulated(scenario: Callable[[ScheduleCluster], Awaitable[None]]) -> Callable[[], None]:
    """Makes a test of a scenario that begins just after a full minute."""

    async def main() -> None:
        cluster = ScheduleCluster(1, nodes=2)
        await cluster.start()
        try:
            await cluster.next_minute()
            await scenario(cluster)
            assert not cluster.invariants.broken
        finally:
            await cluster.finish()

    return lambda: run(main())


@simulated
async def test_a_deploy_neither_starts_nor_stops_a_run(cluster: ScheduleCluster) -> None:
    """Nothing waits for the first run, a change applies to the next one, and a run is no release of the stack."""
    spec, web = scheduled(), service("web", 1)
    web.depends_on.add(service="shop_job", condition=DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, required=True)
    await cluster.deploy(spec, web)
    await cluster.deploy(spec, web)
    assert [task.service_name for task in cluster.store.all(Task)] == ["shop_web"]
    assert cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_SUCCEEDED
    await cluster.next_minute()
    before = cluster.running()
    spec.task.container.image = "job:2"
    await cluster.deploy(spec, web)
    assert cluster.running() == before
    assert evaluate_service(cluster.job, before).state == ServiceStatus.STATE_CONVERGED
    await cluster.end_programs()
    await cluster.next_minute()
    assert {task.spec.container.image for task in cluster.running()} == {"web:1", "job:2"}
    assert cluster.outcomes() == ["succeeded", "running"]
    assert cluster.store.all(Stack)[0].current.number == 2


@simulated
async def test_a_stack_rollback_undoes_only_the_new_schedule(cluster: ScheduleCluster) -> None:
    """The release before it stays. The diff of that release does not claim to replace tasks."""
    for cron, image in (("@daily", "job:1"), ("@daily", "job:2"), ("@weekly", "job:2")):
        spec = scheduled(cron)
        spec.task.container.image = image
        await cluster.deploy(spec)
    await cluster.manager.control.stacks.apply(ApplyStackRequest(spec={"name": "shop"}, rollback={}))
    assert (cluster.job.spec.schedule.cron, cluster.job.spec.task.container.image) == ("@daily", "job:2")
    (change,) = diff(cluster.store, DiffStackRequest(name="shop", from_release=1)).changes
    assert (change.change, {field.restarts_tasks for field in change.fields}) == (CHANGE_KIND_UPDATE, {False})


@simulated
async def test_a_failure_is_reported_until_a_success(cluster: ScheduleCluster) -> None:
    """Only ``max_attempts`` allows retries. The problem and the event name the run."""
    spec = scheduled("@yearly")
    await cluster.deploy(spec)
    await cluster.act(run=True)
    with pytest.raises(FailedPrecondition, match="run 1 has not ended"):
        await cluster.act(run=True)
    await cluster.end_programs(task_states.FAILED)
    assert (cluster.outcomes(), cluster.running()) == (["failed"], [])
    spec.task.restart.max_attempts = 1
    await cluster.deploy(spec)
    await cluster.act(run=True)
    await cluster.end_programs(task_states.FAILED)
    (problem,) = (each for each in cluster.problems() if "run" in each.partition(":")[0])
    assert problem.startswith("has a failed run: run 1 failed")
    await cluster.end_programs()
    assert (cluster.outcomes(), cluster.problems()) == (["failed", "succeeded"], [])
    events = [describe_event(event) for event in await read(cluster) if event.action.startswith("run ")]
    assert [text.partition(":")[0] for text in events] == [
        *("run 1 is running", "run 1 failed", "run 2 is running", "run 2 succeeded")
    ]


@simulated
async def test_overlaps(cluster: ScheduleCluster) -> None:
    """A run that hangs makes others skip, which is reported; or one waits for it; or it is replaced."""
    await cluster.deploy(scheduled())
    for _ in range(7):
        await cluster.next_minute()
    assert cluster.outcomes() == ["running", "skipped"]
    assert "skips runs" in cluster.problems()[0]
    await cluster.deploy(scheduled(overlap=OVERLAP_QUEUE))
    await cluster.next_minute()
    await cluster.end_programs()
    assert (cluster.outcomes(), cluster.problems()) == (["succeeded", "skipped", "running"], [])
    await cluster.deploy(scheduled(overlap=OVERLAP_REPLACE))
    await cluster.next_minute()
    await cluster.act(restart=True)
    assert cluster.outcomes()[2:] == ["replaced", "replaced", "running"]
    assert [task.job_iteration for task in cluster.running()] == [4]


@simulated
async def test_time_limit(cluster: ScheduleCluster) -> None:
    """It stops all tasks of a global job, but not those that ended in time while there was no leader."""
    await cluster.deploy(scheduled("@yearly", None, timeout_ms=20_000))
    await cluster.act(run=True)
    assert len(cluster.running()) == 2
    await asyncio.sleep(20)
    assert (cluster.outcomes(), cluster.running()) == (["timed out"], [])
    await cluster.act(run=True)
    await cluster.stop()
    await cluster.end_programs()
    await asyncio.sleep(100)
    await cluster.start()
    await asyncio.sleep(60)
    assert cluster.outcomes() == ["timed out", "succeeded"]


@simulated
async def test_a_drain_fails_the_run(cluster: ScheduleCluster) -> None:
    """The task is not started again elsewhere. The drain says so, and the entry says why and after how long."""
    await cluster.deploy(scheduled("@yearly"))
    await cluster.act(run=True)
    node_id = cluster.running()[0].node_id
    request = UpdateRequest(kind=OBJECT_KIND_NODE, id=node_id, spec={"node": {"availability": NODE_AVAILABILITY_DRAIN}})
    _, warnings = await cluster.manager.control.objects.update(request)
    assert warnings == [
        f"the drain stops run 1 of shop_job on {node_id}, and it is not retried; to repeat it: orch job run shop_job"
    ]
    await asyncio.sleep(2)
    (entry,) = cluster.job.job_status.runs
    assert (cluster.outcomes(), cluster.running()) == (["failed"], [])
    assert "drained" in entry.reason
    assert entry.duration_ms >= 2000


@simulated
async def test_an_outage(cluster: ScheduleCluster) -> None:
    """The last due time is made up. The others are announced, and stay reported until one more run has succeeded."""
    await cluster.deploy(scheduled("*/5 * * * *"))
    await cluster.stop()
    await asyncio.sleep(910 - asyncio.get_running_loop().time() % 300)
    await cluster.start()
    outside = Outside(cluster)
    await outside.add(GOOD)
    await asyncio.sleep(35)
    await cluster.end_programs()
    assert cluster.outcomes() == ["missed", "succeeded"]
    await asyncio.sleep(60)
    assert "has missed a run" in str(outside.received[GOOD][0])
    await cluster.act(run=True)
    await cluster.end_programs()
    assert not cluster.problems()


@simulated
async def test_a_failure_is_announced_however_soon_a_run_succeeds(cluster: ScheduleCluster) -> None:
    """Failures that follow each other closely share one message, and so does their end."""
    await cluster.deploy(scheduled("0 0 1 6 *"))
    outside = Outside(cluster)
    await outside.add(GOOD)
    for _ in range(2):
        for state in (task_states.FAILED, task_states.COMPLETE):
            await cluster.act(run=True)
            await cluster.end_programs(state)
        assert not cluster.problems()
        await asyncio.sleep(60)
        assert outside.types() == ["warning"]
    assert "run 1 failed" in outside.received[GOOD][0].body
    await asyncio.sleep(150)
    assert outside.types() == ["warning", "success"]


@simulated
async def test_history_keeps_the_tasks_of_its_runs(cluster: ScheduleCluster) -> None:
    """Both are bounded. A job that is scaled to 0 does not run, and misses nothing."""
    await cluster.deploy(scheduled(completions=2))
    for _ in range(defaults.JOB_RUN_HISTORY + 2):
        await cluster.next_minute()
        await cluster.end_programs()
    await cluster.scale("shop_job", 2)
    kept = [each.number for each in cluster.job.job_status.runs]
    assert sorted(task.job_iteration for task in cluster.store.all(Task)) == sorted(kept * 2)
    await cluster.scale("shop_job", 0)
    await asyncio.sleep(180)
    await cluster.scale("shop_job", 1)
    await asyncio.sleep(2)
    assert cluster.outcomes() == ["succeeded"] * defaults.JOB_RUN_HISTORY


@simulated
async def test_a_change_reaches_a_task_without_a_node(cluster: ScheduleCluster) -> None:
    """Correcting a constraint lets the run continue."""
    spec = scheduled()
    spec.task.placement.constraints.append("node.hostname==nowhere")
    await cluster.deploy(spec)
    await cluster.next_minute()
    await cluster.deploy(scheduled())
    await cluster.end_programs()
    assert cluster.outcomes() == ["succeeded"]


@simulated
async def test_gaining_and_losing_a_schedule(cluster: ScheduleCluster) -> None:
    """A job without a schedule has runs too, and the one in progress survives the new schedule."""
    await cluster.deploy(job(1))
    await cluster.end_programs()
    await cluster.act(run=True)
    assert cluster.outcomes() == ["succeeded", "running"]
    assert cluster.store.all(Stack)[0].current.number == 1
    before = cluster.running()
    await cluster.deploy(scheduled("@yearly"))
    assert (cluster.outcomes(), cluster.running()) == (["running"], before)
    await cluster.deploy(job(1))
    await cluster.end_programs()
    assert cluster.outcomes() == ["succeeded", "replaced", "succeeded"]
    web = service("web", 1)
    web.schedule.cron = "@daily"
    with pytest.raises(InvalidArgument, match="only a job can have a schedule"):
        await cluster.deploy(web)


@simulated
async def test_runs_keep_the_stable_revision_while_a_new_revision_waits(cluster: ScheduleCluster) -> None:
    """A new revision of the job needs the new revision of its dependency. The schedule does not stop meanwhile."""
    spec, db = scheduled(), service("db", 2)
    spec.depends_on.add(service="shop_db", required=True)
    spec.task.container.image = "job:1"
    await cluster.deploy(spec, db)
    spec.task.container.image = db.task.container.image = "job:2"
    db.canary.replicas = 1
    await cluster.deploy(spec, db)
    await cluster.next_minute()
    db.ClearField("canary")
    await cluster.deploy(spec, db)
    await cluster.act(restart=True)
    tasks = sorted(cluster.store.find(Task, service_id=cluster.job.id), key=lambda task: task.spec_version)
    assert [task.spec.container.image for task in tasks] == ["job:1", "job:2"]


@simulated
async def test_nobody_is_told_to_run_a_suspended_job(cluster: ScheduleCluster) -> None:
    """It may have been suspended for a restore, in the middle of a run."""
    await cluster.deploy(scheduled())
    for _ in range(7):
        await cluster.next_minute()
    assert cluster.problems()
    await cluster.scale("shop_job", 0)
    assert not cluster.problems()
