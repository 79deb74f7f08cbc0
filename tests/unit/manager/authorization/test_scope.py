"""A team member creates, changes and reads only the team's objects."""

import contextvars

import pytest

from orch_manager.authorization.ownership import filter_for_team
from orch_manager.authorization.scope import TeamScope, rechecked
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Network, Secret, Service, Stack, Task
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.authorization import calling_as
from orch_rpc.errors import Denial, NotFound, PermissionDenied
from support.rpc.team_samples import TEAM_MEMBER, apply_request, service, state_with

IN_BLOG = {"name": "shop_new", "labels": {NAMESPACE_LABEL: "blog"}}


@pytest.fixture
def scope() -> TeamScope:
    """Returns the scope check for the teams shop and blog, each with a stack, a service, a secret and a network."""
    names = {Stack: "", Service: "_web", Secret: "_key", Network: "_net"}
    return TeamScope(state_with(*((kind, team + names[kind], team) for team in ("shop", "blog") for kind in names)))


def test_a_team_member_can_manage_the_teams_stacks(scope: TeamScope) -> None:
    """That includes new stacks with its names, and secrets."""
    scope(
        TEAM_MEMBER, "Control/ApplyStack", apply_request(external_secrets=["shop_key"], external_networks=["shop_net"])
    )
    scope(TEAM_MEMBER, "Control/ApplyStack", apply_request("shop-2", service("shop-2_web")))
    scope(TEAM_MEMBER, "Control/RemoveStack", control.RemoveStackRequest(name="shop"))
    scale = control.ScaleServicesRequest(scales=[control.ServiceScale(service="shop_web", replicas=2)])
    scope(TEAM_MEMBER, "Control/ScaleServices", scale)
    remove = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="id-shop_key")
    scope(TEAM_MEMBER, "Control/Remove", remove)


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("ApplyStack", apply_request("blog")),
        ("ApplyStack", apply_request("shop", service("blog_web"))),
        ("ApplyStack", apply_request("shop", external_secrets=["blog_key"])),
        ("ApplyStack", apply_request("shop", external_networks=["blog_net"])),
        ("ApplyStack", apply_request("shop", external_configs=["settings"])),
        ("Create", control.CreateRequest(spec={"secret": {"annotations": IN_BLOG}})),
        ("CallNodes", control.CallNodesRequest(call={"volume_create": IN_BLOG})),
        ("CallNodes", control.CallNodesRequest(call={"volume_remove": {"name": "shop_data"}})),
        ("TransferVolume", control.TransferVolumeRequest(start={"name": "blog_data"})),
        ("TransferVolume", control.TransferVolumeRequest(start={"name": "blog_data", "new_name": "shop_copy"})),
        ("TransferVolume", control.TransferVolumeRequest(start={"name": "shop_data", "new_name": "blog_copy"})),
        ("SetStackStopped", control.SetStackStoppedRequest(name="blog", stop=True)),
        ("PlanSetStackStopped", control.SetStackStoppedRequest(name="blog", stop=True)),
        ("TransferVolume", control.TransferVolumeRequest(start={"name": "blog_data", "kind": "KIND_FAILOVER"})),
        ("PlanOperation", control.TransferVolumeRequest(start={"name": "blog_data"})),
        ("RemoveStack", control.RemoveStackRequest(name="blog")),
        ("ScaleServices", control.ScaleServicesRequest(scales=[control.ServiceScale(service="blog_web")])),
        ("Remove", control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="blog_key")),
        ("Update", control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_SERVICE, id="id-blog_web")),
        ("PlanStack", apply_request("blog")),
        ("DiffStack", control.DiffStackRequest(name="blog")),
        ("Logs", control.LogsRequest(stack="blog")),
        ("Logs", control.LogsRequest(targets=["shop_web", "id-blog_w"])),
        ("GetUnlockKey", control.GetUnlockKeyRequest()),
        ("UnlockKey", control.UnlockKeyRequest()),
    ],
)
def test_other_stacks_are_denied(scope: TeamScope, method: str, request_: object) -> None:
    """Other stacks, their objects and methods without a scope check are denied."""
    with pytest.raises(PermissionDenied):
        scope(TEAM_MEMBER, f"Control/{method}", request_)


def test_exec_into_another_stack_is_denied(scope: TeamScope) -> None:
    """Exec into another stack is denied."""
    scope(TEAM_MEMBER, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="shop_web")))
    with pytest.raises(PermissionDenied, match="does not belong to team shop"):
        scope(TEAM_MEMBER, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="blog_web")))


@pytest.mark.parametrize("name", ["shop_key", "ingress"])
def test_a_matching_name_does_not_open_a_foreign_secret(name: str) -> None:
    """An administrator's secret can be neither used, defined nor removed."""
    state = state_with((Secret, name, ""))
    create = control.CreateRequest()
    create.spec.secret.annotations.name = name
    for method, request in (
        ("ApplyStack", apply_request(external_secrets=[name])),
        ("Create", create),
        ("Remove", control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference=name)),
    ):
        with pytest.raises(PermissionDenied, match=name):
            TeamScope(state)(TEAM_MEMBER, f"Control/{method}", request)


def test_a_reference_is_checked_again_when_it_is_written() -> None:
    """Once the user's secret "id" is gone, its name is a prefix of a foreign secret's id."""
    state = PendingState(state_with((Secret, "id", "shop"), (Secret, "bank_key", "")))
    request = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="id")
    context = contextvars.copy_context()
    context.run(calling_as, TEAM_MEMBER, "Control/Remove")
    write = context.run(lambda: rechecked(request, lambda _transaction: "written"))
    assert write(Transaction(state, 0)) == "written"
    state.set(Secret, "id-id", None)
    with pytest.raises(NotFound) as refusal:
        context.run(write, Transaction(state, 0))
    assert refusal.value.denial is Denial.SCOPE
    assert "bank_key" not in str(refusal.value)


def test_node_responses_omit_other_stacks() -> None:
    """A team member gets the team's volumes and statistics only."""
    state, volumes, stats = state_with(reserved_names=["shop_kept"]), NodeCallResult(), NodeCallResult()
    for name, team in (("blog_a", "blog"), ("shop_a", "shop"), ("shop_kept", "")):
        state.put(Task(id=name, service_name=name, team=team))
        volumes.volume_list.volumes.add(name=name)
        stats.task_stats.stats.add(task_id=name)
    usage = NodeCallResult()
    for name, team in (("shop_kept", ""), ("shop_web", "shop")):
        state.put(Service(id=name, team=team, spec={"annotations": {"name": name}}))
        usage.usage.series.add(service_id=name, task_id="finished-and-gone")
    usage.usage.series.add(service_id="removed", service_name="shop_web")
    context = contextvars.copy_context()
    context.run(calling_as, TEAM_MEMBER)
    for result in (volumes, stats, usage):
        context.run(filter_for_team, state, result)
    assert [series.service_id for series in usage.usage.series] == ["shop_web"]
    assert [volume.name for volume in volumes.volume_list.volumes] == ["shop_a"]
    assert [sample.task_id for sample in stats.task_stats.stats] == ["shop_a"]


@pytest.mark.parametrize(("names_copy", "words"), [(True, "--node n1 shop_data"), (False, "shop_data")])
def test_an_admin_is_asked_to_remove_no_more_than_the_team_meant(
    scope: TeamScope, words: str, *, names_copy: bool
) -> None:
    """Without `--node`, the command would remove the volume instead of one copy."""
    call = {"volume_remove": {"name": "shop_data", "names_copy": names_copy}}
    with pytest.raises(PermissionDenied, match=f"have an admin run: orch volume rm {words}"):
        scope(TEAM_MEMBER, "Control/CallNodes", control.CallNodesRequest(node="n1", call=call))
