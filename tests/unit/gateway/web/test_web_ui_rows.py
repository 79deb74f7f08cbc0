"""A page that applies every change knows the same as one that has just been opened."""

import copy
import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_gateway.web.rows import RowTables, event_row, image_tag
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node, NodeStatus, Service, Stack, Task
from support.simulation.costs import lines_run
from support.simulation.filled_store import id_of, objects

_IDS = st.sampled_from("abc")
_STATES = st.sampled_from(types.TaskState.values())
_OBJECTS = st.one_of(
    st.builds(Node, id=_IDS, status=st.builds(NodeStatus, state=st.sampled_from([NODE_STATE_READY, NODE_STATE_DOWN]))),
    st.builds(Service, id=_IDS, spec_version=st.integers(1, 2)),
    st.builds(
        Task,
        id=_IDS,
        service_id=_IDS,
        node_id=_IDS,
        slot=st.integers(0, 2),
        spec_version=st.integers(1, 2),
        desired_state=_STATES,
        status=st.builds(types.TaskStatus, state=_STATES),
    ),
    st.builds(ClusterEvent, timestamp_unix_ms=st.integers(1, 9)),
)


def _changed(snapshot: Snapshot, item: Any, *, is_removed: bool) -> Snapshot:
    if isinstance(item, ClusterEvent):
        return replace(snapshot, events=(*snapshot.events, item)[-3:])
    table = f"{type(item).__name__.lower()}s"
    objects = {key: value for key, value in getattr(snapshot, table).items() if key != item.id}
    return replace(snapshot, **{table: objects if is_removed else objects | {item.id: item}})


def _opened(snapshot: Snapshot) -> Any:
    rows = RowTables()
    rows.update(snapshot, "")
    return json.loads(json.dumps(rows.everything()))


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(st.lists(st.tuples(_OBJECTS, st.sampled_from([False, False, True])), max_size=6), max_size=6))
def test_changes_add_up_to_the_later_state(batches: list[list[tuple[Any, bool]]]) -> None:
    """That includes the rows which change because another object did, such as the tasks of a node that goes down."""
    snapshot, rows = Snapshot(1), RowTables()
    rows.update(snapshot, "")
    page = _opened(snapshot)
    for batch in batches:
        for item, is_removed in batch:
            snapshot = _changed(snapshot, item, is_removed=is_removed)
        for key, value in json.loads(json.dumps(rows.update(snapshot, ""))).items():
            if key == "events":
                page[key] = [*page[key], *value][-3:]
            elif key in ("nodes", "services", "tasks"):
                page[key] = {name: row for name, row in (page[key] | value).items() if row is not None}
            else:
                page[key] = value
        assert page == _opened(snapshot) == json.loads(json.dumps(rows.everything()))


def test_a_change_sends_only_its_own_rows() -> None:
    """The size of an update does not depend on the size of the cluster."""
    tasks = {str(slot): Task(id=str(slot), service_id="web", slot=slot) for slot in range(1, 200)}
    snapshot, rows = Snapshot(1, services={"web": Service(id="web")}, tasks=tasks), RowTables()
    rows.update(snapshot, "")
    started = Task(id="7", service_id="web", slot=7, status=types.TaskStatus(state=types.TASK_STATE_RUNNING))
    message = rows.update(replace(snapshot, tasks=tasks | {"7": started}), "")
    assert message.keys() - {"problems"} == {"services", "tasks"}
    assert list(message["tasks"]) == ["7"]


def test_a_failed_task_costs_no_work_for_other_tasks() -> None:
    """A few lines run for each other node and service, and none for their tasks."""

    def measure(nodes: int, history: int) -> int:
        items = list(objects(nodes, history))
        tables = ({each.id: each for each in items if isinstance(each, kind)} for kind in (Node, Stack, Service, Task))
        snapshot, rows = Snapshot(1, ClusterInfoResponse(), *tables), RowTables()
        rows.update(snapshot, "")
        task = copy.deepcopy(snapshot.tasks[id_of("team0_web0.1.0")])
        task.status.state = types.TASK_STATE_FAILED
        groups = {**snapshot.groups, task.service_id: {**snapshot.groups[task.service_id], task.id: task}}
        with lines_run() as lines:
            message = rows.update(replace(snapshot, tasks={**snapshot.tasks, task.id: task}, task_groups=groups), "")
        assert list(message["tasks"]) == [task.id]
        return lines.total()

    per_node = [(measure(30, history) - measure(10, history)) / 20 for history in (0, 2)]
    assert per_node[0] == per_node[1] < 50


@pytest.mark.parametrize(
    ("image", "tag"),
    [
        ("web", "latest"),
        ("host:5000/web", "latest"),
        ("web:1.2@sha256:ab", "1.2"),
        ("web@sha256:0123456789", "0123456"),
    ],
)
def test_the_version_of_an_image(image: str, tag: str) -> None:
    """A registry's port is not a tag."""
    assert image_tag(image) == tag


def test_a_container_shows_its_ports() -> None:
    """Only its task knows them. Its node is a fact of the task, and not a constraint that the user wrote."""
    task = Task(id="t", service_id="s", desired_state=types.TASK_STATE_RUNNING, spec={"standalone": {}})
    task.spec.placement.constraints.append("node.id==n")
    task.status.ports.add(published_port=8085, target_port=80, mode=types.PUBLISH_MODE_HOST)
    row = _opened(Snapshot(1, tasks={"t": task}))["services"]["s"]
    assert ([port["published"] for port in row["ports"]], row["constraints"]) == ([8085], [])


def test_a_container_is_listed_until_it_is_removed() -> None:
    """While it is only created, and after it has stopped, no task of it is missing and it is not a problem."""
    rows, seen = RowTables(), []
    for desired, state in (
        (types.TASK_STATE_READY, types.TASK_STATE_READY),
        (types.TASK_STATE_RUNNING, types.TASK_STATE_RUNNING),
        (types.TASK_STATE_SHUTDOWN, types.TASK_STATE_FAILED),
    ):
        task = Task(id="t", service_id="s", desired_state=desired, status={"state": state}, spec={"standalone": {}})
        update = rows.update(Snapshot(1, tasks={"t": task}), "")
        row = update["services"]["s"]
        seen.append((row["isStopped"], row["desired"], update["tasks"]["t"]["state"]))
        assert "container" not in [problem.kind for problem in find_problems(Snapshot(1, tasks={"t": task}))]
    assert seen == [(True, 0, "created"), (False, 1, "running"), (True, 0, "failed")]
    assert rows.update(Snapshot(1), "")["services"] == {"s": None}


def test_a_failure_is_worded_as_in_the_events() -> None:
    """The task's own error is in Swarm's words."""
    status = types.TaskStatus(state=types.TASK_STATE_FAILED, reason=types.FAILURE_REASON_EXIT_CODE)
    status.error, status.container.exit_code = "task: non-zero exit (2)", 2
    assert _opened(Snapshot(1, tasks={"t": Task(id="t", status=status)}))["tasks"]["t"]["reason"] == "exit code 2"


@pytest.mark.parametrize(("reason", "expected"), [("exit\ncode 3", "exit code 3"), ("failed", None), ("", None)])
def test_a_task_event_has_the_reason_that_its_text_shows(reason: str, expected: str | None) -> None:
    row = event_row(ClusterEvent(kind=types.OBJECT_KIND_TASK, action="failed", reason=reason))
    assert row.get("reason") == expected
    assert row["text"] == (f"failed: {expected}" if expected else "failed")
