"""The rules of `find_problems` and `explain` for states that the simulation does not produce."""

import cProfile
import random
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_model.events import FAILED_OVER
from orch_model.labels import NAMESPACE_LABEL
from orch_model.status.explanation import Kind, explain
from orch_model.status.problem import ClusterProblem, Impact, Repair, RepairKind
from orch_model.status.problems import NO_LEADER, Settled, Severity, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_FAILURE, ClusterEvent
from orch_proto.objects_pb2 import Service, Stack, Task, Wait
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_proto.version import VERSION
from support.rollouts import set_update_state
from support.status.snapshots import MINUTE, NOW, by_key, healthy, in_stack, only, restarting


def test_one_or_three_managers_are_well_but_two_are_not() -> None:
    """A single manager is a choice, and two are worse than one."""
    assert find_problems(healthy(1)) == find_problems(healthy(3)) == find_problems(Snapshot(0)) == []
    assert only(healthy(2)).key == "cluster/tolerance"


def test_an_unfinished_upgrade_is_a_warning() -> None:
    """A cluster whose upgrade has not begun is well."""
    snapshot = healthy(3)
    for node in snapshot.nodes.values():
        node.description.engine.version = "0.2.0"
    assert find_problems(snapshot) == []
    for key, cause in (("n2", ": node-1 (0.2.0), node-3 (0.2.0)"), ("n3", ": node-1 (0.2.0)")):
        snapshot.nodes[key].description.engine.version = VERSION
        assert only(snapshot).severity is Severity.WARNING
        assert only(snapshot).cause.endswith(cause)
    snapshot.nodes["n1"].description.engine.version = VERSION
    assert find_problems(snapshot) == []


def test_a_manager_that_cannot_read_the_new_schema_needs_its_upgrade() -> None:
    """A patch release migrates no schema, so it cannot be the reason why a manager is unreachable."""
    snapshot = healthy(3, replicas=0)
    snapshot.info.members[1].reachable, snapshot.info.tolerates = False, 0
    snapshot.nodes["n2"].description.engine.version = "0.2.0"
    for version, command in (("0.3.0.dev0", "orch node upgrade"), ("0.2.1", "orch cluster info")):
        snapshot.nodes["n1"].description.engine.version = version
        assert {each.key: each.command for each in find_problems(snapshot)}["node/n2"] == command


def test_a_manager_that_loses_power_keeps_its_key() -> None:
    """It is unreachable before it is down, and the lack of tolerance follows from it."""
    snapshot = healthy(3, replicas=0)
    snapshot.info.members[1].reachable, snapshot.info.tolerates = False, 0
    expected = [("node/n2", Severity.CRITICAL, ""), ("cluster/tolerance", Severity.WARNING, "node/n2")]
    for state in (objects.NODE_STATE_READY, objects.NODE_STATE_DOWN):
        snapshot.nodes["n2"].status.state = state
        assert [(each.key, each.severity, each.caused_by) for each in find_problems(replace(snapshot))] == expected
    snapshot.info.no_leader_for_ms = 1
    assert [each.key for each in find_problems(snapshot)] == [NO_LEADER, "node/n2"]


def test_a_drained_node_may_be_down() -> None:
    """That is maintenance."""
    snapshot = healthy(replicas=0)
    snapshot.nodes["n3"].status.state = objects.NODE_STATE_DOWN
    snapshot.nodes["n3"].spec.availability = NODE_AVAILABILITY_DRAIN
    assert find_problems(snapshot) == []


@pytest.mark.parametrize(
    ("reason", "state", "key", "cause", "command"),
    [
        (types.FAILURE_REASON_EXIT_CODE, types.TASK_STATE_FAILED, "crash", "exit code 3", "orch logs --tail 20 web"),
        (types.FAILURE_REASON_OOM, types.TASK_STATE_FAILED, "memory", "64 MiB", "--limit-memory 128M web"),
        (types.FAILURE_REASON_UNHEALTHY, types.TASK_STATE_FAILED, "health", "the error", "orch logs"),
        (types.FAILURE_REASON_IMAGE, types.TASK_STATE_REJECTED, "image", "the error", "orch pull web:1"),
        (types.FAILURE_REASON_POLICY, types.TASK_STATE_REJECTED, "rejected", "the error", "orch explain web"),
    ],
)
def test_each_kind_of_failure_has_its_cause_and_command(
    reason: Any, state: Any, key: str, cause: str, command: str
) -> None:
    """The explanation says which failure led to the restart, and when that is due."""
    snapshot = restarting(reason, state)
    problem = only(snapshot)
    assert (problem.key, problem.severity, problem.output) == (f"service/web/{key}", Severity.WARNING, "last words")
    assert "2 of 3 replicas" in problem.summary
    assert cause in problem.cause
    assert command in problem.command
    explanation = explain(snapshot, "service", "s", find_problems(snapshot))
    assert explanation.problems == [problem]
    assert explanation.steps[-2].text.startswith("web.2 replaces task t2, which ended: ")
    assert problem.cause.endswith("; the next attempt is in 5 seconds")
    assert explanation.steps[-1].until_unix_ms == NOW + 5000


def test_a_local_image_is_not_pulled() -> None:
    """A registry may have a stranger's image of the same name."""
    snapshot = restarting(types.FAILURE_REASON_IMAGE, types.TASK_STATE_REJECTED)
    snapshot.tasks["t2"].spec.container.image_digest = "sha256:" + "0" * 64
    assert only(snapshot).command == "orch image ls"


def test_a_failed_update_is_not_resumed() -> None:
    """That would spread the failure, even if there is nothing to roll back to."""
    snapshot = restarting(types.FAILURE_REASON_EXIT_CODE, types.TASK_STATE_FAILED)
    set_update_state(snapshot.services["s"], types.UPDATE_STATE_PAUSED)
    assert [each.command for each in find_problems(snapshot)] == ["orch logs --tail 20 web", "orch explain web"]


def test_a_drain_is_only_named_in_the_advice() -> None:
    """The command must be safe to paste."""
    snapshot = healthy()
    snapshot.nodes["n2"].status.state = objects.NODE_STATE_DOWN
    for has_volume in (False, True):
        if has_volume:
            task = snapshot.tasks["t2"]
            task.node_id, task.status.state = "", types.TASK_STATE_PENDING
            task.refusals.add(filter="ready", volume="data", node_ids=["n2"], node_count=1)
        _, problem = find_problems(replace(snapshot))
        assert problem.command == "orch explain web"
        assert f"`orch node drain {'--force ' * has_volume}node-2`" in problem.advice


def test_the_replaced_tasks_of_a_dead_node_take_one_step() -> None:
    """They all wait for the same thing."""
    snapshot = healthy(replicas=6)
    snapshot.nodes["n2"].status.state = objects.NODE_STATE_DOWN
    for key in ("t2", "t5"):
        snapshot.tasks[key].desired_state = types.TASK_STATE_SHUTDOWN
    (step,) = explain(snapshot, "node", "n2").steps
    assert step.text == "node-2 must still stop 2 old tasks; orch waits for that"


def test_each_outage_is_a_step() -> None:
    """Otherwise a node would become ready before it went down."""
    node = {"kind": types.OBJECT_KIND_NODE, "object_id": "n2", "object_name": "node-2", "level": EVENT_LEVEL_FAILURE}
    events = [ClusterEvent(action="down", timestamp_unix_ms=at_ms, **node) for at_ms in (1, 2)]  # type: ignore[arg-type]
    assert [step.time_unix_ms for step in explain(replace(healthy(), events=events), "node", "n2").steps] == [1, 2, 0]


def test_three_memory_kills_in_an_hour_need_attention() -> None:
    """All replicas run, and the killed tasks are gone."""
    kills = [
        ClusterEvent(
            object_id=f"old{age}",
            failure=types.FAILURE_REASON_OOM,
            timestamp_unix_ms=NOW - age * MINUTE,
            attributes={"service": "web"},
        )
        for age in (70, 50, 30, 20)
    ]
    assert find_problems(replace(healthy(), events=kills[:3])) == []
    assert "3 times" in only(replace(healthy(), events=kills)).cause


def test_a_slow_start_is_a_warning_only_after_a_while() -> None:
    """It is not critical even if no replica runs, because the pull may well finish."""
    snapshot = healthy(replicas=1)
    task = snapshot.tasks["t1"]
    task.status.state, task.status.message, task.meta.created_at_unix_ms = types.TASK_STATE_PREPARING, "pulling", NOW
    assert find_problems(replace(snapshot, now_unix_ms=NOW + 2 * MINUTE)) == []
    problem = only(replace(snapshot, now_unix_ms=NOW + 6 * MINUTE))
    assert (problem.severity, problem.cause) == (Severity.WARNING, "web.1 has not started for 6 minutes: pulling")


def test_the_remaining_rules() -> None:
    """Disks, certificates, etcd, faults, volumes, quotas and replicas without a task."""
    snapshot = healthy()
    snapshot.nodes["n1"].description.problems.append("/var/lib/orch is full")
    snapshot.nodes["n2"].certificate.not_after_unix_ms = NOW + 1440 * MINUTE
    snapshot.nodes["n3"].reconcile_error = "a bug"
    snapshot.info.datastore.findings.add(subject="space", what="full")
    snapshot.info.datastore.findings.add(subject="latency", what="slow", note=True)
    snapshot.info.datastore.full = True
    snapshot.info.unusable_copies.add(id="n1/data", volume="data", node_id="n1")
    task = snapshot.tasks["t1"]
    task.status.state, task.status.unschedulable = types.TASK_STATE_PENDING, True
    task.refusals.add(filter="quota", reason="used up")
    assert [each.key for each in find_problems(snapshot)] == [
        "cluster/etcd/space",
        "node/n1",
        "node/n2/certificate",
        "node/node-3/fault",
        "service/web/quota",
        "volume/n1/data",
    ]
    assert only(replace(healthy(), tasks={})).severity is Severity.CRITICAL


def test_a_task_that_a_copy_keeps_off_its_node_gets_advice_on_the_copy() -> None:
    """Changing the service would not help."""
    snapshot = healthy()
    task = snapshot.tasks["t1"]
    task.status.state, task.status.unschedulable = types.TASK_STATE_PENDING, True
    task.refusals.add(filter="volume", reason="orphaned copy of volume data")
    assert only(snapshot).key == "service/web/volume"


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_container_is_a_problem_only_while_it_should_run(*, is_listed: bool) -> None:
    """Its service is usually not in the snapshot."""
    snapshot = restarting(types.FAILURE_REASON_EXIT_CODE, types.TASK_STATE_FAILED)
    tasks = {key: snapshot.tasks[key] for key in ("t2", "t4")}
    for spec in (snapshot.services["s"].spec.task, *(task.spec for task in tasks.values())):
        spec.standalone.SetInParent()
    snapshot = replace(snapshot, tasks=tasks, services=snapshot.services if is_listed else {})
    assert only(snapshot).key == "container/web/crash"
    tasks["t4"].desired_state = types.TASK_STATE_SHUTDOWN
    assert find_problems(replace(snapshot)) == []


def test_an_object_that_is_gone_is_explained_from_its_events() -> None:
    """The last output is still there."""
    event = ClusterEvent(object_id="gone", object_name="web.1", action="failed", output="last words")
    explanation = explain(replace(healthy(), events=[event]), "task", "gone")
    assert (explanation.name, explanation.state) == ("web.1", "no longer exists")
    assert [(step.text, step.output) for step in explanation.steps] == [("web.1 failed", "last words")]


_TEXTS = ("", "s", "n1", "n2", "t1", "web", "ready", "resource", "quota", "failed", "\x1b[2J {0} '")


def scramble(message: Any, rng: random.Random, share: float) -> None:
    """Gives some fields, at any depth, arbitrary values that often refer to other objects."""
    for field in message.DESCRIPTOR.fields:
        inner = field.message_type
        if field.name == "id" or (inner and inner.GetOptions().map_entry) or rng.random() > (0.7 if inner else share):
            continue
        if inner:
            value = getattr(message, field.name)
            scramble(value.add() if field.is_repeated else value, rng, share)
            continue
        choices = {field.TYPE_STRING: _TEXTS, field.TYPE_BYTES: (b"",), field.TYPE_BOOL: (False, True)}
        numbers = (0, 1, 2, 2**31 - 1, *((NOW - MINUTE, NOW, 2**63 - 1) if field.type == field.TYPE_INT64 else ()))
        value = rng.choice([*field.enum_type.values_by_number] if field.enum_type else choices.get(field.type, numbers))
        if field.is_repeated:
            getattr(message, field.name).append(value)
        else:
            setattr(message, field.name, value)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(), st.sampled_from([0.05, 0.2, 0.6]))
def test_no_objects_cause_an_exception(seed: int, share: float) -> None:
    """Keys are unique, the worst comes first, and causes lead to a root."""
    rng = random.Random(seed)
    snapshot = restarting(types.FAILURE_REASON_OOM, types.TASK_STATE_FAILED)
    snapshot = replace(snapshot, stacks={"s": Stack(id="s")})
    tables = (snapshot.nodes, snapshot.stacks, snapshot.services, snapshot.tasks)
    for item in (snapshot.info, *snapshot.events, *(item for table in tables for item in table.values())):
        scramble(item, rng, share)
    problems = find_problems(snapshot)
    causes = {each.key: each.caused_by for each in problems}
    assert len(causes) == len(problems)
    assert [each.severity for each in problems] == sorted((each.severity for each in problems), reverse=True)
    for key in causes:
        cause = key
        for _ in problems:
            cause = cause and causes[cause]
        assert not cause
    for kind in get_args(Kind):
        for object_id in ("s", "n1", "n2", "t1", "t4", "gone"):
            explain(snapshot, kind, object_id, find_problems(snapshot))


def _calls(snapshot: Snapshot) -> int:
    """Returns how many function calls `find_problems` takes."""
    profile = cProfile.Profile()
    profile.runcall(find_problems, snapshot)
    return sum(entry.callcount for entry in profile.getstats())


def _waiting_chain(length: int) -> Snapshot:
    snapshot = restarting(types.FAILURE_REASON_EXIT_CODE, types.TASK_STATE_FAILED)
    services = dict(snapshot.services)
    for number in range(length):
        service = services[f"d{number}"] = Service(
            id=f"d{number}", rollout={"wait": Wait(message="waits", since_unix_ms=NOW)}
        )
        service.spec.annotations.name = service.id
        service.spec.depends_on.add(service=f"d{number - 1}" if number else "web")
    return replace(snapshot, services=services)


def _restarted_without_room(replicas: int) -> Snapshot:
    snapshot = healthy(replicas=replicas)
    for task in list(snapshot.tasks.values())[::2]:
        task.status.state, task.status.unschedulable, task.node_id = types.TASK_STATE_PENDING, True, ""
        task.refusals.extend([objects.Refusal(filter="ready", node_ids=["n1"]), objects.Refusal(filter="resource")])
    for task in snapshot.tasks.values():
        task.restart_count, task.status.container.started_at_unix_ms = 1, NOW
    return snapshot


@pytest.mark.parametrize("make", [_waiting_chain, _restarted_without_room])
def test_the_cost_grows_linearly(make: Callable[[int], Snapshot]) -> None:
    """Any team member can create these states, and the gateway looks at them on its event loop."""
    assert _calls(make(200)) < 2.2 * _calls(make(100))


def test_a_chain_of_dependencies_follows_from_its_first_link() -> None:
    """Nesting would be as deep as the chain, which the command and the web UI cannot print."""
    assert {each.caused_by for each in find_problems(_waiting_chain(5))} == {"", "service/web/crash"}


def test_a_volume_without_a_usable_copy_is_not_only_offered_for_removal() -> None:
    """After a restore of the managers, the orphaned copy has the latest data."""
    snapshot = healthy()
    snapshot.info.unusable_copies.add(id="n1/data", volume="data", node_id="n1")
    assert "volume create" not in find_problems(snapshot)[0].advice
    snapshot.info.volumes_without_usable_copy.append("data")
    assert "orch volume create --node node-1 data" in find_problems(snapshot)[0].advice


@pytest.mark.parametrize(
    ("source", "volume"),
    [
        ("data-{{ .Task.Slot }}", "data-2"),
        ("data-{{.Task.Slot}}", "data-2-before-restore-20270101-120000"),
        ("{{.Service.Name}}-data", "web-data"),
    ],
)
def test_a_kept_copy_belongs_to_the_stack_that_mounts_it_with_a_placeholder(source: str, volume: str) -> None:
    """Its record names no replica any more. Without a stack, the stack's status and notifications would omit it."""
    snapshot = healthy()
    (service,) = snapshot.services.values()
    service.spec.annotations.labels[NAMESPACE_LABEL] = "shop"
    service.spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source=source)
    snapshot.info.unusable_copies.add(id="n1/data", volume=volume, state=types.VOLUME_COPY_STATE_DIVERGED)
    assert only(snapshot).stack == "shop"


@pytest.mark.parametrize("order", [("web", "dump"), ("dump", "web")])
def test_a_service_without_a_stack_does_not_take_a_volume_from_its_stack(order: tuple[str, str]) -> None:
    """Its problems would leave that stack's status and notifications."""
    services = {name: Service(id=name) for name in order}
    services["web"].spec.annotations.labels[NAMESPACE_LABEL] = "shop"
    for service in services.values():
        service.spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="data")
    assert replace(healthy(), services=services).stack_of_volume("data") == "shop"


def test_a_node_from_a_backup_is_a_problem_until_it_connects() -> None:
    """It is stored as ready, and its tasks as running, although its host may be gone."""
    snapshot = healthy()
    snapshot.nodes["n1"].status.restored = True
    assert [each.summary for each in find_problems(snapshot)] == ["has not connected since the restore"]
    snapshot = healthy()
    snapshot.nodes["n1"].status.restored = True
    snapshot.nodes["n1"].status.state = objects.NODE_STATE_DOWN
    (problem,) = (each for each in find_problems(snapshot) if each.key == "node/n1")
    assert (problem.summary, problem.command) == ("has not connected since the restore", "orch cluster token worker")


def test_new_limits_end_the_wait_for_the_next_crash() -> None:
    """Otherwise a repaired service would stay a problem for twice as long as its last task had run."""
    snapshot = healthy()
    new = snapshot.tasks["t2"]
    old = copy(new)
    old.id, old.desired_state, old.status.state = "old", types.TASK_STATE_SHUTDOWN, types.TASK_STATE_FAILED
    old.running_since_unix_ms = old.status.container.started_at_unix_ms = NOW - 240_000
    old.status.timestamp_unix_ms = old.status.container.finished_at_unix_ms = NOW - 60_000
    new.restart_count, new.status.container.started_at_unix_ms = 2, NOW - 60_000
    snapshot = replace(snapshot, tasks={**snapshot.tasks, "old": old})
    assert find_problems(snapshot)
    new.limits_version = 2
    assert not find_problems(snapshot)


def test_paused_backups_are_not_resumed_while_volumes_are_lost() -> None:
    """The volumes come first."""
    snapshot = healthy()
    snapshot.info.cluster.recovery_mode_since_unix_ms = NOW
    assert only(snapshot).command == "orch backup resume"
    snapshot.info.unusable_copies.add(id="n9/data", volume="data", state=types.VOLUME_COPY_STATE_LOST)
    (paused,) = (each for each in find_problems(snapshot) if each.name == "backups")
    assert "Restore them first" in paused.advice
    assert paused.command == "orch volume ls"


def test_a_single_crash_ends_after_30_seconds() -> None:
    """How long the crashed task had run matters only in a crash loop."""
    snapshot = restarting(types.FAILURE_REASON_EXIT_CODE, types.TASK_STATE_FAILED)
    old, new = snapshot.tasks["t2"], snapshot.tasks["t4"]
    old.running_since_unix_ms = old.status.container.started_at_unix_ms = NOW - 3 * MINUTE
    old.status.timestamp_unix_ms = old.status.container.finished_at_unix_ms = NOW
    new.desired_state = new.status.state = types.TASK_STATE_RUNNING
    new.status.container.started_at_unix_ms = NOW
    assert "has just crashed" in only(replace(snapshot, now_unix_ms=NOW + 29_000)).summary
    assert not find_problems(replace(snapshot, now_unix_ms=NOW + 30_000))


@pytest.mark.parametrize(("code", "remark"), [(129, " (signal 1)"), (192, " (signal 64)")])
def test_the_signal_is_named(code: int, remark: str) -> None:
    """A task that was killed shows the signal beside its exit code."""
    snapshot = restarting(types.FAILURE_REASON_SIGNAL, types.TASK_STATE_FAILED)
    snapshot.tasks["t2"].status.container.exit_code = code
    assert f"exit code {code}{remark};" in only(snapshot).cause


def test_the_notice_of_a_failover_names_only_a_copy_that_exists() -> None:
    """The user may have removed the copy, or its node. The copy that another failover has left lacks those writes."""
    event = ClusterEvent(action=FAILED_OVER, object_name="data", timestamp_unix_ms=NOW, attributes={"node": "n2"})
    snapshot = replace(healthy(), events=[event])
    assert only(snapshot).advice == "This notice ends on its own."
    for node_id in ("n1", "n2"):
        snapshot.info.unusable_copies.add(volume="data", node_id=node_id, state=types.VOLUME_COPY_STATE_DIVERGED)
    (notice,) = (each for each in find_problems(snapshot) if "failed over" in each.summary)
    assert "in the diverged copy on node-2." in notice.advice


def test_a_failed_deploy_is_offered_a_rollback_only_to_a_release_that_worked() -> None:
    """A paused deploy counts as failed if the paused service has no stable revision of its own to return to."""
    snapshot = in_stack(restarting())
    stack, service = snapshot.stacks["k"], snapshot.services["s"]
    stack.current.phase = objects.ROLLOUT_PHASE_FAILED
    assert "stack/shop/deploy" not in by_key(snapshot)
    stack.history.add(number=1, phase=objects.ROLLOUT_PHASE_SUCCEEDED, spec={"services": [service.spec]})
    problem = by_key(snapshot)["stack/shop/deploy"]
    assert (problem.caused_by, problem.command) == ("service/web/crash", "orch rollback shop")
    stack.current.phase = objects.ROLLOUT_PHASE_PAUSED
    set_update_state(service, types.UPDATE_STATE_PAUSED)
    assert "stack/shop/deploy" in by_key(snapshot)
    service.stable_revision = 1
    assert "stack/shop/deploy" not in by_key(snapshot)


def test_only_the_automatic_rollback_of_an_atomic_deploy_is_reported() -> None:
    """If the automatic rollback was refused, the user has rolled back manually, and needs no notice."""
    snapshot = in_stack(healthy())
    stack = snapshot.stacks["k"]
    stack.current.number, stack.current.restored_release = 3, 1
    atomic = stack.history.add(number=2).atomic
    assert not by_key(snapshot)
    atomic.failure.at_unix_ms, atomic.failure.service, atomic.failure.reason = NOW, "web", "it crashed"
    assert (only(snapshot).key, only(snapshot).cause) == ("stack/shop/deploy", "web: it crashed")
    assert not by_key(replace(snapshot, now_unix_ms=NOW + defaults.STATUS_ROLLBACK_MS))
    atomic.refusal = "a secret is missing"
    assert not by_key(snapshot)


def test_only_a_full_etcd_is_critical() -> None:
    """Other findings remain warnings, even while etcd is full."""
    snapshot = healthy()
    for subject in ("space", "latency"):
        snapshot.info.datastore.findings.add(subject=subject)
    for is_full, critical in ((False, []), (True, ["cluster/etcd/space"])):
        snapshot.info.datastore.full = is_full
        assert [key for key, each in by_key(snapshot).items() if each.severity is Severity.CRITICAL] == critical


def test_a_failover_is_reported_after_other_events() -> None:
    """The notice is the only sign that writes were lost. It ends after a fixed time."""
    failover = ClusterEvent(action=FAILED_OVER, object_name="data", timestamp_unix_ms=NOW)
    snapshot = replace(healthy(), events=[ClusterEvent(action="down"), failover])
    assert only(snapshot).name == "data"
    assert not by_key(replace(snapshot, now_unix_ms=NOW + defaults.STATUS_FAILOVER_MS + 1))


def test_ignored_devices_are_reported_only_while_their_node_is_up() -> None:
    """Once the node is down, its outage is the only problem, with the reason that the leader has recorded."""
    snapshot = healthy(replicas=0)
    node = snapshot.nodes["n1"]
    node.description.device_problems.append("gpu.json is invalid")
    assert (only(snapshot).key, only(snapshot).cause) == ("node/n1/cdi", "gpu.json is invalid")
    node.status.state, node.status.message = objects.NODE_STATE_DOWN, "no heartbeat"
    assert (only(snapshot).key, only(snapshot).cause) == ("node/n1", "no heartbeat")


def test_a_diverged_copy_is_told_apart_from_an_orphaned_one() -> None:
    """A diverged copy may have writes that the current copy lacks."""
    snapshot = healthy()
    kept = snapshot.info.unusable_copies.add(volume="data", state=types.VOLUME_COPY_STATE_ORPHANED)
    assert "diverged" not in only(snapshot).summary
    assert only(snapshot).summary.startswith("has an orphaned copy on ")
    kept.state = types.VOLUME_COPY_STATE_DIVERGED
    assert "diverged" in only(snapshot).summary


def test_time_alone_can_bring_a_problem() -> None:
    """A service that is skipped until it changes must not be one whose task is slow to start."""
    service = Service(id="web", spec={"mode": {"replicated": {"replicas": 1}}})
    task = Task(id="1", service_id="web", slot=1, desired_state=types.TASK_STATE_RUNNING)
    snapshot, settled = Snapshot(1, services={"web": service}, tasks={"1": task}), Settled()
    assert not find_problems(snapshot, settled)
    assert find_problems(replace(snapshot, now_unix_ms=3_600_000), settled)


@pytest.mark.parametrize(
    "impact", [None, Impact(None, "all"), Impact(frozenset(), "none"), Impact(frozenset("ab"), "s", "c", "a")]
)
@pytest.mark.parametrize("repair", [None, Repair(RepairKind.START_STACK, "shop")])
def test_a_problem_reaches_the_client_unchanged(impact: Impact | None, repair: Repair | None) -> None:
    """An impact on all stacks differs from one on none."""
    problem = ClusterProblem(
        "key", Severity.CRITICAL, "node", "n", "s", "c", "a", "r", "o", 5, "by", "st", "t", repair=repair, impact=impact
    )
    assert ClusterProblem.from_message(problem.to_message()) == problem
