"""A worker's own API keeps a team to its objects without asking a manager."""

import contextvars

import pytest

from orch_agent.local_control.scope import check_local_scope, filter_for_team, is_event_visible, is_visible
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.anonymous import TEAM_LABEL, anonymous_name
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import Team
from orch_rpc.authorization import calling_as
from orch_rpc.errors import PermissionDenied
from support.rpc.team_samples import TEAM_MEMBER

TEAMS = {"shop": Team(name="shop", reserved_names=["shop_kept"]), "blog": Team(name="blog")}
#: They all have the same name and stack label.
TASKS = [
    Task(
        id=f"t-{team}",
        service_id=f"s-{team}",
        team=team,
        service_name="shop_web",
        service_labels={NAMESPACE_LABEL: "shop"},
    )
    for team in ("shop", "blog", "")
]


@pytest.fixture
def team_member() -> contextvars.Context:
    """Returns a context in which a member of team shop is the caller."""
    context = contextvars.copy_context()
    context.run(calling_as, TEAM_MEMBER)
    return context


def test_the_stored_owner_decides(team_member: contextvars.Context) -> None:
    """A name or a label opens neither a task nor its events."""
    assert [team_member.run(is_visible, task) for task in TASKS] == [True, False, False]
    events = [control.ObjectEvent(kind=types.OBJECT_KIND_TASK, name="shop_web", team=task.team) for task in TASKS]
    assert [team_member.run(is_event_visible, event, TEAMS) for event in events] == [True, False, False]


def test_results_omit_other_owners(team_member: contextvars.Context) -> None:
    """Volumes go by their names, except reserved ones and those of other stacks. Anonymous ones go by their label."""
    volumes, stats, usage, anonymous = (
        NodeCallResult(),
        NodeCallResult(),
        NodeCallResult(),
        anonymous_name("a" * 25, "/"),
    )
    for name in ("shop_data", "shop_kept", "shopping_data", "blog_data", anonymous):
        volumes.volume_list.volumes.add(name=name, labels={TEAM_LABEL: "shop"})
    volumes.volume_list.volumes.add(name="shop_orders", labels={NAMESPACE_LABEL: "bank"})
    volumes.volume_list.volumes.add(name=anonymous_name("b" * 25, "/"), labels={TEAM_LABEL: "blog"})
    for task in TASKS:
        stats.task_stats.stats.add(task_id=task.id)
        usage.usage.series.add(service_id=task.service_id)
    for result in (volumes, stats, usage):
        team_member.run(filter_for_team, result, TASKS, TEAMS)
    assert [volume.name for volume in volumes.volume_list.volumes] == ["shop_data", anonymous]
    assert [sample.task_id for sample in stats.task_stats.stats] == ["t-shop"]
    assert [series.service_id for series in usage.usage.series] == ["s-shop"]


def test_only_a_manager_lets_a_team_assign_names() -> None:
    """A team member can read and enter on a worker, but changes no image or volume there."""
    check_local_scope(TEAM_MEMBER, "Control/Exec", control.ExecRequest(start={"target": "shop_web"}))
    check_local_scope(TEAM_MEMBER, "Control/CallNodes", control.CallNodesRequest(call={"volume_list": {}}))
    for method, request in (
        ("Exec", control.ExecRequest(start={"task_call": {"image_commit": {}}})),
        ("CallNodes", control.CallNodesRequest(call={"image_tag": {}})),
        ("CallNodes", control.CallNodesRequest(call={"volume_remove": {}})),
        ("SendToNode", control.SendToNodeRequest(start={"call": {"image_load": {}}})),
    ):
        with pytest.raises(PermissionDenied, match="use a manager") as denial:
            check_local_scope(TEAM_MEMBER, f"Control/{method}", request)
        assert method not in str(denial.value)
