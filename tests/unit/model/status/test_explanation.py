"""Which events, waits and problems `orch explain` shows for an object."""

from dataclasses import replace
from typing import Any

from orch_model.status.explanation import Step, explain
from orch_model.status.problems import NO_LEADER, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE, EVENT_LEVEL_FAILURE, ClusterEvent
from orch_proto.objects_pb2 import NODE_STATE_DOWN
from support.rollouts import set_update_state
from support.status.snapshots import MINUTE, NOW, healthy, in_stack, restarting


def steps_of_web(snapshot: Snapshot) -> list[Step]:
    return list(explain(replace(snapshot), "service", "s").steps)


def event(at_ms: int, kind: Any, object_id: str, **fields: Any) -> ClusterEvent:
    fields = {"level": EVENT_LEVEL_CHANGE, **fields}
    return ClusterEvent(timestamp_unix_ms=at_ms, kind=kind, object_id=object_id, **fields)


def test_a_service_is_explained_by_the_events_that_concern_it() -> None:
    """These are its own, those of its tasks and nodes since its creation, and the deploys that changed it."""
    snapshot = in_stack(healthy(replicas=1))
    snapshot.services["s"].meta.created_at_unix_ms = 10
    shown = [
        event(10, types.OBJECT_KIND_STACK, "k", action="deployed", index=1),
        event(11, types.OBJECT_KIND_SERVICE, "s", index=1),
        event(12, types.OBJECT_KIND_TASK, "removed", attributes={"service": "web"}),
        event(13, types.OBJECT_KIND_NODE, "n1"),
    ]
    hidden = [
        event(9, types.OBJECT_KIND_NODE, "n1"),
        event(20, types.OBJECT_KIND_NODE, "n2"),
        event(21, types.OBJECT_KIND_STACK, "k", action="deployed", index=2),
        event(22, types.OBJECT_KIND_TASK, "other", attributes={"service": "db"}),
    ]
    steps = steps_of_web(replace(snapshot, events=shown + hidden))
    assert [step.time_unix_ms for step in steps] == [10, 11, 12, 13]


def test_a_crash_loop_does_not_push_the_deploy_out_of_the_explanation() -> None:
    """Repeated failures are counted in one step, at the time of the last failure."""
    crashes = [event(NOW + n, types.OBJECT_KIND_TASK, "t1", level=EVENT_LEVEL_FAILURE) for n in range(30)]
    deploy, crash = steps_of_web(replace(in_stack(healthy()), events=crashes))
    assert "release 2" in deploy.text
    assert "30 times" in crash.text
    assert crash.time_unix_ms == NOW + 29


def test_an_explanation_omits_other_objects_problems_except_a_missing_leader() -> None:
    """Without a leader, the rest of the explanation may be out of date."""
    snapshot = restarting()
    snapshot.info.no_leader_for_ms = 1
    assert [each.key for each in explain(snapshot, "node", "n1", find_problems(snapshot)).problems] == [NO_LEADER]
    assert [each.key for each in explain(snapshot, "task", "t4", find_problems(snapshot)).problems] == [
        NO_LEADER,
        "service/web/crash",
    ]


def test_a_long_list_of_waits_says_how_many_it_omits() -> None:
    """The listed and the omitted tasks add up to all that are starting."""
    snapshot = healthy(replicas=40)
    for task in snapshot.tasks.values():
        task.status.state = types.TASK_STATE_PREPARING
    *listed, rest = steps_of_web(snapshot)
    assert f" {40 - len(listed)} more" in rest.text


def test_only_an_autoscaled_service_explains_its_replica_count() -> None:
    """The step has the limits and the leader's latest reason."""
    snapshot = replace(healthy(), autoscaling={"s": "the reason"})
    assert steps_of_web(snapshot) == []
    config = snapshot.services["s"].spec.autoscale
    config.min_replicas, config.max_replicas = 2, 5
    (step,) = steps_of_web(snapshot)
    assert step.text.endswith("2 to 5 replicas: the reason")


def test_a_task_that_is_only_waiting_is_not_shown_as_an_event() -> None:
    """A step with a time is printed as part of the past."""
    snapshot = replace(restarting(), events=[])
    snapshot.tasks["t2"].status.timestamp_unix_ms = NOW
    snapshot.nodes["n1"].status.state = NODE_STATE_DOWN
    snapshot.tasks["t3"].desired_state = types.TASK_STATE_SHUTDOWN
    assert [(step.time_unix_ms, step.text.split()[0]) for step in steps_of_web(snapshot)] == [
        (NOW, "web.2"),  # has failed
        (0, "web.1"),  # is unreachable
        (0, "web.2"),  # replaces the failed task
        (0, "web.2"),  # waits for its restart delay
        (0, "web.3"),  # is stopping
    ]


def test_a_task_that_has_no_node_is_explained_once_for_all_replicas() -> None:
    """The scheduler's reasons are the same for each replica."""
    snapshot = healthy(replicas=2)
    for task in snapshot.tasks.values():
        task.node_id, task.status.state = "", types.TASK_STATE_PENDING
        task.refusals.add(filter="resource", reason="the reason", node_ids=["n1"], node_count=1)
    steps = steps_of_web(snapshot)
    assert ["node-1: the reason" in step.text for step in steps] == [False, True, False]
    assert {step.time_unix_ms for step in steps} == {0}


def test_an_update_shows_the_timers_that_are_still_running() -> None:
    """The delay and the monitoring period both begin when the newest task starts to run."""
    snapshot = healthy()
    service, task = snapshot.services["s"], snapshot.tasks["t1"]
    set_update_state(service, types.UPDATE_STATE_UPDATING)
    service.rollout.update.started_at_unix_ms = NOW
    service.spec.update.delay_ms, service.spec.update.monitor_ms = MINUTE, 2 * MINUTE
    task.meta.created_at_unix_ms = task.running_since_unix_ms = NOW
    assert [step.until_unix_ms for step in steps_of_web(snapshot)] == [0, NOW + MINUTE, NOW + 2 * MINUTE]
    later = replace(snapshot, now_unix_ms=NOW + MINUTE)
    assert [(step.time_unix_ms, step.until_unix_ms) for step in steps_of_web(later)] == [(0, 0), (0, NOW + 2 * MINUTE)]


def test_the_old_tasks_of_a_dead_node_are_counted_and_not_called_crashes() -> None:
    """A task that was moved off a node has not been restarted."""
    snapshot = replace(restarting(state=types.TASK_STATE_RUNNING), events=[])
    snapshot.nodes["n2"].status.state = NODE_STATE_DOWN
    new = snapshot.tasks["t4"]
    new.node_id, new.restart_count, new.not_before_unix_ms = "n1", 0, 0
    new.desired_state = new.status.state = types.TASK_STATE_RUNNING
    (step,) = steps_of_web(snapshot)
    assert "1 old task" in step.text


def test_a_removed_node_is_explained_although_the_cluster_has_problems() -> None:
    snapshot = healthy(replicas=1)
    snapshot.nodes["n1"].status.state = NODE_STATE_DOWN
    explanation = explain(replace(snapshot), "node", "removed", find_problems(snapshot))
    assert explanation.state == "no longer exists"
    assert not explanation.problems
