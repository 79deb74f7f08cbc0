"""Registry logins live as long as their owners, and no request reaches them or any other internal object."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest

from orch_manager.api.logins import list_logins, remove_login, set_login
from orch_manager.authorization.scope import TeamScope
from orch_manager.store.schema import API_KINDS, KINDS, SCHEMA
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import HostCertificate, IssuerKeys, Login, Notifications, Stack
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_SECRET, OBJECT_KIND_SERVICE
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

HUB = "docker.io"
LOGIN = RegistryLogin(registry=HUB, username="ann", password="hunter2")
OTHER = RegistryLogin(registry=HUB, username="ann", password="other")


def lone_service(name: str) -> ServiceSpec:
    spec = service(name, 1, stack="lone")
    spec.task.ClearField("networks")
    return spec


def shop(*logins: RegistryLogin, replicas: int = 1) -> control.ApplyStackRequest:
    return control.ApplyStackRequest(spec=stack(service("web", replicas)), logins=logins, prune=True)


@asynccontextmanager
async def with_logins() -> AsyncIterator[SimulatedCluster]:
    """Yields a cluster that has a login, as have its stack shop and its service lone_web."""
    cluster = SimulatedCluster(1, nodes=1)
    await cluster.start()
    try:
        await asyncio.sleep(2)
        await set_login(cluster.store, LOGIN)
        await cluster.manager.control.ApplyStack(shop(LOGIN), None)
        create = control.CreateRequest(spec=control.Spec(service=lone_service("web")), logins=[LOGIN])
        await cluster.manager.control.Create(create, None)
        await asyncio.sleep(15)
        yield cluster
    finally:
        await cluster.finish()


def owners(cluster: SimulatedCluster) -> set[str]:
    return {each.stack or each.service for each in list_logins(cluster.store)}


def thieves(reference: str) -> Iterator[ServiceSpec]:
    """Yields a service for each way to refer to stored content."""
    mount, variable, config, route = (lone_service("thief") for _ in range(4))
    mount.task.container.secrets.add(secret_id=reference, secret_name="x")
    variable.task.container.secret_env.add(secret_id=reference, secret_name="x", variable="X")
    config.task.container.configs.add(config_id=reference, config_name="x")
    route.endpoint.routes.add(host="a.test", port=80, certificate_id=reference, certificate="x")
    yield from (mount, variable, config, route)


def test_no_request_can_name_an_internal_object() -> None:
    """Not even an administrator mounts, keeps, relabels or lists a login, a receiver's URL or a private key."""

    async def scenario() -> None:
        async with with_logins() as cluster:
            api = cluster.manager.control
            others = (Notifications(id="urls"), IssuerKeys(id="keys"), HostCertificate(id="a.test"))
            await cluster.store.update(lambda transaction: [transaction.create(each) for each in others], reason="test")
            names = [f"{owner}login.{HUB}" for owner in ("", "shop_", "lone_web_")]
            for reference in (*names, *(each.id for each in (*others, *cluster.store.all(Login)))):
                for thief in thieves(reference):
                    with pytest.raises(NotFound):
                        await api.Create(control.CreateRequest(spec=control.Spec(service=thief)), None)
                with pytest.raises(NotFound):
                    await api.Update(control.UpdateRequest(kind=OBJECT_KIND_SECRET, id=reference), None)
                kept, external = shop(), shop()
                kept.spec.secrets.add().annotations.name = reference
                kept.spec.kept_secrets.append(reference)
                external.spec.external_secrets.append(reference)
                with pytest.raises((FailedPrecondition, InvalidArgument), match=r"no stored content|not a valid"):
                    await api.ApplyStack(kept, None)
                with pytest.raises(NotFound):
                    await api.ApplyStack(external, None)
            for kind in set(KINDS) - set(API_KINDS):
                with pytest.raises(InvalidArgument, match="unknown object kind"):
                    await api.List(control.ListRequest(kind=SCHEMA[kind].number, stale=True), None)
            assert LOGIN.password not in str([cluster.store.all(kind) for kind in API_KINDS])
            assert await api.PlanStack(shop(LOGIN), None) == await api.PlanStack(shop(OTHER), None)

    run(scenario())


def test_a_login_lasts_until_it_is_replaced_or_its_owner_is_removed() -> None:
    """It makes no release of its stack, and survives a prune, a rollback and a refused request."""

    async def scenario() -> None:
        async with with_logins() as cluster:
            api, stack_id = cluster.manager.control, cluster.store.all(Stack)[0].id
            assert (await api.ApplyStack(shop(OTHER), None)).release == 1
            await api.ApplyStack(shop(replicas=2), None)
            rollback, as_secret = shop(), shop(LOGIN)
            rollback.rollback.to_release = 1
            await api.ApplyStack(rollback, None)
            as_secret.spec.secrets.add(registry=HUB, data=b"x").annotations.name = f"shop_login.{HUB}"
            for refused in (as_secret, shop(RegistryLogin(registry=HUB)), shop(RegistryLogin(identity_token="t"))):
                with pytest.raises(InvalidArgument, match="login"):
                    await api.ApplyStack(refused, None)
            assert cluster.store.find(Login, owner_id=stack_id)[0].credentials == OTHER.SerializeToString()
            assert owners(cluster) == {"", "shop", "lone_web"}
            await cluster.remove("shop")
            await api.Remove(control.RemoveRequest(kind=OBJECT_KIND_SERVICE, reference="lone_web"), None)
            await asyncio.sleep(30)
            await remove_login(cluster.store, control.RemoveLoginRequest(registry=HUB))
            assert not cluster.store.all(Login)

    run(scenario())


def test_a_new_stack_does_not_inherit_the_login_of_a_removed_one() -> None:
    """A label starts a stack afresh under its old ID while the old tasks are still stopping."""

    async def scenario() -> None:
        async with with_logins() as cluster:
            api, heir = cluster.manager.control, lone_service("heir")
            heir.annotations.labels[NAMESPACE_LABEL] = "shop"
            removed = await api.RemoveStack(control.RemoveStackRequest(name="shop"), None)
            await api.Create(control.CreateRequest(spec=control.Spec(service=heir)), None)
            await asyncio.sleep(30)
            assert cluster.store.get(Stack, removed.stack_id)
            assert owners(cluster) == {"", "lone_web"}

    run(scenario())


def test_a_team_member_sees_and_removes_only_own_logins() -> None:
    """The cluster's login is not among them."""

    async def scenario() -> None:
        async with with_logins() as cluster:
            await cluster.set_team()
            user, check = Caller(CallerKind.USER, "ci", "cluster", UserRole.DEPLOY, "shop"), TeamScope(cluster.store)
            check(user, "Control/ApplyStack", shop(LOGIN))
            check(user, "Control/ListLogins", control.ListLoginsRequest())
            check(user, "Control/RemoveLogin", control.RemoveLoginRequest(registry=HUB, stack="shop"))
            for method, request in (
                ("Control/SetLogin", control.SetLoginRequest(login=OTHER)),
                ("Control/RemoveLogin", control.RemoveLoginRequest(registry=HUB)),
                ("Control/RemoveLogin", control.RemoveLoginRequest(registry=HUB, service="lone_web")),
            ):
                with pytest.raises(PermissionDenied):
                    check(user, method, request)
            calling_as(user)
            assert owners(cluster) == {"shop"}

    run(scenario())
