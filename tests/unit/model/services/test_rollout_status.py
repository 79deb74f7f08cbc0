"""When a release of a service counts as successful."""

from typing import Any

import pytest

from orch_model.services.rollout_status import RolloutInputs, RolloutStatus, evaluate_rollout, has_lasted
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task

NOW = 1_800_000_000_000
MONITOR_MS = 20_000


def updating(**status: Any) -> Service:
    """Returns a service with two replicas, whose revision 2 is replacing the stable revision 1."""
    spec = {"mode": {"replicated": {"replicas": 2}}, "update": {"monitor_ms": MONITOR_MS}}
    update = {"kind": objects.RolloutUpdate.KIND_UPDATE, **status}
    return Service(spec=spec, spec_version=2, revision=2, stable_revision=1, rollout={"update": update})


def running(for_ms: int, spec_version: int = 2, **fields: Any) -> Task:
    task = Task(spec_version=spec_version, running_since_unix_ms=NOW - for_ms, **fields)
    task.desired_state = task.status.state = types.TASK_STATE_RUNNING
    return task


def rollout_status(service: Service, *tasks: Task) -> RolloutStatus:
    return evaluate_rollout(RolloutInputs(service, tasks, lambda _node_id: False, NOW))


@pytest.mark.parametrize(
    ("stage", "for_ms", "phase"),
    [
        (types.CANARY_STAGE_WAITING, MONITOR_MS, objects.ROLLOUT_PHASE_CANARY),
        (types.CANARY_STAGE_WAITING, MONITOR_MS - 1, objects.ROLLOUT_PHASE_IN_PROGRESS),
        (types.CANARY_STAGE_STARTING, MONITOR_MS, objects.ROLLOUT_PHASE_IN_PROGRESS),
    ],
)
def test_canaries_are_ready_once_all_have_started_and_lasted(stage: Any, for_ms: int, phase: Any) -> None:
    """Otherwise `orch deploy` would offer to promote a canary that is about to crash."""
    assert rollout_status(updating(canary=stage), running(for_ms, slot=1)).phase == phase


def test_a_passed_health_check_shortens_the_monitoring_period_only_for_a_canary() -> None:
    """A canary is watched until its promotion anyway."""
    task = running(0, status={"health": {"state": types.HEALTH_STATE_HEALTHY}})
    assert has_lasted(task, updating(canary=types.CANARY_STAGE_WAITING), NOW)
    assert not has_lasted(task, updating(), NOW)
    assert has_lasted(task, updating(), NOW + MONITOR_MS)


def test_a_release_is_evaluated_again_when_its_newest_task_has_lasted() -> None:
    """No task changes at that moment, so nothing else would end the deploy."""
    assert rollout_status(updating(), running(1000, slot=1), running(0, slot=2)).review_at_ms == NOW + MONITOR_MS


def test_a_node_that_a_global_update_has_skipped_counts_only_for_itself() -> None:
    """The release neither waits for a paused node, nor succeeds before the tasks on the other nodes have lasted."""
    service = updating(completed_at_unix_ms=1)
    getattr(service.spec.mode, "global").SetInParent()
    service.global_nodes = 2
    skipped = running(MONITOR_MS, spec_version=1, node_id="paused")
    assert rollout_status(service, skipped, running(0, node_id="a")).phase == objects.ROLLOUT_PHASE_IN_PROGRESS
    assert rollout_status(service, skipped, running(MONITOR_MS, node_id="a")).phase == objects.ROLLOUT_PHASE_SUCCEEDED
