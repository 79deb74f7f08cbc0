"""What `orch status` says about services that lack replicas, wait for a dependency or have a failed update."""

from dataclasses import replace
from typing import Any

import pytest

from orch_model.status.problem import Repair, RepairKind, Severity
from orch_model.status.problems import Settled, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service
from support.rollouts import set_update_state
from support.status.snapshots import MINUTE, NOW, by_key, healthy, in_stack, only, restarting


def with_waiting_api(snapshot: Snapshot) -> Snapshot:
    """Adds the service `api`, which has just begun to wait for `web`."""
    api = Service(id="api", spec={"annotations": {"name": "api"}, "depends_on": [{"service": "web"}]})
    api.rollout.wait.service, api.rollout.wait.since_unix_ms = "web", NOW
    return in_stack(replace(snapshot, services={**snapshot.services, "api": api}))


def test_tasks_without_their_user_namespace_are_one_warning_of_their_stack() -> None:
    """The warning stays for as long as such a task runs, although its service is otherwise settled."""
    snapshot, settled = in_stack(healthy()), Settled()
    for task in snapshot.tasks.values():
        task.team, task.service_name, task.status.userns_problem = "shop", "web", "the kernel is too old"
    for _ in range(2):
        (problem,) = find_problems(snapshot, settled)
        assert (problem.key, problem.severity, problem.stack) == ("stack/shop/userns", Severity.WARNING, "shop")
        assert problem.cause.endswith("the kernel is too old")


def test_paused_tasks_are_reported_until_they_are_resumed() -> None:
    """The problem is critical once no task of the service does any work."""
    snapshot = healthy()
    snapshot.tasks["t1"].status.paused = True
    (problem,) = find_problems(snapshot)
    assert (problem.key, problem.severity) == ("service/web/paused", Severity.WARNING)
    assert "orch task unpause web.1" in problem.advice
    for is_paused, severities in ((True, [Severity.CRITICAL]), (False, [])):
        for task in snapshot.tasks.values():
            task.status.paused = is_paused
        assert [each.severity for each in find_problems(snapshot)] == severities


def unplaced(**refusal: Any) -> Snapshot:
    """Returns a snapshot in which the scheduler has refused node-2 for the task of slot 2."""
    snapshot = healthy()
    task = snapshot.tasks["t2"]
    task.node_id, task.status.state, task.status.unschedulable = "", types.TASK_STATE_PENDING, True
    task.refusals.add(node_ids=["n2"], node_count=1, **refusal)
    return snapshot


@pytest.mark.parametrize(
    ("change", "keys"),
    [
        (Service(pending_delete=True), []),
        (Service(rollout={"is_skipped": True}), []),
        (Service(stopped_since_unix_ms=NOW), ["stack/shop/stopped"]),
        (Service(stopped_since_unix_ms=NOW, pending_delete=True), []),
    ],
)
def test_a_crash_is_not_reported_for_a_service_that_should_not_run(change: Service, keys: list[str]) -> None:
    """A stopped service only leaves a reminder on its stack."""
    snapshot = in_stack(restarting())
    snapshot.services["s"].MergeFrom(change)
    assert list(by_key(snapshot)) == keys


@pytest.mark.parametrize(
    ("state", "restarts", "word"),
    [
        (types.TASK_STATE_FAILED, 1, "crashed"),
        (types.TASK_STATE_FAILED, 2, "crashing"),
        (types.TASK_STATE_COMPLETE, 1, "exited"),
        (types.TASK_STATE_COMPLETE, 2, "exiting"),
    ],
)
def test_exits_are_counted_from_the_second_one(state: Any, restarts: int, word: str) -> None:
    """The summary tells a single exit from a loop, and a crash from an exit with code 0."""
    snapshot = restarting(state=state)
    snapshot.tasks["t4"].restart_count = restarts
    problem = only(snapshot)
    assert word in problem.summary
    assert (f"{restarts} times" in problem.cause) == (restarts > 1)


@pytest.mark.parametrize("run_ms", [0, 20_000])
def test_a_crash_loop_ends_when_a_task_has_outlasted_its_predecessor_twice(run_ms: int) -> None:
    """Otherwise an application that crashes regularly would be reported as recovered after every restart."""
    snapshot = restarting()
    old, new = snapshot.tasks["t2"], snapshot.tasks["t4"]
    old.status.container.started_at_unix_ms, old.status.container.finished_at_unix_ms = NOW - run_ms, NOW
    new.desired_state = new.status.state = types.TASK_STATE_RUNNING
    new.restart_count, new.status.container.started_at_unix_ms = 2, NOW
    end_ms = NOW + defaults.STATUS_SETTLE_MS + 2 * run_ms
    assert only(replace(snapshot, now_unix_ms=end_ms - 1)).key == "service/web/crash"
    assert not by_key(replace(snapshot, now_unix_ms=end_ms))


def test_a_new_task_is_reported_at_once_if_it_fails_or_loses_its_node() -> None:
    """Only a task that is still starting gets a grace period."""
    snapshot = healthy()
    task = snapshot.tasks["t2"]
    task.meta.created_at_unix_ms, task.status.state = NOW, types.TASK_STATE_REJECTED
    assert only(snapshot).key == "service/web/rejected"
    task.status.state = types.TASK_STATE_PREPARING
    assert not by_key(snapshot)
    snapshot.nodes["n2"].status.state = objects.NODE_STATE_DOWN
    assert by_key(snapshot)["service/web/node"].caused_by == "node/n2"


@pytest.mark.parametrize(
    ("state", "limit_ms", "severity"),
    [
        (types.TASK_STATE_PENDING, defaults.STATUS_UNASSIGNED_MS, Severity.CRITICAL),
        (types.TASK_STATE_ASSIGNED, defaults.STATUS_STARTING_MS, Severity.WARNING),
    ],
)
def test_a_task_gets_more_time_to_start_once_it_has_a_node(state: Any, limit_ms: int, severity: Severity) -> None:
    """The node may have to pull a large image."""
    snapshot = healthy(replicas=1)
    task = snapshot.tasks["t1"]
    task.status.state, task.meta.created_at_unix_ms = state, NOW
    assert not by_key(replace(snapshot, now_unix_ms=NOW + limit_ms - 1))
    problem = only(replace(snapshot, now_unix_ms=NOW + limit_ms))
    assert (problem.key, problem.severity) == ("service/web/slow", severity)


def test_a_task_that_is_not_restarted_is_a_problem_only_if_it_failed() -> None:
    """With the restart condition `none`, an exit with code 0 means that the work is done."""
    snapshot = healthy()
    snapshot.services["s"].spec.task.restart.condition = types.RESTART_CONDITION_NONE
    task = snapshot.tasks["t2"]
    task.desired_state, task.status.state = types.TASK_STATE_SHUTDOWN, types.TASK_STATE_FAILED
    assert (only(snapshot).key, only(snapshot).task_id) == ("service/web/failed", "t2")
    task.restart_count = 2
    assert "3 times" in only(snapshot).cause
    task.status.state = types.TASK_STATE_COMPLETE
    assert not by_key(snapshot)


def test_only_a_global_service_counts_surplus_tasks_as_wanted() -> None:
    """The stable revision of a global service may run on more nodes than its new revision."""
    snapshot = restarting()
    service = snapshot.services["s"]
    service.spec.mode.replicated.replicas = 1
    assert "2 of 1" in only(snapshot).summary
    getattr(service.spec.mode, "global").SetInParent()
    service.global_nodes = 1
    assert "2 of 2" in only(snapshot).summary


@pytest.mark.parametrize(
    ("name", "memory", "cpus", "ending"),
    [
        ("resource", 64 << 20, 0, "reserves 64 MiB)"),
        ("resource", 0, 2, "reserves 2 CPUs)"),
        ("resource", 64 << 20, 2, "reserves 64 MiB and 2 CPUs)"),
        ("resource", 0, 0, "node-2: the reason"),
        ("constraint", 64 << 20, 2, "node-2: the reason"),
    ],
)
def test_reservations_are_named_if_a_node_lacks_room(name: str, memory: int, cpus: int, ending: str) -> None:
    """The user needs the amounts to decide what to lower."""
    snapshot = unplaced(filter=name, reason="the reason")
    reserved = snapshot.tasks["t2"].spec.resources.reservations
    reserved.memory_bytes, reserved.nano_cpus = memory, cpus * 10**9
    assert by_key(snapshot)["service/web/placement"].cause.endswith(ending)


@pytest.mark.parametrize(("name", "cause"), [("ready", "node/n2"), ("lost", "volume/n2/data")])
def test_a_task_without_its_data_is_offered_a_failover_only_with_a_standby(name: str, cause: str) -> None:
    """Without a standby the repair is a restore, whether the volume's node is down or has been removed."""
    snapshot = unplaced(filter=name, volume="data")
    snapshot.nodes["n2"].status.state = objects.NODE_STATE_DOWN
    copy = {"id": "n2/data", "volume": "data", "node_id": "n2"}
    if name == "lost":
        snapshot.info.unusable_copies.add(**copy, state=types.VOLUME_COPY_STATE_LOST)
    problem = by_key(snapshot)["service/web/volume"]
    assert (problem.caused_by, problem.repair) == (cause, Repair(RepairKind.RESTORE_VOLUME, "data"))
    snapshot.info.troubled_volumes.add(copy={**copy, "standby": {"node_id": "n3", "snapshot_id": "a"}})
    assert by_key(snapshot)["service/web/volume"].repair == Repair(RepairKind.FAIL_OVER_VOLUME, "data")


@pytest.mark.parametrize(("name", "way_out"), [("ready", "orch node drain --force"), ("lost", "orch volume rm")])
def test_no_restore_is_offered_for_an_anonymous_volume(name: str, way_out: str) -> None:
    """It cannot have a backup."""
    volume = f"anon-{'a' * 25}-0c0f02b3"
    snapshot = unplaced(filter=name, volume=volume)
    snapshot.nodes["n2"].status.state = objects.NODE_STATE_DOWN
    if name == "lost":
        state = types.VOLUME_COPY_STATE_LOST
        snapshot.info.unusable_copies.add(id=f"n2/{volume}", volume=volume, node_id="n2", state=state)
    problems = by_key(snapshot)
    assert way_out in problems["service/web/volume"].advice
    for problem in problems.values():
        assert "restore" not in problem.advice
        assert problem.repair != Repair(RepairKind.RESTORE_VOLUME, volume)


def test_an_automatic_rollback_is_reported_for_a_while_or_until_the_next_deploy() -> None:
    """A rollback that the user asked for needs no notice."""
    snapshot = in_stack(healthy())
    status = snapshot.services["s"].rollout.update
    set_update_state(snapshot.services["s"], types.UPDATE_STATE_ROLLBACK_COMPLETED)
    status.started_at_unix_ms = NOW
    assert not by_key(snapshot)
    status.is_automatic_rollback = True
    assert only(snapshot).key == "service/web/update"
    assert not by_key(replace(snapshot, now_unix_ms=NOW + defaults.STATUS_ROLLBACK_MS))
    snapshot.stacks["k"].current.deployed_at_unix_ms = NOW + 1
    assert not by_key(snapshot)


def test_a_paused_update_is_offered_a_rollback_only_after_a_failure() -> None:
    """If the user has paused the update, the command resumes it."""
    snapshot = healthy()
    service = snapshot.services["s"]
    set_update_state(service, types.UPDATE_STATE_PAUSED)
    service.previous.phase = objects.ROLLOUT_PHASE_SUCCEEDED
    assert only(snapshot).repair == Repair(RepairKind.ROLL_BACK_SERVICE, "web")
    service.rollout.update.paused_by = "alice"
    assert (only(snapshot).repair, only(snapshot).command) == (None, "orch rollout resume web")


def test_a_failed_migration_has_one_advice_for_the_whole_stack() -> None:
    """Its paused update is not a second problem, whose advice would leave the other services waiting."""
    snapshot = with_waiting_api(restarting())
    del snapshot.tasks["t4"]
    migration = snapshot.services["s"]
    migration.spec.task.restart.condition = types.RESTART_CONDITION_NONE
    snapshot.tasks["t2"].spec.restart.condition = types.RESTART_CONDITION_NONE
    migration.previous.phase = objects.ROLLOUT_PHASE_SUCCEEDED
    set_update_state(migration, types.UPDATE_STATE_PAUSED)
    snapshot.services["api"].spec.depends_on[0].condition = types.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
    problems = by_key(snapshot)
    assert problems.keys() == {"service/web/failed", "service/api/dependency"}
    assert problems["service/web/failed"].command == "orch rollback shop"


def test_every_service_in_a_chain_of_dependencies_is_reported() -> None:
    """A service that waits for a waiting service points to the crash at the start of the chain."""
    snapshot = with_waiting_api(restarting())
    proxy = Service(id="proxy", spec={"annotations": {"name": "proxy"}, "depends_on": [{"service": "api"}]})
    proxy.rollout.wait.since_unix_ms = NOW
    problems = by_key(replace(snapshot, services={**snapshot.services, "proxy": proxy}))
    for key in ("service/api/dependency", "service/proxy/dependency"):
        assert (problems[key].caused_by, problems[key].command) == ("service/web/crash", "orch explain web")


def test_a_long_wait_for_a_healthy_dependency_is_a_warning_except_during_a_canary() -> None:
    """A canary lasts until the user promotes it."""
    snapshot = with_waiting_api(healthy())
    assert not by_key(snapshot)
    later = replace(snapshot, now_unix_ms=NOW + 60 * MINUTE)
    assert (only(later).key, only(later).severity) == ("service/api/dependency", Severity.WARNING)
    later.stacks["k"].current.phase = objects.ROLLOUT_PHASE_CANARY
    assert not by_key(later)


@pytest.mark.parametrize(
    ("change", "key"),
    [
        (Service(stopped_since_unix_ms=NOW), "stack/shop/stopped"),
        (Service(rollout={"wait": {"reason": objects.WAIT_REASON_DATA}}), "service/api/move"),
    ],
)
def test_a_dependency_is_not_blamed_for_a_wait_with_another_reason(change: Service, key: str) -> None:
    """Repairing the dependency would not start the service."""
    snapshot = with_waiting_api(restarting())
    snapshot.services["api"].MergeFrom(change)
    assert set(by_key(snapshot)) == {"service/web/crash", key}


def test_a_waiting_update_says_that_the_stable_revision_stays_in_use() -> None:
    """That is not true of a new service, or of a job that runs once."""
    snapshot = with_waiting_api(restarting())
    api = snapshot.services["api"]
    assert "stable revision" not in by_key(snapshot)["service/api/dependency"].advice
    api.stable_revision, api.revision = 1, 2
    assert "stable revision" in by_key(snapshot)["service/api/dependency"].advice
    api.spec.mode.replicated_job.total_completions = 1
    assert "stable revision" not in by_key(snapshot)["service/api/dependency"].advice


def test_a_rollback_names_the_error_rate_that_caused_it() -> None:
    """A service that is in no pod is not told that its pod failed."""
    snapshot = healthy()
    service = snapshot.services["s"]
    status = service.rollout.update
    set_update_state(snapshot.services["s"], types.UPDATE_STATE_ROLLBACK_COMPLETED)
    status.started_at_unix_ms = NOW
    status.is_automatic_rollback = True
    assert "pod" not in only(snapshot).cause
    service.rollout.evaluation.figures.errors, service.rollout.evaluation.figures.requests = 40, 50
    assert "40 of 50" in only(snapshot).cause


def test_a_scheduled_job_is_reported_if_a_run_fails_or_blocks_the_next() -> None:
    """A run that only just overlaps the next one is tolerated."""
    job = Service(id="s", spec={"annotations": {"name": "dump"}, "schedule": {"cron": "@hourly"}})
    job.spec.mode.replicated_job.total_completions = 1
    snapshot = replace(healthy(replicas=0), services={"s": job})
    run = job.job_status.runs.add(number=1, outcome=objects.RUN_OUTCOME_RUNNING, started_at_unix_ms=NOW - 60 * MINUTE)
    job.job_status.runs.add(outcome=objects.RUN_OUTCOME_SKIPPED, due_unix_ms=NOW)
    assert not by_key(snapshot)
    later = replace(snapshot, now_unix_ms=NOW + defaults.STATUS_STARTING_MS)
    assert "orch service restart dump" in by_key(later)["service/dump/run"].advice
    run.outcome = objects.RUN_OUTCOME_FAILED
    job.job_status.trouble.CopyFrom(run)
    assert "orch job run dump" in by_key(later)["service/dump/run"].advice
