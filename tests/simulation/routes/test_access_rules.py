"""The life cycle of access rules on a whole manager. See docs/decisions/0103-access-rules.md."""

import asyncio
import re
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from orch_manager.dispatcher.access_rules import open_part
from orch_manager.dispatcher.endpoints import header_of
from orch_manager.store.access_rules import claimants, settle_access_rules
from orch_manager.store.transaction import Transaction
from orch_model.ingress.access_rules import assigned_access_rules, assigned_routes
from orch_model.ingress.syntax import route_name
from orch_model.labels import is_obsolete
from orch_model.status.problems import ClusterProblem, find_problems
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import HostAccessRules, Secret, Service
from orch_proto.types_pb2 import OBJECT_KIND_SECRET
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OrchError, PermissionDenied
from support.simulation.reports import problems, snapshot
from support.simulation.route_harness import ADMIN, EVIL, READER, SERVICE, SHOP, World, pem, simulated, web

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("access rules fail closed")]

#: `World.deploy` calls its only secret "pem".
CLOSED = "{host: a.test, basic_auth: pem}"
OFFICE = "{host: a.test, allow_ips: [10.0.0.0/8]}"
FORWARD_AUTH = "{host: a.test, forward_auth: auth.test/verify}"
API = web("a.test/api")
WILDCARD = "'*.x.localhost'"
BELOW = "{host: a.x.localhost, basic_auth: pem}"


def in_force(world: World) -> HostAccessRules:
    """Returns the access rules of a.test, which all its services and the route without a path must agree on."""
    services = claimants(world.cluster.store, "a.test")
    first, *others = (service.protected_hosts.get("a.test", HostAccessRules()) for service in services)
    assert all(other == first for other in others)
    routes = (route for service in services if not service.is_pending_removal for route in service.spec.endpoint.routes)
    assert all(
        route.access_rules == first.access_rules for route in routes if (route.host, route.path) == ("a.test", "")
    )
    return first


def passwords(world: World) -> str:
    return (world.cluster.store.get(Secret, in_force(world).access_rules.basic_auth_id) or Secret()).spec.data.decode()


def assigned(world: World) -> dict[str, str]:
    """Returns the passwords of each route that the nodes get."""
    store, found = world.cluster.store, {}
    for service in store.all(Service):
        for route in assigned_routes(service):
            assert route_name(route) not in found
            secret = (
                store.get(Secret, service.protected_hosts.get(route.host, HostAccessRules()).access_rules.basic_auth_id)
                or Secret()
            )
            found[route_name(route).replace(".x.localhost", "")] = secret.spec.data.decode()
    return found


def said(response: Any) -> str:
    return "\n".join(response.warnings)


async def remove(world: World, name: str, kind: Any = SERVICE) -> Any:
    return await world.call("Remove", control.RemoveRequest(kind=kind, reference=name))


@simulated
async def test_access_rules_last_as_long_as_their_host(world: World) -> None:
    """It keeps its secret too, through a removal, a prune, and a deploy that replaces the host's only route."""
    assert not said(await world.deploy(key="ann:password", web=web(CLOSED), api=API))
    await world.settle()
    assert (
        "a.test keeps its access rules, although no route declares them: "
        "to change them or to open the host, add the route a.test without a path"
    ) in said(await remove(world, "shop_web"))
    await world.settle()
    with pytest.raises(FailedPrecondition, match="used by service shop_api"):
        await remove(world, "shop_pem", OBJECT_KIND_SECRET)
    assert "add the route a.test without a path" in said(await world.deploy(api=web(""), docs=web("a.test/docs")))
    await world.settle()
    assert passwords(world) == "ann:password"
    await world.roll_back_stack(to=1)
    await world.settle()
    assert passwords(world) == "ann:password"
    assert "a.test is now open to everyone" in said(await world.deploy(web=web("a.test"), api=API))
    assert in_force(world) == HostAccessRules()
    await world.deploy(web=web(OFFICE), api=API)
    await world.call("RemoveStack", control.RemoveStackRequest(name="shop"))
    await world.deploy("blog", api=API)
    assert in_force(world) == HostAccessRules(), "the next owner inherits nothing"
    await world.settle()
    assert not world.cluster.store.all(Secret)


@simulated
async def test_no_rollback_changes_who_enters(world: World) -> None:
    """New passwords restart nothing. Only an open host gets the access rules of the restored release."""
    await world.deploy(web=web("a.test", image="web:0"), api=API)
    await world.settle()
    await world.deploy(key="ann:one", web=web(CLOSED), api=API)
    await world.settle()
    tasks = world.tasks()
    assert "new content" in str((await world.deploy(key="ann:two", web=web(CLOSED), api=API)).changes)
    assert passwords(world) == "ann:two"
    await world.settle()
    assert world.tasks() == tasks
    for release, image in ((0, "web:0"), (2, "web:1")):
        assert said(await world.roll_back_stack(to=release)).startswith(
            "a.test keeps its latest access rules: a rollback does not change who may enter"
        )
        await world.settle()
        assert (passwords(world), world.spec().task.container.image) == ("ann:two", image)
    await world.deploy(key="ann:three", web=web(CLOSED, image="web:2"), api=API)
    await world.settle()
    assert "a.test keeps its latest" in said(await world.roll_back())
    await world.update(world.spec())
    await world.settle()
    assert passwords(world) == "ann:three"
    await world.deploy(web=web("a.test", image="web:3"), api=API)
    await world.settle()
    await world.roll_back_stack()
    assert passwords(world) == "ann:three"


@simulated
async def test_a_write_that_declares_nothing_opens_nothing(world: World) -> None:
    """That holds for code that knows nothing about access rules."""

    def forget(transaction: Transaction) -> None:
        for stored in transaction.all(Service):
            service = transaction.edit(Service, stored.id)
            service.ClearField("protected_hosts")
            service.spec.endpoint.routes[0].ClearField("access_rules")
            transaction.update(service)

    await world.deploy(key="ann:one", web=web(CLOSED), api=API)
    await world.cluster.store.update(forget, reason="test")
    assert passwords(world) == "ann:one"


@simulated
async def test_a_pruned_service_follows_the_new_service(world: World) -> None:
    """It still serves, and an update of its outdated spec declares nothing."""
    await world.deploy(web=web("a.test"))
    await world.settle()
    await world.deploy(key="ann:one", site=web(CLOSED, "deploy: {placement: {constraints: [node.labels.a==b]}}"))
    await asyncio.sleep(10)
    await world.update(world.spec())
    assert len(claimants(world.cluster.store, "a.test")) == 2
    assert world.spec().endpoint.routes[0].access_rules == in_force(world).access_rules, "an update may bring it back"
    assert passwords(world) == "ann:one"


@simulated
async def test_single_writes_declare_access_rules(world: World) -> None:
    """As those of docker stack deploy do, in any order."""
    await world.deploy(api=API, web=web(""))
    spec = world.spec()
    spec.endpoint.routes.add(host="a.test", port=80, access_rules={"allow_ips": ["10.0.0.0/8"]})
    await world.update(spec)
    docs = world.spec("shop_api")
    docs.annotations.name, docs.endpoint.routes[0].path = "shop_docs", "/docs"
    await world.call("Create", control.CreateRequest(spec=control.Spec(service=docs)))
    assert in_force(world).access_rules.allow_ips == ["10.0.0.0/8"]
    spec.endpoint.routes[0].ClearField("access_rules")
    assert "a.test is now open to everyone: its route no longer has allow_ips" in said(await world.update(spec))
    assert in_force(world) == HostAccessRules()


@simulated
async def test_passwords_are_checked_and_not_revealed(world: World) -> None:
    """Neither to a reader's plan, nor to another team's route."""

    def request(content: str) -> control.ApplyStackRequest:
        unchecked = world.request(key="ann:one", web=web(CLOSED))
        unchecked.spec.secrets[0].data = content.encode()
        return unchecked

    with pytest.raises(InvalidArgument, match=r"secret shop_pem cannot protect a\.test: line 2 lacks"):
        await world.call("ApplyStack", request("ann:one\nbob"))
    assert not world.cluster.store.all(Secret)
    await world.deploy(key="ann:one", web=web(CLOSED))
    await world.settle()
    plans = {str(await world.call("PlanStack", request(guess), READER)) for guess in ("ann:one", "ann:two", "bob")}
    assert len(plans) == 1
    await world.allow("evil", "b.test")
    for rules in (
        {"basic_auth": "shop_pem"},
        {"basic_auth": "x", "basic_auth_id": in_force(world).access_rules.basic_auth_id},
    ):
        with pytest.raises((NotFound, PermissionDenied)):
            await world.create("evil_web", {"host": "b.test", "port": 80, "access_rules": rules}, user=EVIL)


@simulated
async def test_a_short_password_draws_a_warning(world: World) -> None:
    """A reader's dry run does not tell how long the passwords are."""
    short, long = (world.request(key=f"ann:long enough\nbob:{each}", web=web(CLOSED)) for each in ("a", "12345678"))
    assert "easy to guess" not in str(await world.call("PlanStack", short, READER))
    assert "a password of a.test is easy to guess" in str(await world.call("ApplyStack", short))
    assert "easy to guess" not in str(await world.call("ApplyStack", long))


@simulated
async def test_advice_quotes_the_names_in_a_stack_file(world: World) -> None:
    """A team member passes such a command on to an administrator, who pastes it into a shell."""
    await world.allow("shop", "a.test")
    for field, user in (("external_networks", SHOP), ("external_networks", ADMIN), ("external_configs", ADMIN)):
        request = world.request(web=web("a.test"))
        getattr(request.spec, field).append("x$(id)")
        with pytest.raises(OrchError) as refusal:
            await world.call("ApplyStack", request, user)
        assert "'x$(id)'" in refusal.value.advice


@simulated
async def test_forward_auth_is_bound_to_its_owner(world: World) -> None:
    """Only a deploy binds it to another one, and says so. That is never another team."""

    async def move_forward_auth(old: str, new: str) -> None:
        await world.call("RemoveStack", control.RemoveStackRequest(name=old))
        await world.settle()
        await world.deploy(new, web=web("auth.test"))

    deploy = partial(world.deploy, web=web(FORWARD_AUTH))
    assert "admits nobody until stack shop routes auth.test/verify" in said(await deploy())
    await world.deploy("auth", web=web("auth.test"))
    assert in_force(world).forward_auth_owner == "/stack shop"
    assert said(await deploy()) == "stack auth now controls access to a.test, instead of stack shop"
    await move_forward_auth("auth", "auth")
    assert not said(await deploy())
    await world.allow("evil", "auth.test")
    await move_forward_auth("auth", "evil")
    assert "admits nobody" in said(await deploy())
    assert in_force(world).forward_auth_owner == "/stack auth"
    with pytest.raises(FailedPrecondition, match="belongs to another team"):
        await world.deploy("blog", web=web(FORWARD_AUTH.replace("a.test", "b.test")))


@simulated
async def test_forward_auth_that_lets_nobody_in_gives_a_warning(world: World) -> None:
    """Each piece of advice ends it."""

    async def deploy(address: str, **others: Any) -> str:
        return said(await world.deploy(web=web(f"{{host: a.test, forward_auth: {address}}}"), **others))

    await world.deploy("auth", web=web("auth.localhost, {host: auth.test, allow_ips: ['::1']}"))
    assert "serves only hosts in .localhost" in await deploy("auth.localhost/verify")
    assert re.search(r"/verify .*`public_paths`.* auth\.test", await deploy("auth.test/verify"))
    await world.deploy("auth", web=web("{host: auth.test, allow_ips: ['::1'], public_paths: [/verify]}"))
    assert not await deploy("auth.test/verify")
    assert "has no route of its own" in await deploy("a.test/typo/verify", api=API)
    warning = "a.test also protects its forward-auth service: if users sign in there, add /api to `public_paths`"
    assert warning in await deploy("a.test/api/verify", api=API)
    assert not await deploy("a.test/api/verify, public_paths: [/api]", api=API)
    advice = "correct forward_auth, or give the forward-auth service the route a.test/api"
    assert advice in said(await remove(world, "shop_api"))
    assert re.search(r"a\.test .*no longer .*forward_auth", said(await world.deploy(web=web(OFFICE))))


@simulated
async def test_forward_auth_does_not_fall_to_a_shorter_path(world: World) -> None:
    """Not even a deploy binds it there, unless that changes the forward-auth address."""
    await world.deploy(web=web(FORWARD_AUTH), site=web("auth.test"), sso=web("auth.test/verify"))
    await remove(world, "shop_sso")
    assert "has no route of its own" in said(await world.deploy(web=web(FORWARD_AUTH), site=web("auth.test")))
    (service,) = claimants(world.cluster.store, "a.test")
    assert assigned_access_rules(service)["a.test"].forward_auth_route_path == "/verify"
    assert not said(await world.deploy(web=web(FORWARD_AUTH.replace("verify", "verify/2")), site=web("auth.test")))


@simulated
async def test_forward_auth_is_bound_to_a_new_path_whose_service_is_not_ready(world: World) -> None:
    """The site that still answers the path must not decide who gets in."""
    await world.deploy(site=web("auth.test"))
    await world.settle()
    await world.deploy(web=web(FORWARD_AUTH), site=web("auth.test"), sso=web("auth.test/verify"))
    assert in_force(world).forward_auth_route_path == "/verify"


@simulated
async def test_forward_auth_is_bound_to_a_route_that_comes_later(world: World) -> None:
    """`docker stack deploy` creates one service after another. Another stack's route needs an update of the rules."""
    await world.deploy(web=web(FORWARD_AUTH), site=web("auth.test"))
    spec = world.spec("shop_site")
    spec.annotations.name, spec.endpoint.routes[0].path = "shop_sso", "/verify"
    await world.call("Create", control.CreateRequest(spec={"service": spec}))
    assert in_force(world).forward_auth_route_path == "/verify"
    await remove(world, "shop_sso")
    assert "has no route of its own" in said(await world.update(world.spec()))

    await world.deploy("sso", site=web("sso.test"))
    await world.deploy(web=web(FORWARD_AUTH.replace("auth.test", "sso.test")))
    await world.deploy("sso", site=web("sso.test, sso.test/verify"))
    assert not in_force(world).forward_auth_route_path
    await world.update(world.spec())
    assert in_force(world).forward_auth_route_path == "/verify"


@simulated
async def test_forward_auth_follows_its_stack_into_a_team(world: World) -> None:
    """It then no longer decides for the administrators."""
    await world.deploy("shop-auth", web=web("auth.test"))
    await world.deploy(web=web(FORWARD_AUTH), api=API)
    await world.deploy("blog", web=web(FORWARD_AUTH.replace("a.test", "b.test")))
    await world.allow("shop", "a.test", "auth.test")
    assert in_force(world).forward_auth_owner == "shop/stack shop-auth"
    assert not said(await world.deploy(user=SHOP, web=web(FORWARD_AUTH), api=API))
    (blog,) = claimants(world.cluster.store, "b.test")
    assert assigned_access_rules(blog)["b.test"].forward_auth_owner == "/stack shop-auth"


@simulated
async def test_a_team_cannot_fill_the_proxy_with_ranges(world: World) -> None:
    """All its stacks count. At the limit, it can still replace a list."""

    async def deploy(stack: str, hosts: int, network: int) -> None:
        ranges = ", ".join(f"10.{network}.{number}.0/25" for number in range(256))
        routes = ", ".join(f"{{host: {stack}{number}.a.test, allow_ips: [{ranges}]}}" for number in range(hosts))
        await world.deploy(stack, user=SHOP, web=web(routes))

    await world.allow("shop", "*.a.test")
    for network in (1, 2):
        await deploy("shop", defaults.TEAM_ALLOWED_RANGES // 256, network)
    with pytest.raises(PermissionDenied, match="ranges in allow_ips"):
        await deploy("shop-more", 1, 1)


@simulated
async def test_access_rules_always_fit_into_what_nodes_get(world: World) -> None:
    """Otherwise their service would not be sent, and its hosts would fall to the open wildcard."""

    def protected(first: int, count: int) -> str:
        return web(", ".join(BELOW.replace("a.x", f"h{first + number}.x") for number in range(count)))

    deploy = partial(world.deploy, key="\n".join(f"user{number}:p" for number in range(256)), web=web(WILDCARD))
    with pytest.raises(
        FailedPrecondition, match=r"the access rules of service shop_one have \d+ bytes, and may have \d+"
    ):
        await deploy(one=protected(0, 250))
    await deploy(one=protected(0, 90), two=protected(90, 90), three=protected(180, 90))
    for name in ("shop_one", "shop_two", "shop_three"):
        await remove(world, name)
    header = header_of(world.cluster.store, world.cluster.store.find(Service, name="shop_web")[0], Counter())
    assert len(header.protected_hosts) == 270


@simulated
async def test_a_node_without_access_rules_gets_no_host_of_a_service_with_forward_auth(world: World) -> None:
    """It would pass a forged identity on."""
    await world.deploy(web=web(f"{FORWARD_AUTH}, open.test"), sso=web("auth.test"))
    store = world.cluster.store
    parts = (open_part(store, header_of(store, service, Counter())) for service in store.all(Service))
    assert [route.host for part in parts for route in part.routes] == ["auth.test"]


@simulated
async def test_ways_around_access_rules_are_named(world: World) -> None:
    """A published port, another host, a host below the wildcard, and a node that is cut off."""
    wildcard = "{host: '*.x.test', certificate: pem, allow_ips: [10.0.0.0/8]}"
    world.cluster.agents[1].connected = False
    await asyncio.sleep(120)
    protected = web(f"{wildcard}, b.test", "ports: ['81:8080']")
    warnings = said(await world.deploy(key=pem("*.x.test"), web=protected, api=web("a.x.test")))
    for text in ("not on its published ports", "but open on b.test", "a.x.test is open", "cannot reach node1"):
        assert text in warnings


@simulated
async def test_a_host_that_falls_to_its_wildcard_keeps_its_access_rules(world: World) -> None:
    """After a deploy and after each kind of rollback, until a deploy declares it open."""
    failing = "deploy: {update_config: {failure_action: rollback}, placement: {constraints: [node.labels.a==b]}}"
    only_wildcard = partial(world.deploy, web=web(WILDCARD))
    await only_wildcard()
    for undo in (only_wildcard, world.roll_back, world.roll_back_stack, None):
        await world.settle()
        await world.deploy(key="ann:one", web=web(f"{WILDCARD}, {BELOW}", "" if undo else failing, image="web:2"))
        await asyncio.sleep(60 if undo else 700)
        if undo:
            assert (
                "a.x.localhost keeps its access rules, because *.x.localhost still serves it: to end that, "
                "add the route a.x.localhost with the access rules of the wildcard, if any, and then remove it"
            ) in said(await undo())
        await world.settle()
        assert list(world.routes()) == ["*.x.localhost"]
        assert assigned(world) == {"*": "", "a": "ann:one"}
        assert "now open" in said(await world.deploy(web=web(f"{WILDCARD}, a.x.localhost")))
        assert not said(await only_wildcard())
        assert assigned(world) == {"*": ""}


@simulated
async def test_a_covered_host_follows_its_wildcard(world: World) -> None:
    """To other services and paths. It gets new passwords too, and ends with the wildcard."""
    await world.deploy(key="ann:one", web=web(WILDCARD), admin=web(BELOW))
    await world.settle()
    assert "*.x.localhost still serves it" in said(await remove(world, "shop_admin"))
    assert assigned(world) == {"*": "", "a": "ann:one"}
    await world.deploy(key="ann:two", site=web(WILDCARD), api=web(f"'*.x.localhost/api', {CLOSED}"))
    assert assigned(world) == {"*": "", "a": "ann:two", "a.test": "ann:two"}
    await world.settle()
    assert assigned(world) == {"*": "", "*/api": "", "a": "ann:two", "a/api": "ann:two", "a.test": "ann:two"}
    await world.deploy(site=web(WILDCARD), api=web("a.x.localhost/docs"))
    await world.settle()
    assert assigned(world) == {"*": "", "a/docs": "ann:two"}
    await remove(world, "shop_api")
    await remove(world, "shop_site")
    await world.deploy("blog", web=web(WILDCARD))
    assert assigned(world) == {"*": ""}


@simulated
async def test_a_host_stays_protected_while_its_only_route_is_pending(world: World) -> None:
    """The new service gets the route of a removed service only in a later transaction."""

    def remove_old_service(transaction: Transaction) -> list[str]:
        old_service = transaction.edit(Service, transaction.find(Service, name="shop_old")[0].id)
        old_service.pending_delete = True
        transaction.update(old_service)
        settle_access_rules(transaction)
        return list(transaction.find(Service, name="shop_web")[0].wildcard_served_hosts)

    deploy = partial(world.deploy, key="ann:one", web=web(WILDCARD))
    await deploy(old=web(BELOW))
    await world.settle()
    await deploy(new=web(BELOW, "deploy: {placement: {constraints: [node.labels.a==b]}}"))
    assert await world.cluster.store.update(remove_old_service, reason="test") == ["a.x.localhost"]
    await asyncio.sleep(10)
    assert assigned(world) == {"*": "", "a": "ann:one"}
    assert len(claimants(world.cluster.store, "a.x.localhost")) == 1


@simulated
async def test_a_host_that_leaves_its_wildcard_takes_the_access_rules_along(world: World) -> None:
    """A rollback restores neither an open route nor old passwords below it. Equal access rules need no copy."""
    protected = f"{{host: {WILDCARD}, basic_auth: pem}}"
    await world.deploy(key="ann:one", web=web(f"{BELOW}, b.x.localhost, c.x.localhost/api"))
    await world.settle()
    await world.deploy(key="ann:two", web=web(protected, image="web:2"))
    await world.settle()
    assert assigned(world) == {"*": "ann:two"}
    await world.roll_back_stack()
    await world.settle()
    assert assigned(world) == dict.fromkeys(("a", "b", "c/api"), "ann:two")


@simulated
async def test_hosts_that_a_wildcard_serves_cannot_pile_up(world: World) -> None:
    """They count for their team and for their wildcard."""

    async def deploy(stack: str, host: int, paths: int) -> None:
        routes = ", ".join(f"'*.{stack}.localhost/{number}'" for number in range(paths))
        await world.deploy(stack, web=web(routes), admin=web(OFFICE.replace("a.test", f"h{host}.{stack}.localhost")))

    await world.allow("shop", "*.shop.localhost")
    too_many = (
        r"the routes of \*\.\S+ times the protected hosts below it would be \d+, and the limit is \d+|routes in total"
    )
    for stack, paths in (("blog", defaults.WILDCARD_ROUTE_COPIES // 2), ("shop", defaults.TEAM_ROUTES // 4)):
        await deploy(stack, 1, paths)
        await deploy(stack, 2, paths)
        with pytest.raises((FailedPrecondition, PermissionDenied), match=too_many):
            await deploy(stack, 3, paths)


@simulated
async def test_an_update_rebinds_forward_auth_only_if_it_changes_it(world: World) -> None:
    """Clients send the whole spec, whatever the user has changed."""
    await world.deploy(web=web(FORWARD_AUTH))
    await world.deploy("auth", web=web("auth.test"))
    spec = world.spec()
    spec.task.container.image = "web:2"
    await world.update(spec)
    spec.endpoint.routes[0].access_rules.public_paths.append("/hooks")
    assert "?v=2" in said(await world.update(spec))
    assert in_force(world).forward_auth_owner == "/stack shop"
    spec.endpoint.routes[0].access_rules.forward_auth += "?v=2"
    assert "stack auth now controls access" in said(await world.update(spec))


@simulated
async def test_a_failed_atomic_deploy_keeps_its_passwords(world: World) -> None:
    """The restored release has no such secret, and prunes all else."""
    await world.deploy(web=web("a.test"))
    await world.settle()
    request = world.request(key="ann:one", web=web(CLOSED, "deploy: {placement: {constraints: [node.labels.a==b]}}"))
    request.atomic_timeout_ms = 10_000
    await world.call("ApplyStack", request)
    await asyncio.sleep(120)
    assert not world.spec().task.placement.constraints
    assert passwords(world) == "ann:one"
    assert world.cluster.store.find(Secret, name="shop_pem")


@simulated
async def test_a_path_returns_with_the_last_access_rules_of_its_host(world: World) -> None:
    """The stack has moved to another host, and only the service without the declaration is rolled back."""
    await world.deploy(key="ann:one", web=web(CLOSED), api=API)
    await world.settle()
    await world.deploy(web=web("b.test"), api=web("b.test/api", image="web:2"))
    await world.settle()
    assert not claimants(world.cluster.store, "a.test")
    assert "add the route a.test" in said(await world.roll_back("shop_api"))
    assert passwords(world) == "ann:one"


@simulated
async def test_removed_access_rules_return_with_the_newest_passwords(world: World) -> None:
    """The host was opened or removed in between, and the secret was pruned."""
    for key in ("ann:one", "ann:two"):
        await world.deploy(key=key, web=web(CLOSED))
        await world.settle()
    for route in ("a.test", "b.test"):
        await world.deploy(web=web(route, image="web:2"))
        await world.settle()
        await world.roll_back_stack(to=1)
        await world.settle()
        assert passwords(world) == "ann:two"


@simulated
async def test_removed_access_rules_return_as_they_were_last_declared(world: World) -> None:
    """Its secret was renamed, and it had got `allow_ips`. A host that returns gets it even from an open release."""
    await world.deploy(web=web("a.test"))
    await world.settle()
    await world.deploy(key="ann:one", web=web(CLOSED))
    await world.settle()
    narrowed = web("{host: a.test, basic_auth: new, allow_ips: [10.0.0.0/8]}")
    await world.deploy(key="ann:two", top="secrets: {new: {file: pem}}", web=narrowed)
    await world.settle()
    for route, release in (("a.test", 2), ("b.test", 2), ("b.test", 1)):
        await world.deploy(web=web(route, image="web:2"))
        await world.settle()
        assert "a.test keeps its latest" in said(await world.roll_back_stack(to=release))
        await world.settle()
        assert (passwords(world), in_force(world).access_rules.allow_ips) == ("ann:two", ["10.0.0.0/8"])
        assert not is_obsolete(world.cluster.store.find(Secret, name="shop_new")[0])


@simulated
async def test_an_external_secret_does_not_return_either(world: World) -> None:
    """The older secret still exists."""
    for name in ("one", "two"):
        secret = control.Spec(secret={"annotations": {"name": name}, "data": f"ann:{name}".encode()})
        await world.call("Create", control.CreateRequest(spec=secret))
        await world.deploy(top=f"secrets: {{pem: {{external: true, name: {name}}}}}", web=web(CLOSED))
        await world.settle()
    await world.deploy(web=web("a.test", image="web:2"))
    await world.settle()
    await world.roll_back_stack(to=1)
    assert passwords(world) == "ann:two"


@simulated
async def test_a_team_learns_that_the_forward_auth_of_the_administrators_blocks_its_host(world: World) -> None:
    """It learns nothing about that service, and other teams learn nothing at all."""

    async def status() -> list[ClusterProblem]:
        await asyncio.sleep(5)
        assert "a.test" not in str(await world.call("ClusterInfo", control.ClusterInfoRequest(), EVIL))
        info = await world.call("ClusterInfo", control.ClusterInfoRequest(), SHOP)
        own = {each.id: each for each in world.cluster.store.all(Service) if each.team == "shop"}
        return find_problems(replace(snapshot(world.cluster), info=info, services=own))

    await world.allow("shop", "a.test")
    await world.allow("evil")
    await world.deploy("private", web=web("auth.test"))
    await world.deploy(user=SHOP, web=web(FORWARD_AUTH))
    assert not await status()
    await world.cluster.scale("private_web", 0)
    (problem,) = await status()
    assert problem.summary == "admits nobody to a.test"
    assert "private" not in str(problem)
    in_full = problems(world.cluster)[problem.key]
    assert "private_web" in in_full.cause
    assert in_full.impact == problem.impact
    await world.call("RemoveStack", control.RemoveStackRequest(name="private"))
    assert await status() == [problem]
