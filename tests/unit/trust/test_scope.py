"""Access checks for users who are limited to a stack prefix."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

import pytest

from orch_manager.authorization.ownership import hide_other_stacks
from orch_manager.authorization.scope import StackScope, rechecked
from orch_manager.state.task_states import RUNNING
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MountType, ObjectKind
from orch_rpc.authorization import calling_as
from orch_rpc.errors import Denial, NotFound, PermissionDenied
from unit.trust.limited_user import LIMITED, apply_request, service, state_with


@pytest.fixture
def scope() -> StackScope:
    """Returns the scope check for the stacks shop and blog, each with a service, a secret and a network."""
    reader = PendingState(State())
    for name in ("shop", "blog"):
        stack = Stack(id=f"{name}-id")
        stack.annotations.name = name
        reader.set(Stack, stack.id, stack)
        for kind, what in ((Service, "web"), (Secret, "key"), (Network, "net")):
            item = kind(id=f"{name}-{what}-id", stack_id=stack.id)
            item.spec.annotations.name = f"{name}_{what}"
            reader.set(kind, item.id, item)
    return StackScope(reader)  # type: ignore[arg-type]  # an overlay reads as a store does


def test_a_limited_user_can_manage_their_own_stacks(scope: StackScope) -> None:
    """A limited user can manage everything in a stack with the prefix, including secrets and volumes."""

    def own(spec: ServiceSpec) -> None:
        spec.task.container.secrets.add(secret_name="shop_key")
        spec.task.networks.add(target="shop_net")
        spec.task.container.mounts.add(type=MountType.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
        spec.task.container.namespaces.network = "private"

    scope(LIMITED, "Control/ApplyStack", apply_request("shop", service(change=own)))
    scope(LIMITED, "Control/ApplyStack", apply_request("shop-2", service("shop-2_web")))
    scope(LIMITED, "Control/RemoveStack", control.RemoveStackRequest(name="shop"))
    scale = control.ScaleServicesRequest(scales=[control.ServiceScale(service="shop_web", replicas=2)])
    scope(LIMITED, "Control/ScaleServices", scale)
    remove = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="shop-key-id")
    scope(LIMITED, "Control/Remove", remove)


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("ApplyStack", apply_request("blog")),
        ("ApplyStack", apply_request("shop", service("blog_web"))),
        ("ApplyStack", apply_request("shop", external_secrets=["blog_key"])),
        ("ApplyStack", apply_request("shop", external_networks=["blog_net"])),
        ("RemoveStack", control.RemoveStackRequest(name="blog")),
        ("ScaleServices", control.ScaleServicesRequest(scales=[control.ServiceScale(service="blog_web")])),
        ("Remove", control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="blog_key")),
        ("Update", control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_SERVICE, id="blog-web-id")),
        ("PlanStack", apply_request("blog")),
        ("DiffStack", control.DiffStackRequest(name="blog")),
        ("Logs", control.LogsRequest(stack="blog")),
        ("Logs", control.LogsRequest(targets=["shop_web", "blog-w"])),
        ("GetUnlockKey", control.GetUnlockKeyRequest()),
        ("UnlockKey", control.UnlockKeyRequest()),
    ],
)
def test_other_stacks_are_denied(scope: StackScope, method: str, request_: object) -> None:
    """Other stacks, their objects and methods without a scope check are denied."""
    with pytest.raises(PermissionDenied):
        scope(LIMITED, f"Control/{method}", request_)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda spec: spec.task.container.secrets.add(secret_id="blog-key-id"), "cannot access blog_key"),
        (lambda spec: spec.task.container.secret_env.add(secret_id="blog-key-id"), "cannot access blog_key"),
        (lambda spec: spec.task.networks.add(target="blog_net"), "orch network share blog_net shop"),
        (
            lambda spec: spec.task.container.mounts.add(type=MountType.MOUNT_TYPE_VOLUME, source="blog_data"),
            "cannot access volume blog_data",
        ),
        (
            lambda spec: spec.task.container.mounts.add(type=MountType.MOUNT_TYPE_BIND, source="/"),
            "it requests a bind mount of the node's files",
        ),
        (lambda spec: spec.task.container.cap_add.append("SYS_ADMIN"), "additional capabilities"),
        (lambda spec: spec.task.container.device_cgroup_rules.append("b *:* rwm"), "devices of the node"),
        (lambda spec: spec.task.container.post_start.add(privileged=True), "a privileged hook"),
        (lambda spec: setattr(spec.task.container, "oom_score_adj", -1000), "oom_score_adj"),
        (lambda spec: spec.task.container.cap_add.append("SYS_NICE"), "additional capabilities"),
        (lambda spec: spec.task.container.ulimits.add(name="memlock", soft=-1, hard=-1), "ulimit memlock"),
        (lambda spec: spec.task.container.ulimits.add(name="RTPRIO", hard=1), "ulimit rtprio"),
        (lambda spec: setattr(spec.task.container, "storage_size_bytes", 1 << 40), "storage_opt.size"),
        (lambda spec: spec.annotations.labels.update({NAMESPACE_LABEL: "blog"}), "stack blog"),
        (lambda spec: spec.depends_on.add(service="blog_web"), "service blog_web"),
        (
            lambda spec: spec.task.container.mounts.add(
                type=MountType.MOUNT_TYPE_VOLUME, volume={"driver": {"name": "plugin", "options": {"path": "/"}}}
            ),
            "options for the volume plugin",
        ),
        (lambda spec: spec.task.container.devices.add(), "devices of the node"),
        (lambda spec: setattr(spec.task.container.privileges, "privileged", True), "the privilege privileged"),
        (lambda spec: setattr(spec.task.container.privileges, "seccomp", "unconfined"), "the privilege seccomp"),
        (lambda spec: setattr(spec.task.container.namespaces, "pid", "host"), "the pid namespace of the node"),
    ],
)
def test_a_service_may_not_reach_beyond_its_stack(
    scope: StackScope, change: Callable[[ServiceSpec], object], why: str
) -> None:
    """ApplyStack, Create and Update all deny a service that accesses another stack or the node."""
    spec = service(change=change)
    create, update = control.CreateRequest(), control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_SERVICE, id="shop_web")
    create.spec.service.CopyFrom(spec)
    update.spec.service.CopyFrom(spec)
    for method, request in (("ApplyStack", apply_request("shop", spec)), ("Create", create), ("Update", update)):
        with pytest.raises(PermissionDenied, match=why):
            scope(LIMITED, f"Control/{method}", request)


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_lan_networks_are_denied(scope: StackScope, driver: str) -> None:
    """A limited user cannot define a network on the nodes' LAN, whatever the nodes allow."""
    request = apply_request()
    request.spec.networks.add(driver=driver).annotations.name = "shop_lan"
    with pytest.raises(PermissionDenied, match="LAN"):
        scope(LIMITED, "Control/ApplyStack", request)


def test_a_limited_user_cannot_unblock_cloud_metadata() -> None:
    """The option is denied in a stack and on a single network."""
    apply, create = apply_request(), control.CreateRequest()
    for spec in (apply.spec.networks.add(), create.spec.network):
        spec.annotations.name = "shop_net"
        spec.driver_options["cloud-metadata"] = "true"
    for method, request in (("ApplyStack", apply), ("Create", create)):
        with pytest.raises(PermissionDenied, match="cloud-metadata"):
            StackScope(PendingState(State()))(LIMITED, f"Control/{method}", request)


def test_exec_into_another_stack_is_denied(scope: StackScope) -> None:
    """Exec into another stack is denied."""
    scope(LIMITED, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="shop_web")))
    with pytest.raises(PermissionDenied, match="stacks named shop, "):
        scope(LIMITED, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="blog_web")))


@pytest.mark.parametrize(
    ("subnet", "is_allowed"),
    [
        ("10.5.0.0/24", True),
        ("172.20.0.0/24", True),
        ("203.0.113.0/24", False),
        ("192.168.0.0/16", False),
        ("10.9.1.0/24", False),
        ("2001:db8::/32", False),
    ],
)
def test_a_chosen_subnet_cannot_block_outside_addresses(subnet: str, *, is_allowed: bool) -> None:
    """A subnet is unreachable for all other stacks, so it must be an unrouted part of the pool, or already in use."""
    reader, node, network = PendingState(State()), Node(id="node"), Network(id="network")
    node.description.routes.append("10.9.0.0/16")
    network.spec.annotations.name = "shop_net"
    network.spec.ipam.pools.add(subnet="172.20.0.0/24")
    reader.set(Node, node.id, node)
    reader.set(Network, network.id, network)
    scope = StackScope(reader)  # type: ignore[arg-type]  # an overlay reads as a store does
    apply, create = apply_request(), control.CreateRequest()
    update = control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_NETWORK, id=network.id)
    for spec in (apply.spec.networks.add(), create.spec.network, update.spec.network):
        spec.annotations.name = "shop_net"
        spec.ipam.pools.add(subnet=subnet)
    for method, request in (("ApplyStack", apply), ("Create", create), ("Update", update)):
        with nullcontext() if is_allowed else pytest.raises(PermissionDenied, match=subnet):
            scope(LIMITED, f"Control/{method}", request)


@pytest.mark.parametrize(
    ("prefix", "source"),
    [
        ("shop", "shop_orders"),
        ("shop", 'shop_{{index .Service.Labels "x"}}'),
        ("shop", "{{.Service.Name}}"),
        ("bank_", "bank_data"),
        ("anon", "anon-task-0badf00d"),
        ("anon", 'anon-{{index .Service.Labels "x"}}'),
    ],
)
def test_a_matching_name_does_not_open_a_foreign_volume(prefix: str, source: str) -> None:
    """Custom names, placeholders, a stack shorter than the prefix and anonymous volumes lead to no foreign data."""
    request = control.CreateRequest()
    request.spec.service.annotations.name = f"{prefix}-web"
    request.spec.service.task.container.mounts.add(type=MountType.MOUNT_TYPE_VOLUME, source=source)
    scope = StackScope(state_with((Volume, "shop_orders", "bank"), (Service, f"{prefix}-web", f"{prefix}-1")))
    with pytest.raises(PermissionDenied, match="cannot access volume"):
        scope(replace(LIMITED, team=prefix), "Control/Create", request)


@pytest.mark.parametrize(("owner", "is_allowed"), [("shop-db", True), ("bank-db", False)])
@pytest.mark.parametrize("is_creator", [True, False])
def test_an_anonymous_volume_passes_only_to_containers_of_its_owner(
    owner: str, *, is_allowed: bool, is_creator: bool
) -> None:
    """Compose names the volume of the container that it replaces, which may have got it in the same way."""
    source, state = f"anon-{'a' * 25}-0badf00d", State()
    old = Service(
        id=("a" if is_creator else "b") * 25, spec={"annotations": {"name": owner}, "task": {"standalone": {}}}
    )
    old.spec.task.container.mounts.add(type=MountType.MOUNT_TYPE_VOLUME, source="" if is_creator else source)
    state.put(old)
    request = control.CreateRequest()
    request.spec.service.annotations.name = "shop-new"
    request.spec.service.task.container.mounts.add(type=MountType.MOUNT_TYPE_VOLUME, source=source)
    with nullcontext() if is_allowed else pytest.raises(PermissionDenied, match="cannot access volume"):
        StackScope(state)(replace(LIMITED, team="shop"), "Control/Create", request)


@pytest.mark.parametrize(("prefix", "name"), [("shop", "shop_key"), ("shop", "ingress")])
def test_a_matching_name_does_not_open_a_foreign_secret(prefix: str, name: str) -> None:
    """Another stack's secret can be neither used, defined nor removed."""
    state = state_with((Secret, "shop_key", "bank"), (Secret, "ingress", ""))
    create = control.CreateRequest()
    create.spec.secret.annotations.name = name
    for method, request in (
        ("ApplyStack", apply_request(prefix, service(f"{prefix}_web"), external_secrets=[name])),
        ("Create", create),
        ("Remove", control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference=name)),
    ):
        with pytest.raises(PermissionDenied, match=name):
            StackScope(state)(replace(LIMITED, team=prefix), f"Control/{method}", request)


def test_privileges_that_an_admin_deployed_stay_out_of_reach() -> None:
    """Neither a rollback nor a command gives the user a privileged container of its own stack."""
    state, previous = State(), service()
    previous.task.container.privileges.privileged = True
    state.put(Service(id="web", spec=service(), previous_spec=previous))
    state.put(Task(id="t", service_id="web", service_name="shop_web", spec=previous.task, desired_state=RUNNING))
    for method, request in (
        ("Update", control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_SERVICE, id="web", rollback=True)),
        ("Exec", control.ExecRequest(start=control.ExecStart(target="t"))),
    ):
        with pytest.raises(PermissionDenied, match="privileged"):
            StackScope(state)(LIMITED, f"Control/{method}", request)


def test_a_reference_is_checked_again_when_it_is_written() -> None:
    """Once the user's secret "id" is gone, its name is a prefix of a foreign secret's id."""
    state = PendingState(state_with((Secret, "id", ""), (Secret, "bank_key", "bank")))
    request = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="id")
    context = contextvars.copy_context()
    context.run(calling_as, replace(LIMITED, team="id"), "Control/Remove")
    write = context.run(lambda: rechecked(request, lambda _transaction: "written"))
    assert write(Transaction(state, 0)) == "written"
    state.set(Secret, "id-id", None)
    with pytest.raises(NotFound) as refusal:
        context.run(write, Transaction(state, 0))
    assert refusal.value.denial is Denial.SCOPE
    assert "bank_key" not in str(refusal.value)


def test_node_responses_omit_other_stacks() -> None:
    """A limited user gets the volumes and statistics of its own stacks only."""
    state, volumes, stats = State(), NodeCallResult(), NodeCallResult()
    for name in ("bank_a", "shop_a", "bank_b"):
        state.put(Task(id=name, service_name=name))
        volumes.volume_list.volumes.add(name=name)
        stats.task_stats.stats.add(task_id=name)
    usage = NodeCallResult()
    for name in ("bank_web", "shop_web"):
        state.put(Service(id=name, spec={"annotations": {"name": name}}))
        usage.usage.series.add(service_id=name, task_id="finished-and-gone")
    usage.usage.series.add(service_id="removed", service_name="shop_web")
    context = contextvars.copy_context()
    context.run(calling_as, LIMITED)
    for result in (volumes, stats, usage):
        context.run(hide_other_stacks, state, result)
    assert [series.service_id for series in usage.usage.series] == ["shop_web"]
    assert [volume.name for volume in volumes.volume_list.volumes] == ["shop_a"]
    assert [sample.task_id for sample in stats.task_stats.stats] == ["shop_a"]
