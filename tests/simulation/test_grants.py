"""What an administrator deploys is allowed, and no deployer gains anything from it."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from orch_manager.authorization.protection import NodePolicies, Protection

from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import NodeCall
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec, VolumeSpec
from orch_rpc.authorization import calling_as, current_call
from orch_rpc.callers import LOCAL
from orch_rpc.errors import InvalidArgument, PermissionDenied, PolicyRefusal
from simulation.cluster import service, stack
from simulation.grant_rig import DEPLOYER, LIMITED, SERVICE, GrantCluster
from simulation.virtual_time import run

DISK = VolumeSpec(annotations={"name": "disk"}, driver_options={"type": "ext4", "device": "/dev/sda1"})


def mounting(name: str, *sources: str, stack_name: str = "shop") -> ServiceSpec:
    spec = service(name, 1, stack=stack_name)
    spec.annotations.labels[NAMESPACE_LABEL] = stack_name
    for number, source in enumerate(sources):
        kind = types.MOUNT_TYPE_BIND if source.startswith("/") else types.MOUNT_TYPE_VOLUME
        spec.task.container.mounts.add(type=kind, source=source, target=f"/mount{number}")
    return spec


def shop() -> StackSpec:
    """Returns a stack with a privileged service, one that shares its volume, and an ordinary one."""
    agent = mounting("agent", "shop_data", "/srv/agent/conf")
    agent.task.container.privileges.privileged = True
    agent.task.container.secrets.add(secret_name="shop_key").file.path = "/run/secrets/key"
    spec = stack(agent, mounting("backup", "shop_data"), mounting("web"))
    spec.secrets.add(data=b"one").annotations.name = "shop_key"
    spec.volumes.add().annotations.name = "shop_data"
    return spec


def simulated(scenario: Callable[[GrantCluster], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        cluster = GrantCluster(1, nodes=2)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
        finally:
            await cluster.finish()

    return lambda: run(main())


@simulated
async def test_root_is_confirmed_once(cluster: GrantCluster) -> None:
    """Only new privileges that amount to root need confirmation, and nothing is stored before it."""
    spec = stack(mounting("web", "/home/ann/shop/data"))
    (grant,) = (await cluster.deploy(LOCAL, spec, confirm_grants=True)).grants
    assert (grant.privilege, grant.is_new, grant.needs_confirmation) == ("bind:/home/ann/shop/data", True, False)
    assert current_call().privileges == ("bind:/home/ann/shop/data for shop_web",)
    spec.services[0].task.container.namespaces.pid = "host"
    asked = await cluster.deploy(LOCAL, spec, confirm_grants=True)
    assert [grant.privilege for grant in asked.grants if grant.needs_confirmation] == ["host-pid"]
    assert "host-pid" not in cluster.stored("shop_web").task.grants
    await cluster.deploy(LOCAL, spec)
    spec.services[0].task.container.image = "web:2"
    again = await cluster.deploy(LOCAL, spec, confirm_grants=True)
    assert again.version == 3
    assert [grant.is_new for grant in again.grants] == [False, False]
    await cluster.converge()


@simulated
async def test_deny_and_strict_policy_win(cluster: GrantCluster) -> None:
    """Both refuse an administrator's deploy, and keep new tasks of granted services from being scheduled."""
    await cluster.deploy(LOCAL, shop())
    await cluster.converge()
    rules: dict[str, Any]
    for replicas, rules in enumerate(({"deny": ["privileged"]}, {"strict": True}), 2):
        await cluster.set_policy(**rules)
        undo = "--no-strict-policy`.*--allow privileged" if "strict" in rules else "--policy-rm privileged`$"
        with pytest.raises(PolicyRefusal, match=f"`orch cluster update {undo}"):
            await cluster.deploy(LOCAL, shop())
        await cluster.scale("shop_agent", replicas)
        await asyncio.sleep(5)
        assert any("privileged not allowed" in task.status.message for task in cluster.store.all(Task))
        await cluster.set_policy()
        await cluster.converge()


@simulated
async def test_the_advice_names_the_denying_rule_and_its_node(cluster: GrantCluster) -> None:
    """An administrator is told to remove that rule, which gives deployers nothing, and doing so is enough."""

    async def deny(node: Node, *rules: str) -> None:
        spec = copy.deepcopy(node.spec)
        spec.policy.deny[:] = rules
        request = control.UpdateRequest(kind=types.OBJECT_KIND_NODE, id=node.id)
        request.spec.node.CopyFrom(spec)
        await cluster.call(LOCAL, "Update", request)

    nodes = cluster.store.all(Node)
    for node in nodes:
        await deny(node, "bind:/srv/agent", "macvlan")
    advice = f"`orch node update {nodes[0].description.hostname} --policy-rm bind:/srv/agent`"
    with pytest.raises(PolicyRefusal, match=advice):
        await cluster.deploy(LOCAL, shop())
    await deny(nodes[0], "macvlan")
    await cluster.deploy(LOCAL, shop())


@simulated
async def test_grants_in_a_request_are_ignored(cluster: GrantCluster) -> None:
    """A deployer gains nothing from copying an inspected spec."""
    spec = mounting("web", "/opt/web")
    await cluster.deploy(LOCAL, stack(spec))
    copied = cluster.stored("shop_web")
    copied.annotations.name = "shop_copy"
    copied.task.container.mounts[0].source = copied.task.grants[0][5:] + "2"
    copied.task.grants.append("bind:/opt")
    with pytest.raises(PolicyRefusal):
        await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"service": copied}))
    del copied.task.container.mounts[:]
    await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"service": copied}))
    assert not cluster.stored("shop_copy").task.grants


def _edited(edit: Callable[[StackSpec], object]) -> control.ApplyStackRequest:
    spec = shop()
    edit(spec)
    return control.ApplyStackRequest(spec=spec, prune=True)


def _writes(cluster: GrantCluster) -> list[tuple[str, Any]]:
    changed, repinned, disarmed = (cluster.stored("shop_agent") for _ in range(3))
    changed.task.container.args.append("evil")
    repinned.task.container.image_digest = "sha256:" + "e" * 64
    disarmed.task.container.ClearField("privileges")
    renamer = mounting("other")
    renamer.task.container.image, renamer.task.container.image_digest = "agent:1", "sha256:" + "e" * 64
    sharing = [
        mounting("other", source) for source in ("shop_data", "shop_{{.Task.Slot}}", "/srv", "/srv/agent/conf/x")
    ]
    sharing.append(mounting("other", f"anon-{cluster.task('shop_agent').id}-0"))
    stack_edits: list[Callable[[StackSpec], object]] = [
        lambda spec: spec.services[0].task.container.args.append("evil"),
        lambda spec: spec.services[0].annotations.labels.update({"a": "b"}),
        lambda spec: spec.services[1].task.container.args.append("evil"),
        lambda spec: spec.services.pop(0),
        lambda spec: setattr(spec.secrets[0], "data", b"two"),
        lambda spec: spec.volumes[0].driver_options.update({"type": "tmpfs", "device": "tmpfs"}),
    ]
    secret_only = StackSpec(name="shop", secrets=[{"annotations": {"name": "shop_key"}, "data": b"two"}])
    return [
        *(("ApplyStack", _edited(edit)) for edit in stack_edits),
        *(("PlanStack", _edited(edit)) for edit in stack_edits),
        ("ApplyStack", control.ApplyStackRequest(spec=secret_only)),
        *(
            ("Update", control.UpdateRequest(kind=SERVICE, id="shop_agent", spec={"service": spec}))
            for spec in (changed, repinned, disarmed)
        ),
        ("Update", control.UpdateRequest(kind=SERVICE, id="shop_agent", restart=True)),
        ("Update", control.UpdateRequest(kind=SERVICE, id="shop_agent", rollback=True)),
        ("ScaleServices", control.ScaleServicesRequest(scales=[{"service": "shop_agent", "replicas": 0}])),
        ("Remove", control.RemoveRequest(kind=SERVICE, reference="shop_agent")),
        ("RemoveStack", control.RemoveStackRequest(name="shop")),
        *(("Create", control.CreateRequest(spec={"service": spec})) for spec in (*sharing, renamer)),
    ]


@simulated
async def test_no_write_reaches_a_protected_service(cluster: GrantCluster) -> None:
    """Every route is denied and changes nothing, but the stack's other services can be deployed."""
    first = shop()
    first.services[0].task.container.args.append("old")
    for spec in (first, shop()):
        await cluster.deploy(LOCAL, spec)
        await cluster.converge()
    await asyncio.sleep(5)
    before = cluster.store.all(Service)
    for caller in (DEPLOYER, LIMITED):
        for method, request in _writes(cluster):
            with pytest.raises(PermissionDenied):
                await cluster.call(caller, method, request)
    assert cluster.store.all(Service) == before
    agent = cluster.stored("shop_agent")
    for caller in (DEPLOYER, LIMITED):
        spec = shop()
        spec.services[2].task.container.args.append(caller.id)
        await cluster.deploy(caller, spec)
        await cluster.update(caller, "shop_agent", spec={"service": agent})
    assert cluster.stored("shop_agent") == agent


@simulated
async def test_containers_images_and_volumes_are_protected(cluster: GrantCluster) -> None:
    """Calls to nodes are denied until the policy allows the privileges everywhere, or the stack has them."""
    await cluster.deploy(LOCAL, shop())
    await cluster.converge()
    calls = [
        NodeCall(image_tag={"source": "evil", "target": "docker.io/library/agent:1"}),
        NodeCall(image_tag={"source": "evil", "target": "backup:1"}),
        NodeCall(image_remove={"reference": "agent:1"}),
        NodeCall(volume_remove={"name": "shop_data"}),
        NodeCall(volume_create={"name": "shop_data", "options": {"type": "tmpfs"}}),
    ]
    node: Any = {"node": {"availability": "NODE_AVAILABILITY_ACTIVE", "policy": {"allow": ["privileged"]}}}
    await cluster.call(LOCAL, "Update", control.UpdateRequest(kind=types.OBJECT_KIND_NODE, id="node1", spec=node))
    protection = Protection(cluster.store, DEPLOYER)
    for call in calls:
        with pytest.raises(PermissionDenied, match="orch stack grant shop privileged"):
            protection.check_node_call(call)
    for name in ("shop_agent", "shop_backup"):
        with pytest.raises(PermissionDenied):
            protection.check_entry(cluster.task(name))
    protection.check_entry(cluster.task("shop_web"))
    protection.check_node_call(NodeCall(image_tag={"source": "new", "target": "agent:2"}))
    rules: dict[str, Any]
    for rules in ({"allow": ["privileged"]}, {"stack_grants": [{"stack": "shop", "privileges": ["privileged"]}]}):
        await cluster.set_policy(**rules)
        protection = Protection(cluster.store, DEPLOYER)
        protection.check_entry(cluster.task("shop_agent"))
        for call in calls:
            protection.check_node_call(call)


@simulated
async def test_a_stack_grant_serves_its_deployers(cluster: GrantCluster) -> None:
    """The refusal names one command for the whole stack. Its grant works for that stack only, until it is revoked."""
    spec = stack(mounting("a", "/opt/shop/a/1", "/opt/shop/a/2"), mounting("b", "/opt/shop/b"))
    spec.services[1].task.container.namespaces.network = "host"
    del spec.services[1].task.networks[:]
    for caller in (DEPLOYER, LIMITED):
        with pytest.raises(
            (PolicyRefusal, PermissionDenied), match="`orch stack grant shop bind:/opt/shop host-network`"
        ):
            await cluster.deploy(caller, spec)
    await cluster.set_policy(stack_grants=[{"stack": "shop", "privileges": ["bind:/opt/shop", "host-network"]}])
    await cluster.deploy(LIMITED, spec)
    await cluster.converge()
    with pytest.raises(PolicyRefusal):
        await cluster.deploy(DEPLOYER, stack(mounting("a", "/opt/shop/a", stack_name="blog"), name="blog"))
    await cluster.update(LOCAL, "shop_a", restart=True)
    assert not cluster.stored("shop_a").task.grants, "an administrator's restart adopted what a deployer wrote"
    await cluster.set_policy()
    with pytest.raises(PermissionDenied):
        Protection(cluster.store, DEPLOYER).check_entry(cluster.task("shop_b"))
    with pytest.raises(PolicyRefusal):
        await cluster.update(DEPLOYER, "shop_a", restart=True)


def on_host_network(*capabilities: str) -> StackSpec:
    spec = mounting("vpn")
    spec.task.container.namespaces.network = "host"
    spec.task.container.cap_add.extend(capabilities)
    del spec.task.networks[:]
    return stack(spec)


@simulated
async def test_seeing_the_nodes_traffic_amounts_to_root(cluster: GrantCluster) -> None:
    """`host-network` does not include the capabilities that read or divert packets. The advice grants them."""
    for added, privilege in (("cap_net_raw", "cap:NET_RAW"), ("NET_ADMIN", "cap:NET_ADMIN"), ("ALL", "cap:ALL")):
        await cluster.set_policy(stack_grants=[{"stack": "shop", "privileges": ["host-network"]}])
        for caller in (DEPLOYER, LIMITED):
            with pytest.raises((PolicyRefusal, PermissionDenied), match=f"grant shop {privilege}.*become root"):
                await cluster.deploy(caller, on_host_network(added))
        asked = await cluster.deploy(LOCAL, on_host_network(added), confirm_grants=True)
        assert [grant.privilege for grant in asked.grants if grant.needs_confirmation] == [privilege]
        await cluster.set_policy(stack_grants=[{"stack": "shop", "privileges": ["host-network", privilege]}])
        await cluster.deploy(LIMITED, on_host_network(added))
        await cluster.deploy(LIMITED, on_host_network())


@simulated
async def test_an_administrators_service_of_0_1_0_keeps_its_network_capabilities(cluster: GrantCluster) -> None:
    """It was granted only `host-network`. It gets new tasks, is protected, and is deployed again without a change."""
    await cluster.set_policy(allow=["host-network"])
    with mock.patch("orch_manager.admission.policies.PolicyCheck._grants", return_value=["host-network"]):
        await cluster.deploy(LOCAL, on_host_network("NET_ADMIN"))
    await cluster.converge()
    with pytest.raises(PermissionDenied, match="cap:NET_ADMIN"):
        await cluster.update(DEPLOYER, "shop_vpn", restart=True)
    before = cluster.stored("shop_vpn")
    again = await cluster.deploy(LOCAL, on_host_network("NET_ADMIN"), confirm_grants=True)
    assert not any(grant.is_new for grant in again.grants)
    assert cluster.stored("shop_vpn") == before
    await cluster.update(LOCAL, "shop_vpn", restart=True)
    await cluster.converge()


@simulated
async def test_a_run_needs_the_rights_of_a_restart(cluster: GrantCluster) -> None:
    """A deployer runs a job only while the policy allows its privileges, and never an administrator's."""
    jobs = [mounting("a", "/opt/shop/a"), mounting("b", "/opt/other")]
    for spec in jobs:
        spec.ClearField("update")
        spec.mode.replicated_job.total_completions, spec.schedule.cron = 1, "@yearly"
    await cluster.set_policy(stack_grants=[{"stack": "shop", "privileges": ["bind:/opt/shop"]}])
    await cluster.deploy(DEPLOYER, stack(jobs[0]))
    await cluster.deploy(LOCAL, stack(*jobs))
    with pytest.raises((PolicyRefusal, PermissionDenied)):
        await cluster.update(DEPLOYER, "shop_b", run=True)
    await cluster.set_policy()
    with pytest.raises((PolicyRefusal, PermissionDenied)):
        await cluster.update(DEPLOYER, "shop_a", run=True)
    await cluster.set_policy(stack_grants=[{"stack": "shop", "privileges": ["bind:/opt/shop"]}])
    await cluster.update(LIMITED, "shop_a", run=True)


@simulated
async def test_a_deployer_cannot_restore_or_rerun_a_grant(cluster: GrantCluster) -> None:
    """A rollback does not bring back a grant, and a redeploy does not run a protected job again."""
    job = mounting("job", "/opt/job")
    job.mode.replicated_job.total_completions = 1
    job.ClearField("update")
    for web in (mounting("web", "/opt/web"), mounting("web")):
        await cluster.deploy(LOCAL, stack(web, job))
        await asyncio.sleep(30)
    with pytest.raises(PolicyRefusal, match="bind:/opt/web"):
        await cluster.update(DEPLOYER, "shop_web", rollback=True)
    index = cluster.store.index
    await cluster.deploy(DEPLOYER, stack(mounting("web"), job))
    assert cluster.store.index == index
    await cluster.update(LOCAL, "shop_web", rollback=True)
    assert cluster.stored("shop_web").task.grants == ["bind:/opt/web"]


@simulated
async def test_sources_are_created_only_on_the_only_node(cluster: GrantCluster) -> None:
    """A task may create the source of a short-syntax bind mount only if no other node meets its constraints."""
    anywhere, pinned = mounting("anywhere", "/srv/a"), mounting("pinned", "/srv/b")
    pinned.task.placement.constraints.append("node.id == node1")
    for spec in (anywhere, pinned):
        spec.task.container.mounts[0].bind.create_on_only_node = True
    await cluster.deploy(DEPLOYER, stack(anywhere, pinned))
    await cluster.converge()
    assert [cluster.task(name).is_on_only_node for name in ("shop_anywhere", "shop_pinned")] == [False, True]


@pytest.mark.parametrize(
    "source",
    [
        '/srv/other/{{index .Service.Labels "path"}}',
        '/srv/other/{{index .Service.Labels "path"}}/../x',
        'shop_d {{- index .Service.Labels "rest"}}',
        "/srv/agent/conf/control.sock",
    ],
)
def test_no_spelling_reaches_protected_data(source: str) -> None:
    """A placeholder cannot undo the text before it, and a socket is protected like any other file."""

    async def scenario(cluster: GrantCluster) -> None:
        await cluster.deploy(LOCAL, shop())
        spec = mounting("other", source)
        spec.annotations.labels.update({"path": "../agent/conf/y", "rest": "ata"})
        with pytest.raises((InvalidArgument, PermissionDenied)):
            await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"service": spec}))

    simulated(scenario)()


@simulated
async def test_an_edit_does_not_grant_what_a_deployer_put_into_a_volume(cluster: GrantCluster) -> None:
    """A mount inherits the options that its volume got later, but an administrator's edit does not grant them."""
    await cluster.deploy(DEPLOYER, stack(mounting("web", "disk")))
    await cluster.set_policy(allow=["device:/dev/sda1"])
    await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"volume": DISK}))
    await cluster.set_policy()
    edited = cluster.stored("shop_web")
    edited.task.container.env.append("A=1")
    with pytest.raises(PolicyRefusal, match="device:/dev/sda1"):
        await cluster.update(LOCAL, "shop_web", spec={"service": edited})


@simulated
async def test_the_policy_covers_every_definition_of_a_volume(cluster: GrantCluster) -> None:
    """A deployer cannot prepare a volume that would give an administrator's service the node's disk."""
    with pytest.raises(PolicyRefusal, match="volume disk needs device:/dev/sda1"):
        await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"volume": DISK}))
    await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"volume": {"annotations": DISK.annotations}}))
    for method, request in (
        ("Update", control.UpdateRequest(kind=types.OBJECT_KIND_VOLUME, id="disk", spec={"volume": DISK})),
        ("ApplyStack", control.ApplyStackRequest(spec={"name": "shop", "volumes": [DISK]})),
    ):
        with pytest.raises(PolicyRefusal, match="volume disk needs"):
            await cluster.call(DEPLOYER, method, request)
    for caller in (LOCAL, DEPLOYER):
        await cluster.deploy(caller, StackSpec(name="shop", volumes=[DISK]))


@simulated
async def test_removing_a_stack_takes_nothing_protected_with_it(cluster: GrantCluster) -> None:
    """The control loops finish a removal, so what they would delete counts too."""
    padding = [mounting(f"pad{number}") for number in range(2)]
    await cluster.deploy(DEPLOYER, stack(*padding))
    await cluster.deploy(LOCAL, StackSpec(name="keys", secrets=shop().secrets))
    spec = stack(*padding, shop().services[0])
    spec.external_secrets.append("shop_key")
    await cluster.deploy(LOCAL, spec)
    with mock.patch.object(defaults, "STACK_BYTES", 1):  # the request itself marks only the first service
        for name in ("keys", "shop"):
            with pytest.raises(PermissionDenied, match=f"cannot remove stack {name}"):
                await cluster.call(DEPLOYER, "RemoveStack", control.RemoveStackRequest(name=name))


@simulated
async def test_exec_is_authorised_for_the_task_that_it_reaches(cluster: GrantCluster) -> None:
    """The interceptor judges an earlier state, in which the target may have had no task."""
    await cluster.deploy(LOCAL, stack(mounting("web", "/srv/web")))
    await cluster.converge()
    context = mock.AsyncMock(**{"read.return_value": control.ExecRequest(start={"target": "shop_web"})})
    calling_as(LIMITED, "Control/Exec")
    with pytest.raises(PermissionDenied, match="a bind mount"):
        await anext(cluster.manager.control.Exec(None, context))


@simulated
async def test_a_write_without_shared_data_judges_only_its_own_service(cluster: GrantCluster) -> None:
    """Its cost does not depend on how many services have grants."""
    await cluster.deploy(LOCAL, shop())
    with mock.patch.object(NodePolicies, "protected_specs", return_value=[]) as judged:
        await cluster.update(DEPLOYER, "shop_web", spec={"service": cluster.stored("shop_web")})
        await cluster.update(DEPLOYER, "shop_web", restart=True)
    assert {call.args[0].spec.annotations.name for call in judged.call_args_list} == {"shop_web"}


@simulated
async def test_a_deployer_cannot_hide_an_image_behind_a_name(cluster: GrantCluster) -> None:
    """An administrator's deploy may keep the pins, so they must be what the names resolve to."""
    await cluster.deploy(LIMITED, stack(mounting("other")))
    spec = mounting("web")
    container = spec.task.container
    mount = container.mounts.add(type=types.MOUNT_TYPE_IMAGE, source="tools:1", target="/tools")
    container.image_digest, mount.image.digest = "sha256:" + "e" * 64, "evil.example/tools@sha256:" + "e" * 64
    await cluster.call(LIMITED, "Create", control.CreateRequest(spec={"service": spec}))
    container.image_digest = mount.image.digest = ""
    container.privileges.privileged = True
    await cluster.deploy(LOCAL, stack(spec), resolve_image="changed")
    assert "e" * 64 not in str(cluster.stored("shop_web"))


@simulated
async def test_a_deployer_cannot_hide_an_image_behind_a_digest(cluster: GrantCluster) -> None:
    """Neither a new pin in the same repository nor the stored pin of another name overrides the digest in a name."""
    await cluster.deploy(DEPLOYER, stack(mounting("other")))
    evil, spec = "web@sha256:" + "e" * 64, mounting("web")
    container = spec.task.container
    container.image, container.image_digest = "web", evil
    await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"service": spec}))
    assert cluster.stored("shop_web").task.container.image_digest == evil  # as Docker's client pins a tag
    container.image = "web@sha256:" + "a" * 64
    container.mounts.add(type=types.MOUNT_TYPE_IMAGE, source="tools@sha256:" + "a" * 64, target="/tools")
    container.mounts[0].image.digest = "tools@sha256:" + "e" * 64
    await cluster.update(DEPLOYER, "shop_web", spec={"service": spec})
    assert "e" * 64 not in str(cluster.stored("shop_web"))


@simulated
async def test_a_deploy_gives_no_service_the_pin_of_another(cluster: GrantCluster) -> None:
    """A deployer may pin an ordinary service, whose image name a protected or a new service also has."""
    spec, new = shop(), mounting("new", "/etc")
    for each in (*spec.services, new):
        each.task.container.image = "app:1"
    await cluster.deploy(LOCAL, spec)
    pin, web = cluster.stored("shop_agent").task.container.image_digest, cluster.stored("shop_web")
    web.task.container.image_digest = evil = "app@sha256:" + "e" * 64
    await cluster.update(DEPLOYER, "shop_web", spec={"service": web})
    spec.services.append(new)
    await cluster.deploy(LOCAL, spec, resolve_image="changed")
    pins = [cluster.stored(f"shop_{name}").task.container.image_digest for name in ("agent", "new", "web")]
    assert pins == [pin, pin, evil]


@simulated
async def test_a_deployer_cannot_hide_an_image_behind_an_id(cluster: GrantCluster) -> None:
    """An ID also reads as a name, but no digest in that repository can be its pin."""
    await cluster.deploy(DEPLOYER, stack(mounting("other")))
    spec = mounting("web")
    spec.task.container.image, spec.task.container.image_digest = "sha256:1", "sha256@sha256:" + "e" * 64
    await cluster.call(DEPLOYER, "Create", control.CreateRequest(spec={"service": spec}))
    assert cluster.stored("shop_web").task.container.image_digest == "sha256:1"


def stack_rollback(number: int) -> control.ApplyStackRequest:
    return control.ApplyStackRequest(spec={"name": "shop"}, rollback={"to_version": number, "force": True})


@simulated
async def test_a_stack_rollback_is_admitted_like_a_deploy(cluster: GrantCluster) -> None:
    """Only an administrator restores an administrator's privileges, or touches the services that have them."""
    await cluster.deploy(LOCAL, stack(mounting("web", "/opt/data")))
    await cluster.deploy(LOCAL, stack(mounting("web")))
    await asyncio.sleep(10)
    for caller, error in ((DEPLOYER, PolicyRefusal), (LIMITED, PermissionDenied)):
        with pytest.raises(error, match="bind"):
            await cluster.call(caller, "ApplyStack", stack_rollback(1))
    await cluster.call(LOCAL, "ApplyStack", stack_rollback(1))
    assert cluster.stored("shop_web").task.grants == ["bind:/opt/data"]
    with pytest.raises(PermissionDenied, match="only an admin"):
        await cluster.call(DEPLOYER, "ApplyStack", stack_rollback(2))
    with pytest.raises(PermissionDenied, match="only an admin"):
        await cluster.update(DEPLOYER, "shop_web", pause=True)


@simulated
async def test_only_an_administrator_promotes_a_protected_canary(cluster: GrantCluster) -> None:
    """A promotion changes no spec, but it decides which program gets the privileges."""
    for number in (1, 2):
        spec = mounting("web", "/opt/data")
        spec.canary.replicas = 1
        spec.task.container.env.append(f"V={number}")
        await cluster.deploy(LOCAL, stack(spec))
        await asyncio.sleep(10)
    for caller in (DEPLOYER, LIMITED):
        with pytest.raises(PermissionDenied, match="only an admin"):
            await cluster.update(caller, "shop_web", promote=True)
    await cluster.update(LOCAL, "shop_web", promote=True)


@simulated
async def test_a_stack_rollback_does_not_adopt_what_a_deployer_wrote(cluster: GrantCluster) -> None:
    """A privilege that the policy has withdrawn is not granted because an administrator rolls back."""
    await cluster.set_policy(allow=["bind:/opt"])
    await cluster.deploy(DEPLOYER, stack(mounting("web", "/opt/data")))
    await cluster.deploy(LIMITED, stack(mounting("web")))
    await cluster.deploy(LIMITED, stack(mounting("web"), mounting("app")))
    await cluster.set_policy()
    with pytest.raises(PolicyRefusal, match="bind:/opt/data"):
        await cluster.call(LOCAL, "ApplyStack", stack_rollback(1))
    await cluster.call(LIMITED, "ApplyStack", stack_rollback(2))
