"""Every way to write a team's object checks the permissions, whoever calls."""

import asyncio
import copy
from collections.abc import Awaitable, Iterator
from itertools import product
from typing import Any

import pytest
from google.protobuf import text_format

from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import NodeDescription
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.callers import LOCAL, Caller
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, PolicyRefusal
from support.simulation.cluster import service, stack
from support.simulation.team_harness import TEAM_MEMBER, TeamCluster, with_teams

#: What a refusal names, and the settings of a container that cause it, in protobuf's text format.
CONTAINERS = {
    "volume blog_data": 'mounts {type: MOUNT_TYPE_VOLUME source: "blog_data" target: "/x"}',
    "image blog_web:1": 'image: "blog_web:1"',
    "image blog_data:1": 'mounts {type: MOUNT_TYPE_IMAGE source: "blog_data:1" target: "/x"}',
    "the label": f'labels {{key: "{NAMESPACE_LABEL}" value: "blog"}}',
    "bind:/srv": 'mounts {type: MOUNT_TYPE_BIND source: "/srv" target: "/x"}',
    "docker-api:admin": 'docker_api: "admin" mounts {type: MOUNT_TYPE_BIND source: "/run/docker.sock" target: "/x"}',
    "cap:SYS_ADMIN": 'cap_add: "SYS_ADMIN"',
    "cap:SYS_NICE": 'cap_add: "SYS_NICE"',
    "device-rules": 'device_cgroup_rules: "b *:* rwm"',
    "device:/dev/sda": 'devices {host_path: "/dev/sda" container_path: "/dev/sda"}',
    "a privileged hook": 'post_start {command: "true" privileged: true}',
    "a negative oom_score_adj": "oom_score_adj: -1000",
    "a ulimit memlock": 'ulimits {name: "memlock" soft: -1 hard: -1}',
    "a ulimit rtprio": 'ulimits {name: "RTPRIO" hard: 1}',
    "a storage_opt.size": f"storage_size_bytes: {1 << 40}",
    "privileged": "privileges {privileged: true}",
    "seccomp": 'privileges {seccomp: "unconfined"}',
    "host-pid": 'namespaces {pid: "host"}',
}


def web(fields: str = "", replicas: int = 0) -> ServiceSpec:
    return text_format.Merge(fields, service("web", replicas))


async def describe_node(cluster: TeamCluster, **fields: Any) -> None:
    await cluster.stop()
    cluster.agents[0].description.MergeFrom(NodeDescription(**fields))
    await cluster.start()
    await asyncio.sleep(10)


def writes(cluster: TeamCluster, caller: Caller, spec: ServiceSpec, **external: Any) -> Iterator[Awaitable[Any]]:
    """Yields a deploy, an update and a create of a spec of shop_web."""
    whole, new = stack(spec), copy.deepcopy(spec)
    whole.MergeFrom(StackSpec(**external))
    new.annotations.name = "shop_new"
    yield cluster.deploy(caller, whole)
    yield cluster.update(caller, "shop_web", spec={"service": spec})
    yield cluster.create(caller, service=new)


@with_teams
async def test_a_service_does_not_reach_its_node_or_another_team(cluster: TeamCluster) -> None:
    """The refusal names the setting."""
    await cluster.deploy(LOCAL, stack(service("web", 0, stack="blog"), name="blog"))
    await cluster.deploy(TEAM_MEMBER, stack(web()))
    cases = {what: f"task {{container {{{fields}}}}}" for what, fields in CONTAINERS.items()}
    cases["port 22"] = "endpoint {ports {published_port: 22 target_port: 22}}"
    for caller, what in product((TEAM_MEMBER, LOCAL), cases):
        for write in writes(cluster, caller, web(cases[what])):
            with pytest.raises(PermissionDenied, match=f"uses {what}"):
                await write
    with pytest.raises(PermissionDenied, match="uses service blog_web"):
        await cluster.update(TEAM_MEMBER, "shop_web", spec={"service": web('depends_on {service: "blog_web"}')})


@with_teams
async def test_a_service_names_no_foreign_object(cluster: TeamCluster) -> None:
    """A team member gets the same answer whether or not it exists, and an ID does not reveal its name."""
    await cluster.deploy(TEAM_MEMBER, stack(web()))

    async def refusals(caller: Caller, kind: str, fields: str, reference: str) -> list[str]:
        found = []
        for external in ({f"external_{kind}s": [reference]}, {}):
            for write in writes(cluster, caller, web(f"task {{{fields.replace('REF', reference)}}}"), **external):
                with pytest.raises((PermissionDenied, NotFound, InvalidArgument)) as refusal:
                    await write
                found.append(str(refusal.value))
        return found

    for name, kind, fields in (
        ("blog_key", "secret", 'container {secrets {secret_id: "REF" secret_name: "REF"}}'),
        ("password", "secret", 'container {secret_env {secret_id: "REF" secret_name: "REF" variable: "A"}}'),
        ("blog_conf", "config", 'container {configs {config_id: "REF" config_name: "REF"}}'),
        ("blog_net", "network", 'networks {target: "REF"}'),
    ):
        missing = await refusals(TEAM_MEMBER, kind, fields, name)
        content = {} if kind == "network" else {"data": b"x"}
        created = await cluster.create(LOCAL, **{kind: {"annotations": {"name": name}, **content}})
        assert await refusals(TEAM_MEMBER, kind, fields, name) == missing
        assert name not in str(await refusals(TEAM_MEMBER, kind, fields, getattr(created.object, kind).id))
        assert all(f"uses {kind} {name}" in text for text in (await refusals(LOCAL, kind, fields, name))[:3])


@with_teams
async def test_networks_and_volumes_do_not_reach_the_node(cluster: TeamCluster) -> None:
    """That holds in a stack, for a single object, and for a volume that is created on a node."""
    await describe_node(cluster, features=["macvlan", "ipvlan", "link:eth0"])
    lan = {"driver_options": {"parent": "eth0"}, "ipam": {"pools": [{"subnet": "192.0.2.0/24"}]}}
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("network", {"driver": "macvlan", **lan}, "uses macvlan"),
        ("network", {"driver": "ipvlan", **lan}, "uses ipvlan"),
        ("network", {"driver_options": {"cloud-metadata": "true"}}, "uses cloud-metadata"),
        ("network", {"ipam": {"pools": [{"subnet": "203.0.113.0/24"}]}}, "outside the cluster's address pools"),
        ("volume", {"driver_options": {"type": "ext4", "device": "/dev/sda"}}, "uses device:/dev/sda"),
        ("volume", {"driver_options": {"type": "proc", "device": "proc"}}, "uses privileged"),
        ("volume", {"driver_options": {"type": "tmpfs", "device": "tmpfs", "o": "huge=always"}}, "the tmpfs option"),
    ]
    for caller, (kind, fields, why) in product((TEAM_MEMBER, LOCAL), cases):
        spec = {"annotations": {"name": "shop_a"}, **fields}
        requests: dict[str, Any] = {
            "Create": control.CreateRequest(spec={kind: spec}),
            "ApplyStack": control.ApplyStackRequest(spec={"name": "shop", f"{kind}s": [spec]}),
        }
        if kind == "volume":
            call = {"volume_create": {"name": "shop_a", "options": fields["driver_options"]}}
            requests["CallNodes"] = control.CallNodesRequest(call=call)
        for method, request in requests.items():
            with pytest.raises(PermissionDenied, match=why):
                await cluster.call(caller, method, request)


@with_teams
async def test_a_withdrawn_privilege_stays_out_of_reach(cluster: TeamCluster) -> None:
    """It stays while a team member could enter a stopping task that has it, and no rollback restores it."""
    cluster.behaviour.stop_s = 5
    await cluster.set_team(privileges=["privileged"])
    await cluster.deploy(LOCAL, stack(web("task {container {privileges {privileged: true}}}", 1)))
    await asyncio.sleep(10)
    await cluster.deploy(LOCAL, stack(web()))
    await asyncio.sleep(0.5)
    with pytest.raises(FailedPrecondition, match="shop_web uses privileged"):
        await cluster.set_team()
    await asyncio.sleep(15)
    assert "can no longer be rolled back" in str(await cluster.set_team())
    with pytest.raises(FailedPrecondition):
        await cluster.update(TEAM_MEMBER, "shop_web", rollback=True)
    with pytest.raises(PermissionDenied, match="uses privileged"):
        await cluster.deploy(TEAM_MEMBER, StackSpec(name="shop"), rollback={"to_release": 1})


@with_teams
async def test_what_every_node_denies_is_refused_at_once(cluster: TeamCluster) -> None:
    """Its tasks would stay pending, although the team has the privilege."""
    denied = ["privileged", "cap:SYS_NICE", "bind:/srv"]
    await describe_node(cluster, denied_privileges=denied)
    await cluster.set_team(privileges=denied)
    await cluster.deploy(LOCAL, stack(web()))
    for what in denied:
        for write in writes(cluster, LOCAL, web(f"task {{container {{{CONTAINERS[what]}}}}}")):
            with pytest.raises(PolicyRefusal, match=f"asks for {what}, and no node allows that"):
                await write


@with_teams
async def test_a_rollback_asks_before_it_restores_root(cluster: TeamCluster) -> None:
    """Nothing changes until an administrator has confirmed it."""
    spec = service("agent", 1, stack="infra")
    for is_privileged in (True, False):
        spec.task.container.privileges.privileged = is_privileged
        await cluster.deploy(LOCAL, stack(spec, name="infra"))
        await asyncio.sleep(30)
    for asks in (True, False):
        response = await cluster.deploy(LOCAL, StackSpec(name="infra"), rollback={}, confirm_grants=asks)
        assert response.grants[0].needs_confirmation
        assert cluster.stored("infra_agent").task.container.privileges.privileged != asks
