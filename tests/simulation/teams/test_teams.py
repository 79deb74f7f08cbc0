"""Teams are created, narrowed and removed without leaving anything beyond their permissions."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from orch_manager.state.owners import all_teams
from orch_manager.store.tables import cluster_of
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.anonymous import anonymous_name
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Cluster, Node, Secret, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, Team
from orch_rpc.callers import LOCAL
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OutOfDate, PermissionDenied, PolicyRefusal
from support.simulation.cluster import service, stack
from support.simulation.team_harness import TEAM_MEMBER, TeamCluster
from support.simulation.virtual_time import run


def mounting(name: str, *sources: str, stack_name: str = "shop") -> ServiceSpec:
    spec = service(name, 1, stack=stack_name)
    spec.annotations.labels[NAMESPACE_LABEL] = stack_name
    for number, source in enumerate(sources):
        kind = types.MOUNT_TYPE_BIND if source.startswith("/") else types.MOUNT_TYPE_VOLUME
        spec.task.container.mounts.add(type=kind, source=source, target=f"/mount{number}")
    return spec


def container(name: str, *sources: str) -> ServiceSpec:
    spec = ServiceSpec(annotations={"name": name}, standalone_state=types.TASK_STATE_RUNNING)
    spec.task.container.CopyFrom(mounting("box", *sources).task.container)
    spec.task.standalone.SetInParent()
    spec.mode.replicated.replicas = 1
    return spec


async def remove_team(cluster: TeamCluster) -> Any:
    return await cluster.call(LOCAL, "RemoveTeam", control.RemoveTeamRequest(name="shop", force=True))


async def set_team(cluster: TeamCluster, name: str = "shop", **fields: Any) -> Any:
    """Replaces a team. `fields` are those of the team and of the request."""
    options = {key: fields.pop(key) for key in ("adopt", "kept", "force") if key in fields}
    previous = all_teams(cluster.store).get(name)
    request = control.SetTeamRequest(team=Team(name=name, **fields), previous=previous, **options)
    return await cluster.call(LOCAL, "SetTeam", request)


def simulated(scenario: Callable[[TeamCluster], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        cluster = TeamCluster(1, nodes=2)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
        finally:
            await cluster.finish()

    return lambda: run(main())


@simulated
async def test_only_a_new_team_gets_user_namespaces_unasked(cluster: TeamCluster) -> None:
    """A request without the setting keeps it, also for a team that was stored without it."""

    def clear_the_setting(transaction: Any) -> None:
        stored = transaction.edit(Cluster, cluster_of(transaction).id)
        stored.teams["shop"].ClearField("userns")
        transaction.update(stored)

    for name, settings in (("shop", {}), ("shop", {"tasks": 9}), ("blog", {"userns": False}), ("blog", {})):
        assert not (await set_team(cluster, name, **settings)).warnings
        assert all_teams(cluster.store)[name].userns == (name == "shop")
    await cluster.store.update(clear_the_setting, reason="test")
    await set_team(cluster, tasks=10)
    assert not all_teams(cluster.store)["shop"].userns
    await set_team(cluster, userns=True)
    assert all_teams(cluster.store)["shop"].userns


@simulated
async def test_an_administrator_confirms_root_once(cluster: TeamCluster) -> None:
    """Only new root-equivalent privileges need confirmation, and nothing is stored before it."""
    spec = stack(mounting("web", "/home/ann/shop/data"))
    (grant,) = (await cluster.deploy(LOCAL, spec, confirm_grants=True)).grants
    assert (grant.privilege, grant.is_new, grant.needs_confirmation) == ("bind:/home/ann/shop/data", True, False)
    spec.services[0].task.container.namespaces.pid = "host"
    asked = await cluster.deploy(LOCAL, spec, confirm_grants=True)
    assert [grant.privilege for grant in asked.grants if grant.needs_confirmation] == ["host-pid"]
    assert not cluster.stored("shop_web").task.container.namespaces.pid
    await cluster.deploy(LOCAL, spec)
    spec.services[0].task.container.image = "web:2"
    again = await cluster.deploy(LOCAL, spec, confirm_grants=True)
    assert (again.release, [grant.is_new for grant in again.grants]) == (3, [False, False])


@simulated
async def test_a_nodes_denial_binds_administrators(cluster: TeamCluster) -> None:
    """Tasks avoid a node that denies what they need, and a deploy is refused if all nodes do."""

    async def deny_on(node_id: str) -> None:
        def write(transaction: Any) -> None:
            node = transaction.edit(Node, node_id)
            node.description.denied_privileges.append("bind:/srv/private")
            transaction.update(node)

        await cluster.store.update(write, reason="test")

    await deny_on("node0")
    await cluster.deploy(LOCAL, stack(mounting("a", "/srv"), mounting("b", "/srv/private/b")))
    await cluster.converge()
    assert {task.node_id for task in cluster.store.all(Task)} == {"node1"}
    await deny_on("node1")
    with pytest.raises(PolicyRefusal, match="ORCHD_DENY"):
        await cluster.deploy(LOCAL, stack(mounting("c", "/srv")))
    await cluster.scale("shop_a", 0)


@simulated
async def test_one_command_allows_a_whole_stack(cluster: TeamCluster) -> None:
    """Administrators get the same refusal as members, and a privilege that crosses the boundary needs force."""
    await set_team(cluster)
    spec = stack(mounting("a", "/opt/shop/a/1", "/opt/shop/a/2"), mounting("b", "/opt/shop/b"))
    spec.services[1].task.container.namespaces.network = "host"
    del spec.services[1].task.networks[:]
    for caller in (TEAM_MEMBER, LOCAL):
        with pytest.raises(PermissionDenied, match="orch team update shop --allow bind:/opt/shop --allow host-network"):
            await cluster.deploy(caller, spec)
    with pytest.raises(FailedPrecondition, match="host-network: this makes the team's members administrators"):
        await set_team(cluster, privileges=["bind:/opt/shop", "host-network"])
    await set_team(cluster, privileges=["bind:/opt/shop", "host-network"], force=True)
    await cluster.deploy(TEAM_MEMBER, spec)
    await cluster.converge()
    spec.services[1].task.container.cap_add.append("cap_net_raw")
    with pytest.raises(PermissionDenied, match="--allow cap:NET_RAW"):
        await cluster.deploy(TEAM_MEMBER, spec)


@simulated
async def test_the_advice_for_a_port_keeps_the_other_ports(cluster: TeamCluster) -> None:
    """The first list of ports replaces the default range."""
    await set_team(cluster)
    web, mail = mounting("web"), mounting("mail")
    web.endpoint.ports.add(target_port=80, published_port=8080)
    mail.endpoint.ports.add(target_port=25, published_port=25)
    await cluster.deploy(TEAM_MEMBER, stack(web))
    with pytest.raises(PermissionDenied, match="orch team update shop --ports 25,8080"):
        await cluster.deploy(TEAM_MEMBER, stack(mail))


@simulated
async def test_teams_do_not_overlap(cluster: TeamCluster) -> None:
    """They share no name, writable directory, domain or port, and a concurrent change is not lost."""
    ports = [{"first": 8000, "last": 8099}]
    await set_team(cluster, privileges=["bind:/srv/shop", "bind-ro:/mnt/films"], domains=["*.shop.test"], ports=ports)
    clashes: list[dict[str, Any]] = [
        {"name": "shop-eu"},
        {"name": "blog", "privileges": ["bind-ro:/srv"]},
        {"name": "blog", "privileges": ["bind:/mnt/x/../films/new"]},
        {"name": "blog", "domains": ["blog.shop.test"]},
        {"name": "blog", "ports": [{"first": 8099, "last": 8100}]},
    ]
    for fields in clashes:
        with pytest.raises(FailedPrecondition, match="of team shop"):
            await set_team(cluster, **fields)
    for name in ("standalone", "anon", "container", "a_b", "shop-", ""):
        with pytest.raises(InvalidArgument):
            await set_team(cluster, name)
    await set_team(cluster, "shopping", privileges=["bind:/srv/shopping", "bind-ro:/mnt/films"])
    with pytest.raises(OutOfDate):
        await cluster.call(LOCAL, "SetTeam", control.SetTeamRequest(team={"name": "shop"}))


@simulated
async def test_a_permission_stays_until_nothing_can_use_it(cluster: TeamCluster) -> None:
    """That includes the stable revision beside a canary. No rollback brings it back afterwards."""
    await set_team(cluster, privileges=["bind:/srv/shop"])
    for spec in (mounting("web", "/srv/shop"), mounting("web")):
        spec.mode.replicated.replicas, spec.canary.replicas = 2, 1
        await cluster.deploy(TEAM_MEMBER, stack(spec))
        await asyncio.sleep(10)
        with pytest.raises(FailedPrecondition, match="service shop_web uses bind:/srv/shop"):
            await set_team(cluster)
    await cluster.update(TEAM_MEMBER, "shop_web", promote=True)
    await asyncio.sleep(30)
    assert "shop_web can no longer be rolled back" in (await set_team(cluster)).warnings[0]
    rollback = control.ApplyStackRequest(spec={"name": "shop"}, rollback={"to_release": 1, "force": True})
    with pytest.raises(FailedPrecondition, match="no previous"):
        await cluster.update(LOCAL, "shop_web", rollback=True)
    with pytest.raises(PermissionDenied, match="bind:/srv/shop"):
        await cluster.call(LOCAL, "ApplyStack", rollback)
    await set_team(cluster, privileges=["bind:/srv/shop"])
    await cluster.call(TEAM_MEMBER, "ApplyStack", rollback)
    await cluster.converge()


@simulated
async def test_adoption_and_removal_replace_no_task(cluster: TeamCluster) -> None:
    """A stack that is left out keeps its secret, its volume and its name, even after it has been removed."""
    await cluster.create(LOCAL, secret={"annotations": {"name": "shop_key"}, "data": b"one"})
    monitor = stack(mounting("agent", "/proc", "shop_history", stack_name="shop-mon"), name="shop-mon")
    monitor.services[0].task.container.secrets.add(secret_name="shop_key").file.path = "/key"
    monitor.external_secrets.append("shop_key")
    for spec in (monitor, stack(mounting("web"))):
        await cluster.deploy(LOCAL, spec)
    await cluster.converge()
    task_id = cluster.task("shop_web").id
    with pytest.raises(FailedPrecondition, match=r"stack shop; stack shop-mon; volume shop_history(?s:.*)--adopt"):
        await set_team(cluster)
    with pytest.raises(FailedPrecondition, match="shop-mon_agent uses bind:/proc"):
        await set_team(cluster, adopt=True)
    assert (await set_team(cluster, adopt=True, kept=["shop-mon"])).transferred == ["stack shop"]
    assert (await cluster.deploy(TEAM_MEMBER, stack(mounting("web")))).release == 1
    assert [secret.team for secret in cluster.store.all(Secret)] == [""]
    await cluster.remove("shop-mon")
    await asyncio.sleep(30)
    for spec in (
        stack(name="shop-mon"),
        stack(mounting("a", "shop_history")),
        stack(mounting("a", "shop_{{.Task.Slot}}")),
    ):
        with pytest.raises(PermissionDenied):
            await cluster.deploy(TEAM_MEMBER, spec)
    await cluster.deploy(LOCAL, monitor)
    with pytest.raises(FailedPrecondition, match="it has stack shop"):
        await cluster.call(LOCAL, "RemoveTeam", control.RemoveTeamRequest(name="shop"))
    await cluster.call(LOCAL, "RemoveTeam", control.RemoveTeamRequest(name="shop", force=True))
    await cluster.converge()
    assert (cluster.task("shop_web").id, cluster.task("shop_web").team) == (task_id, "")


@simulated
async def test_an_open_socket_does_not_change_its_owner(cluster: TeamCluster) -> None:
    """The team's members could enter the task and read the whole cluster."""
    await cluster.deploy(LOCAL, stack(mounting("proxy", "/var/run/docker.sock")))
    with pytest.raises(FailedPrecondition, match="Docker socket"):
        await set_team(cluster, adopt=True)


@simulated
async def test_no_socket_of_a_team_passes_to_the_administrators(cluster: TeamCluster) -> None:
    """Neither one that names the team, nor one that the service's rollback would open for the whole cluster."""
    await set_team(cluster)
    named, plain = mounting("a", "/var/run/docker.sock"), mounting("b", "/var/run/docker.sock")
    named.task.container.docker_api_team = "shop"
    for services in ((named, plain), (named, mounting("b"))):
        await cluster.deploy(TEAM_MEMBER, stack(*services))
        await asyncio.sleep(30)
    with pytest.raises(FailedPrecondition, match="shop_a has a Docker socket"):
        await remove_team(cluster)
    await cluster.deploy(TEAM_MEMBER, stack(mounting("b")), prune=True)
    await asyncio.sleep(30)
    assert "review" in (await remove_team(cluster)).warnings[0]
    with pytest.raises(FailedPrecondition, match="no previous"):
        await cluster.update(LOCAL, "shop_b", rollback=True)
    with pytest.raises(NotFound, match="no release 1"):
        await cluster.deploy(LOCAL, stack(), rollback={"to_release": 1})


@simulated
async def test_a_new_team_inherits_nothing_unasked(cluster: TeamCluster) -> None:
    """Events, build caches and anonymous volumes carry only the name of their team."""
    await set_team(cluster)
    await remove_team(cluster)
    with pytest.raises(FailedPrecondition, match="an earlier team shop"):
        await set_team(cluster)
    await set_team(cluster, adopt=True)


@simulated
async def test_a_shared_network_does_not_change_its_owner_silently(cluster: TeamCluster) -> None:
    """Its owner can capture the guests' names. The share outlasts the network."""
    await cluster.create(LOCAL, network={"annotations": {"name": "shop_net"}})
    await set_team(cluster, "blog", networks=["shop_net"])
    await cluster.call(LOCAL, "Remove", control.RemoveRequest(kind=types.OBJECT_KIND_NETWORK, reference="shop_net"))
    await asyncio.sleep(10)
    with pytest.raises(FailedPrecondition, match="network shop_net"):
        await set_team(cluster)
    assert "network shop_net, which team blog may join" in str((await set_team(cluster, adopt=True)).warnings)
    assert not (await set_team(cluster, adopt=True)).warnings


@simulated
async def test_an_anonymous_volume_stays_with_its_creator(cluster: TeamCluster) -> None:
    """A container with another one's volumes does not bring them into a team. The reverse gets a warning."""
    created = await cluster.create(LOCAL, service=container("db"))
    await cluster.create(LOCAL, service=container("shop-backup", anonymous_name(created.object.service.id, "/data")))
    with pytest.raises(FailedPrecondition, match="shop-backup uses volume anon-"):
        await set_team(cluster, adopt=True)
    await set_team(cluster, adopt=True, kept=["shop-backup"])
    created = await cluster.create(TEAM_MEMBER, service=container("shop-db"))
    volume = anonymous_name(created.object.service.id, "/data")
    (warning,) = (await cluster.create(LOCAL, service=container("backup", volume))).warnings
    assert f"team shop control volume {volume}" in warning


@simulated
async def test_every_run_of_an_adopted_container_must_fit(cluster: TeamCluster) -> None:
    """A copy that names an earlier run gets the mounts of that run."""
    await cluster.create(LOCAL, service=container("shop-db", "bank_data"))
    await asyncio.sleep(10)
    spec = container("shop-db")
    spec.task.force_update = 1
    await cluster.update(LOCAL, "shop-db", spec={"service": spec})
    await asyncio.sleep(30)
    with pytest.raises(FailedPrecondition, match="uses volume bank_data"):
        await set_team(cluster, adopt=True)


@simulated
async def test_a_teams_file_takes_no_name_that_others_rely_on(cluster: TeamCluster) -> None:
    """Even if an administrator deploys it, it gets no name of another team, and no other owner's default network."""
    await set_team(cluster)
    await set_team(cluster, "blog")
    for name in ("standalone", "blog_standalone"):
        spec = stack(mounting("web"))
        spec.networks.add().annotations.name = name
        with pytest.raises(PermissionDenied, match=f"network {name} uses a name of"):
            await cluster.deploy(LOCAL, spec)
    secret = {"annotations": {"name": "blog_key", "labels": {NAMESPACE_LABEL: "shop"}}, "data": b"one"}
    with pytest.raises(PermissionDenied, match="a name of team blog"):
        await cluster.create(LOCAL, secret=secret)


@simulated
async def test_a_directory_is_taken_away_with_a_warning(cluster: TeamCluster) -> None:
    """Nodes distrust the links in a directory only while a team can write to it."""
    await set_team(cluster, privileges=["bind:/srv/shop/a", "bind-ro:/srv/docs"])
    assert not (await set_team(cluster, privileges=["bind:/srv/shop"])).warnings
    with pytest.raises(FailedPrecondition, match="may have made /srv/shop/a a symbolic link"):
        await set_team(cluster, privileges=["bind-ro:/srv/shop/a"])
    (narrowed,) = (await set_team(cluster, privileges=["bind:/srv/shop/a"], force=True)).warnings
    (removed,) = (await remove_team(cluster)).warnings
    assert narrowed.endswith("find /srv/shop/ -type l")
    assert removed.endswith("find /srv/shop/a/ -type l")


@simulated
async def test_placement_holds_for_present_and_future_services(cluster: TeamCluster) -> None:
    """It cannot be set against a running task, and neither setting nor lifting it is a new release."""
    await set_team(cluster)
    await cluster.deploy(TEAM_MEMBER, stack(mounting("web")))
    await cluster.converge()
    first = cluster.task("shop_web")
    with pytest.raises(FailedPrecondition, match="does not meet"):
        await set_team(cluster, constraints=[f"node.id != {first.node_id}"])
    await set_team(cluster, constraints=[f"node.id == {first.node_id}"])
    assert (await cluster.deploy(TEAM_MEMBER, stack(mounting("web")))).release == 1
    everywhere = mounting("agent")
    getattr(everywhere.mode, "global").SetInParent()
    await cluster.deploy(TEAM_MEMBER, stack(mounting("web"), everywhere))
    await asyncio.sleep(5)
    assert [task.node_id for task in cluster.store.all(Task)] == [first.node_id] * 2
    await set_team(cluster)
    await cluster.converge()
    assert (await cluster.deploy(TEAM_MEMBER, stack(mounting("web"), everywhere))).release == 2
    assert cluster.task("shop_web").id == first.id


@simulated
async def test_an_administrator_is_warned_of_relying_on_a_team(cluster: TeamCluster) -> None:
    """One warning names the directory, the image and the volume."""
    await set_team(cluster, privileges=["bind:/srv/shop"])
    spec = mounting("job", "/srv/shop/dump", "shop_data", stack_name="backup")
    spec.task.container.image = "shop_tools:1"
    warnings = (await cluster.deploy(LOCAL, stack(spec, name="backup"))).warnings
    (warning,) = (text for text in warnings if "team shop" in text)
    assert all(name in warning for name in ("directory /srv/shop", "image shop_tools:1", "volume shop_data"))


@simulated
async def test_sources_are_created_only_on_the_only_node(cluster: TeamCluster) -> None:
    """A task may create the source of a short-syntax bind mount only if no other node meets its constraints."""
    anywhere, pinned = mounting("anywhere", "/srv/a"), mounting("pinned", "/srv/b")
    pinned.task.placement.constraints.append("node.id == node1")
    for spec in (anywhere, pinned):
        spec.task.container.mounts[0].bind.create_on_only_node = True
    await cluster.deploy(LOCAL, stack(anywhere, pinned))
    await cluster.converge()
    assert [cluster.task(name).is_on_only_node for name in ("shop_anywhere", "shop_pinned")] == [False, True]


@simulated
async def test_no_spelling_leaves_a_directory(cluster: TeamCluster) -> None:
    """A placeholder cannot undo or extend the text before it."""
    await set_team(cluster, privileges=["bind:/srv/shop"])
    for source in (
        '/srv/shop/{{index .Service.Labels "path"}}',
        '/srv/shop/{{index .Service.Labels "path"}}/../x',
        '/srv/shop{{index .Service.Labels "rest"}}',
        'shop{{index .Service.Labels "rest"}}',
        "/srv/shop/../bank",
    ):
        spec = mounting("other", source)
        spec.annotations.labels.update({"path": "../bank/y", "rest": "ping"})
        with pytest.raises((InvalidArgument, PermissionDenied)):
            await cluster.deploy(TEAM_MEMBER, stack(spec))


@simulated
async def test_a_team_cannot_hide_an_image_behind_a_name(cluster: TeamCluster) -> None:
    """Only a pin that the image's own registry could have given is kept, as Docker's client sends it."""
    await set_team(cluster)
    await cluster.deploy(TEAM_MEMBER, stack(mounting("web")))
    digest = "sha256:" + "e" * 64
    for image, pin, is_kept in (
        ("web:2", digest, False),
        ("web:3", f"evil.example/web@{digest}", False),
        ("sha256:1", f"sha256@{digest}", False),
        ("web", f"web@{digest}", True),
        ("web@sha256:" + "a" * 64, f"web@{digest}", False),
    ):
        spec = mounting("web")
        spec.task.container.image, spec.task.container.image_digest = image, pin
        spec.task.container.mounts.add(type=types.MOUNT_TYPE_IMAGE, source=image, target="/a", image={"digest": pin})
        await cluster.update(TEAM_MEMBER, "shop_web", spec={"service": spec})
        assert (digest in str(cluster.store.all(Service)[0].spec)) == is_kept
