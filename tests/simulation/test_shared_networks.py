"""An admin shares a network with a stack prefix."""

from __future__ import annotations

import asyncio

import pytest
from orch_manager.control.sharing import share_network

from followers import describe
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.scope import StackScope
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Network, Service, Task
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_NETWORK
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, NotFound, PermissionDenied
from simulation.cluster import service, stack
from simulation.shop_rig import Cluster, deployed
from simulation.virtual_time import run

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


async def share(cluster: Cluster, prefix: str, *, unshare: bool = False) -> list[str]:
    request = control.ShareNetworkRequest(network=PUBLIC, team=prefix, unshare=unshare)
    return (await share_network(cluster.store, request))[1]


def check(cluster: Cluster, method: str, request: object) -> None:
    StackScope(cluster.store)(Caller(CallerKind.USER, "ci", "cluster", UserRole.DEPLOY, "shop"), method, request)


def check_deploy(cluster: Cluster, spec: StackSpec) -> None:
    check(cluster, "Control/ApplyStack", control.ApplyStackRequest(spec=spec))


def guests(cluster: Cluster) -> list[bool]:
    """Returns whether the proxy, and the shop on each of its networks, is a guest."""
    services = (cluster.store.find(Service, name="proxy_edge")[0], cluster.web)
    return [on.guest for item in services for on in describe(cluster.store, item).networks]


def test_a_share_lets_a_limited_user_attach_and_nothing_else() -> None:
    """The user deploys and enters services there, also after the owner's redeploy, but cannot change the network."""

    async def scenario() -> None:
        async with deployed(proxy()) as cluster:
            await share(cluster, "shopping")
            await share(cluster, "shop-eu")
            with pytest.raises(PermissionDenied, match=f"orch network share {PUBLIC} shop"):
                check_deploy(cluster, shop())
            await share(cluster, "shop")
            await cluster.deploy(proxy(label="2"))
            check_deploy(cluster, shop())
            await cluster.deploy(shop())
            assert guests(cluster) == [False, False, True]
            check(cluster, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="shop_web")))
            with pytest.raises(PermissionDenied, match="cannot change network"):
                check(cluster, "Control/Remove", control.RemoveRequest(kind=OBJECT_KIND_NETWORK, reference=PUBLIC))
            with pytest.raises(PermissionDenied, match="cannot change network"):
                check(cluster, "Control/Update", control.UpdateRequest(kind=OBJECT_KIND_NETWORK, id=PUBLIC))
            with pytest.raises(FailedPrecondition, match="belongs to the prefix proxy"):
                await share(cluster, "proxy")

    run(scenario())


def test_unsharing_leaves_services_running_with_confined_names() -> None:
    """The user loses access at once, and the aliases that are still there do not become visible."""

    async def scenario() -> None:
        async with deployed(proxy(), shop()) as cluster:
            with pytest.raises(NotFound, match="not shared with shop"):
                await share(cluster, "shop", unshare=True)
            await share(cluster, "shop")
            running = cluster.running()
            (warning,) = await share(cluster, "shop", unshare=True)
            assert f"still attached to {PUBLIC}: shop_web" in warning
            await share(cluster, "blog")
            await asyncio.sleep(5)
            assert (cluster.running(), guests(cluster)) == (running, [False, False, True])
            with pytest.raises(PermissionDenied, match="not shared"):
                check_deploy(cluster, shop())
            check_deploy(cluster, stack(service("web", 1)))
            await cluster.remove("shop")
            await asyncio.sleep(15)
            await share(cluster, "blog", unshare=True)
            assert not cluster.store.find(Network, name=PUBLIC)[0].formerly_shared_with

    run(scenario())


def test_an_unshared_network_is_visible_until_the_user_has_left_it() -> None:
    """`--network-rm` needs its name. Afterwards it looks like a mistyped name, which is not audited as a denial."""

    def look_up(cluster: Cluster, name: str) -> None:
        calling_as(Caller(CallerKind.USER, "ci", "cluster", UserRole.DEPLOY, "shop"), "Control/Get")
        try:
            resolve(cluster.store, Network, name)
        finally:
            calling_as(LOCAL, "Control/ApplyStack")

    async def scenario() -> None:
        async with deployed(proxy(), shop()) as cluster:
            await share(cluster, "shop")
            await share(cluster, "shop", unshare=True)
            look_up(cluster, PUBLIC)
            await cluster.deploy(stack(service("web", 1)))
            for name in (PUBLIC, "typo"):
                with pytest.raises(NotFound, match=f"orch network share {name} shop") as raised:
                    look_up(cluster, name)
                assert bool(raised.value.denial) == (name == PUBLIC)

    run(scenario())


def test_a_guest_gets_no_static_address_of_others() -> None:
    """It can neither ask for an address nor be given one whose service is stopped. It keeps what an admin assigned."""

    async def scenario() -> None:
        async with deployed(proxy(0), shop(6)) as cluster:
            held = [item.addresses[0] for task in cluster.store.all(Task) for item in task.networks]
            held += [vip.address for item in cluster.store.all(Service) for vip in item.endpoint.virtual_ips]
            assert sorted(address[:8] for address in held if address.startswith("10.9.")) == [
                f"10.9.0.{number}" for number in range(3, 7)
            ]
            await share(cluster, "shop")
            with pytest.raises(PermissionDenied, match="is shared with other stacks"):
                check_deploy(cluster, shop(address="10.9.0.6"))
            await cluster.deploy(shop(address="10.9.0.6"))
            check_deploy(cluster, shop(address="10.9.0.6"))

    run(scenario())
