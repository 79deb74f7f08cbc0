"""An admin shares a network with a team."""

import asyncio

import pytest

from orch_manager.authorization.scope import TeamScope
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_NETWORK
from orch_rpc.callers import LOCAL, Caller
from orch_rpc.errors import FailedPrecondition, NotFound, PermissionDenied
from support.followers import describe
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import Cluster, deployed
from support.simulation.team_harness import TEAM_MEMBER, call_as
from support.simulation.virtual_time import run

PUBLIC = "proxy_default"
STATIC = "10.9.0.2"


def proxy(replicas: int = 1, label: str = "") -> StackSpec:
    spec = stack(service("edge", replicas, stack="proxy"), name="proxy")
    spec.networks[0].ipam.pools.add(subnet="10.9.0.0/29")
    spec.networks[0].annotations.labels["version"] = label
    spec.services[0].task.networks[0].ipv4_address = STATIC
    return spec


def shop(replicas: int = 1, address: str = "") -> StackSpec:
    spec = stack(service("web", replicas))
    spec.external_networks.append(PUBLIC)
    spec.services[0].task.networks.add(target=PUBLIC, ipv4_address=address)
    return spec


def check(cluster: Cluster, method: str, request: object) -> None:
    TeamScope(cluster.store)(TEAM_MEMBER, method, request)


async def deploy(cluster: Cluster, spec: StackSpec, caller: Caller = TEAM_MEMBER) -> None:
    await call_as(cluster, caller, "ApplyStack", control.ApplyStackRequest(spec=spec))
    await asyncio.sleep(15)


def guests(cluster: Cluster) -> list[bool]:
    """Returns whether the proxy, and the shop on each of its networks, is a guest."""
    services = (cluster.store.find(Service, name="proxy_edge")[0], cluster.web)
    return [on.guest for item in services for on in describe(cluster.store, item).networks]


def test_a_share_lets_a_team_attach_and_nothing_else() -> None:
    """The user deploys and enters services there, also after the owner's redeploy, but cannot change the network."""

    async def scenario() -> None:
        async with deployed(proxy()) as cluster:
            await cluster.set_team("shopping", networks=[PUBLIC])
            await cluster.set_team()
            with pytest.raises(PermissionDenied, match=f"orch team update shop --network {PUBLIC}"):
                await deploy(cluster, shop())
            await cluster.set_team(networks=[PUBLIC])
            await cluster.deploy(proxy(label="2"))
            await deploy(cluster, shop())
            assert guests(cluster) == [False, False, True]
            check(cluster, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="shop_web")))
            with pytest.raises(PermissionDenied, match="cannot change network"):
                check(cluster, "Control/Remove", control.RemoveRequest(kind=OBJECT_KIND_NETWORK, reference=PUBLIC))
            with pytest.raises(PermissionDenied, match="cannot change network"):
                check(cluster, "Control/Update", control.UpdateRequest(kind=OBJECT_KIND_NETWORK, id=PUBLIC))

    run(scenario())


def test_a_share_ends_only_when_the_team_has_left_the_network() -> None:
    """Afterwards the network looks like a mistyped name, which is not audited as a denial."""

    async def look_up(cluster: Cluster, name: str) -> None:
        await call_as(cluster, TEAM_MEMBER, "Get", control.GetRequest(kind=OBJECT_KIND_NETWORK, reference=name))

    async def scenario() -> None:
        async with deployed(proxy(), shop()) as cluster:
            await cluster.set_team(networks=[PUBLIC])
            assert guests(cluster) == [False, False, True]
            with pytest.raises(FailedPrecondition, match=f"shop_web uses network {PUBLIC}"):
                await cluster.set_team()
            await look_up(cluster, PUBLIC)
            await deploy(cluster, stack(service("web", 1)))
            await cluster.set_team()
            with pytest.raises(PermissionDenied, match="not shared"):
                await deploy(cluster, shop())
            for name in (PUBLIC, "typo"):
                with pytest.raises(NotFound, match=f"orch team update shop --network {name}") as raised:
                    await look_up(cluster, name)
                assert bool(raised.value.denial) == (name == PUBLIC)

    run(scenario())


def test_a_guest_gets_no_static_address_of_others() -> None:
    """It can neither ask for an address nor be given one whose service is stopped."""

    async def scenario() -> None:
        async with deployed(proxy(0), shop(6)) as cluster:
            held = [item.addresses[0] for task in cluster.store.all(Task) for item in task.networks]
            held += [vip.address for item in cluster.store.all(Service) for vip in item.endpoint.virtual_ips]
            assert sorted(address[:8] for address in held if address.startswith("10.9.")) == [
                f"10.9.0.{number}" for number in range(3, 7)
            ]
            await cluster.set_team(networks=[PUBLIC])
            for caller in (TEAM_MEMBER, LOCAL):
                with pytest.raises(PermissionDenied, match="the fixed address"):
                    await deploy(cluster, shop(address="10.9.0.6"), caller)

    run(scenario())


def test_the_services_of_a_removed_team_stay_guests() -> None:
    """Its members chose their aliases, which would otherwise capture the names of the network's owner."""

    async def scenario() -> None:
        async with deployed(proxy(), shop()) as cluster:
            await cluster.set_team(networks=[PUBLIC])
            await call_as(cluster, LOCAL, "RemoveTeam", control.RemoveTeamRequest(name="shop", force=True))
            await cluster.deploy(proxy(label="2"))
            assert guests(cluster) == [False, False, True]
            request = control.GetRequest(kind=OBJECT_KIND_NETWORK, reference=PUBLIC)
            assert "shop" not in str(await call_as(cluster, LOCAL, "Get", request))

    run(scenario())
