"""Who may route which host, on a whole manager. Stacks come from stack files, as a user writes them."""

import asyncio
import re
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest

from orch_docker.documents import Document
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_manager.state.own_certificates import read_own_certificate
from orch_manager.state.queries import redacted
from orch_manager.store.schema import API_KINDS
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Secret, Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.authorization import calling_as
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OrchError, PermissionDenied
from support.simulation.route_harness import DAY_S, EVIL, READER, SERVICE, SHOP, World, pem, simulated, web

pytestmark = pytest.mark.slow


@simulated
async def test_routes_change_without_new_tasks(world: World) -> None:
    """Nor do canaries and idle times replace tasks, and the same file again changes nothing."""
    await world.deploy(web=web("", "ports: ['81:8080']"))
    await world.settle()
    tasks = world.tasks()
    for routes, extension in (("a.test", ""), ("b.test/x", "idle_after: 9h, canary: {traffic: 5%}"), ("", "")):
        service = web(routes, "ports: ['81:8080']", extension=extension)
        changes = (await world.deploy(web=service)).changes
        assert {change.change for change in changes if change.kind == SERVICE} == {control.CHANGE_KIND_UPDATE}
        await world.settle()
        changes = (await world.deploy(web=service)).changes
        assert {change.change for change in changes} == {control.CHANGE_KIND_NONE}
        assert world.tasks() == tasks


@simulated
async def test_a_route_does_not_respell_the_ports_of_another_client(world: World) -> None:
    """A stack that Docker's client deployed, with its own defaults, gets a route without new tasks."""
    request = world.request(web=web("", "ports: ['81:8080']"))
    request.spec.services[0].endpoint.ClearField("mode")
    await world.call("ApplyStack", request)
    await world.settle()
    tasks = world.tasks()
    await world.deploy(web=web("a.test", "ports: ['81:8080']"))
    await world.settle()
    assert (world.routes(), world.tasks()) == ({"a.test": 8080}, tasks)


@simulated
async def test_the_port_comes_from_the_image(world: World) -> None:
    """It must be the only one. A plan does not need an image that the deploy would build."""
    service = "{image: 'web:1', x-orch: {routes: a.test}}"
    for exposed, refusal in (((), "web:1 declares none"), (("80/tcp", "81/tcp"), "ports 80, 81: write {host: a.test")):
        world.cluster.behaviour.exposed_ports = exposed
        with pytest.raises(InvalidArgument, match=refusal):
            await world.deploy(web=service)
    request = world.request(web=service)
    request.images_to_build.append("web:1")
    (line,) = (await world.call("PlanStack", request)).changes[-1].fields
    assert (line.path, line.new_value) == ("x-orch.routes[a.test]", "{port: from the image}")
    world.cluster.behaviour.exposed_ports = ("53/udp", "3000/tcp")
    await world.deploy(web=service)
    await world.create("solo", {"host": "b.test"})
    assert (world.routes(), world.routes("solo")) == ({"a.test": 3000}, {"b.test": 3000})
    changes = (await world.deploy(web=service)).changes
    assert {change.change for change in changes} == {control.CHANGE_KIND_NONE}
    assert "routes" not in str(await world.call("PlanStack", request))


@simulated
async def test_a_host_belongs_to_one_stack(world: World) -> None:
    """That includes its paths and wildcards. It can move within the stack, and is free when the stack is removed."""
    await world.deploy(web=web("a.x.test"), api=web("a.x.test/api"))
    for attempt in (
        world.deploy("blog", web=web("a.x.test/blog")),
        world.call("PlanStack", world.request("blog", web=web("a.x.test"))),
        world.deploy("blog", key=pem("*.x.test"), web=web("{host: '*.x.test', certificate: pem}")),
        world.create("shop", {"host": "a.x.test", "path": "/other", "port": 1}),
    ):
        with pytest.raises(FailedPrecondition, match="belongs to stack shop"):
            await attempt
    await world.deploy(web=web("a.x.test/api"), api=web("a.x.test"))
    request = world.request(front=web("a.x.test"))
    request.prune = False
    with pytest.raises(FailedPrecondition, match="service shop_api has that route") as refused:
        await world.call("ApplyStack", request)
    assert "--prune" in refused.value.advice
    (removed, *_) = (await world.deploy(front=web("a.x.test"))).changes[-1].fields
    assert (removed.old_value, removed.new_value) == ("{port: 8080}", "")
    await world.cluster.remove("shop")
    await world.deploy("blog", key=pem("*.x.test"), web=web("{host: '*.x.test', certificate: pem}"))
    with pytest.raises(FailedPrecondition, match=r"overlaps with \*.x.test, which belongs to stack blog"):
        await world.deploy("wiki", web=web("b.x.test"))
    await world.deploy("wiki", web=web("x.test, deep.b.x.test"))


@simulated
async def test_only_one_of_two_racing_stacks_gets_a_host(world: World) -> None:
    """The check is part of the transaction."""
    attempts = (world.deploy(name, web=web("a.test")) for name in ("shop", "blog"))
    results = await asyncio.gather(*attempts, return_exceptions=True)
    assert [isinstance(result, FailedPrecondition) for result in results].count(True) == 1


@simulated
async def test_redirect_loops_are_refused(world: World) -> None:
    """A loop can span stacks, exist only for some paths, or appear when a route is removed."""
    await world.deploy(web=web("{host: a.test, redirect: b.test}, a.test/x"))
    for routes in ("{host: b.test, redirect: a.test}", "b.test, {host: b.test/y, redirect: a.test}"):
        with pytest.raises(InvalidArgument, match="loop"):
            await world.deploy("blog", web=web(routes))
    await world.deploy("blog", web=web("b.test, {host: b.test/x, redirect: a.test}"))
    with pytest.raises(InvalidArgument, match="loop"):
        await world.deploy(web=web("{host: a.test, redirect: b.test}"))


@simulated
async def test_a_rollback_keeps_later_routes_and_takes_no_host(world: World) -> None:
    """Routes added after a release stay, with the earlier program's port. A host that was given up may be gone."""
    await world.deploy(web=web("a.test, {host: old.test, port: 1}"))
    await world.settle()
    for routes in ("a.test", "a.test, new.test"):
        await world.deploy(web=web(routes, image="web:2").replace("8080", "9090"))
        await world.settle()
    await world.deploy("blog", web=web("old.test"))
    for attempt in (world.roll_back(), world.roll_back_stack(to=1)):
        with pytest.raises(FailedPrecondition, match="belongs to stack blog"):
            await attempt
    await world.cluster.remove("blog")
    await world.roll_back()
    assert world.routes() == {"a.test": 8080, "old.test": 1, "new.test": 8080}


@simulated
async def test_a_rollback_says_which_routes_it_removes(world: World) -> None:
    """It also removes the idle time, because no request could end it."""
    await world.deploy(web=web(""))
    await world.settle()
    for extension in ("", "idle_after: 9h"):
        await world.deploy(web=web("a.test", image="web:2", extension=extension))
        await world.settle()
    assert "a.test is no longer routed" in (await world.roll_back()).warnings[0]
    assert not world.spec().idle_after_ms


@simulated
async def test_an_automatic_rollback_takes_no_host(world: World) -> None:
    """A release frees no host. One that was removed on its own stays with the stack that has claimed it meanwhile."""
    settings = "deploy: {update_config: {failure_action: rollback}}"
    await world.deploy(web=web("a.test, b.test, c.test", settings))
    await world.settle()
    world.cluster.behaviour.broken_env, world.cluster.behaviour.stop_s = "BROKEN=1", 5
    for hosts in ("a.test, b.test", "a.test"):
        await world.deploy(web=web(hosts, f"{settings}, environment: [BROKEN=1]"))
    with pytest.raises(FailedPrecondition, match="until its release has ended"):
        await world.deploy("blog", web=web("c.test"))
    await world.deploy("blog", web=web("b.test"))
    messages = set[str]()  # the reason of the rollback's event
    for _ in range(240):
        await asyncio.sleep(0.5)
        messages.update(each.rollout.update.message for each in world.cluster.store.all(Service))
    assert [*world.routes()] == ["a.test", "c.test"]
    assert any(re.fullmatch("rolled back: .*belongs to others: b.test", each) for each in messages)


@simulated
async def test_a_certificate_must_be_usable(world: World) -> None:
    """It is checked before anything changes, and a host has only one."""
    service, other = web("{host: a.x.test, certificate: pem}"), pem("a.x.test")
    key_of, chain_of = (lambda text, part=part: text.partition("-----BEGIN CERT")[part] for part in (0, 2))
    for key, refusal in (
        ("password", "no certificate"),
        ("-----BEGIN CERT" + chain_of(other), "no private key"),
        (key_of(pem("a.x.test")) + "-----BEGIN CERT" + chain_of(other), "does not belong"),
        (pem("x.test", "*.test"), "not valid for a.x.test"),
        (pem("a.x.test", to_s=-1), "expired on"),
        (pem("a.x.test", from_s=DAY_S), "not valid until"),
    ):
        with pytest.raises(InvalidArgument, match=f"secret shop_pem has .*{refusal}"):
            await world.deploy(key=key, web=service)
    assert not world.cluster.store.all(Secret)
    await world.deploy(key=pem("*.x.test"), web=service, api=web("a.x.test/api"))
    secret = control.Spec(secret={"annotations": {"name": "other"}, "data": other.encode()})
    await world.call("Create", control.CreateRequest(spec=secret))
    spec = world.spec("shop_api")
    spec.endpoint.routes[0].certificate = "other"
    with pytest.raises(InvalidArgument, match="shop_api and shop_web have different certificates"):
        await world.update(spec)


@simulated
async def test_a_team_cannot_multiply_the_work_for_a_certificate(world: World) -> None:
    """Other writes wait while it is read. That happens once for a host, and only within the team's limit."""
    await world.allow("evil", "*.test")
    key, numbers = pem("*.x.test"), range(defaults.TEAM_HOSTS + 1)
    hosts = ", ".join(f"{{host: h{n}.x.test, certificate: pem}}" for n in numbers)
    paths = ", ".join(f"{{host: a.x.test/{n}, certificate: pem}}" for n in numbers)
    with patch("orch_manager.admission.routes.read_own_certificate", wraps=read_own_certificate) as read:
        with pytest.raises(PermissionDenied, match="hosts in total"):
            await world.deploy("evil", EVIL, key=key, web=web(hosts))
        await world.deploy("evil", EVIL, key=key, web=web(paths))
    assert read.call_count == 2  # before the transaction, and in it


@simulated
async def test_a_certificate_is_replaced_and_kept(world: World) -> None:
    """New content restarts nothing. The secret cannot be removed, and rollbacks keep it and undo the program."""
    service, first = web("{host: a.test, certificate: pem}"), pem("a.test", to_s=600)
    await world.deploy(key=first, web=service.replace("web:1", "web:0"))
    await world.settle()
    await world.deploy(key=first, web=service)
    await world.settle()
    tasks = world.tasks()
    with pytest.raises(FailedPrecondition, match="used by service shop_web"):
        await world.call("Remove", control.RemoveRequest(kind=types.OBJECT_KIND_SECRET, reference="shop_pem"))
    await world.deploy(key=(second := pem("a.test", to_s=300)), web=service)
    await world.settle()
    assert (world.certificate(), world.tasks()) == (second, tasks)
    assert not (await world.roll_back_stack()).warnings
    await world.settle()
    assert (world.certificate(), world.spec().task.container.image) == (second, "web:0")
    assert world.cluster.store.find(Secret, name="shop_pem")[0].spec.data.decode() == second
    await world.deploy(key=(third := pem("a.test", to_s=100)), web=service)
    await world.settle()
    assert "keeps its present certificate" in str((await world.roll_back()).warnings)
    assert (world.certificate(), world.spec().task.container.image) == (third, "web:0")
    await asyncio.sleep(100)
    await world.deploy(key=third, web=service.replace("}]", "}, b.test]"))  # what runs is not checked again


@simulated
async def test_routes_and_published_ports_exclude_each_other(world: World) -> None:
    """One deploy can replace a proxy of the user's by routes, and back. Other nodes keep their ports."""
    traefik = "{image: 'traefik:3', ports: ['443:443']}"
    await world.deploy(proxy=traefik)
    with pytest.raises(FailedPrecondition, match="port 443/tcp, which service shop_proxy publishes"):
        await world.deploy("blog", web=web("a.test"))
    await world.deploy(web=web("a.test"))
    await world.settle()
    with pytest.raises(FailedPrecondition, match="port 443/tcp serves the cluster's routes"):
        await world.deploy("blog", proxy=traefik)
    await world.deploy("blog", proxy=traefik.replace("443'", "443/udp'"))
    world.cluster.agents[0].ports_in_use = {443: "haproxy (pid 7)"}
    await world.deploy(proxy=traefik)
    await world.settle()
    await world.configure(ingress={"constraints": ["node.hostname==node1"]})
    ports, placement = "[{target: 80, published: 80, mode: host}]", "{constraints: [node.hostname==node0]}"
    await world.deploy(web=web("a.test"), own=f"{{image: 'own:1', ports: {ports}, deploy: {{placement: {placement}}}}}")


@simulated
async def test_nodes_that_cannot_serve_routes_are_named(world: World) -> None:
    """A program on one of the ports is refused. A missing HAProxy is a warning until no node has it."""
    first, second = world.cluster.agents
    second.ports_in_use = {80: "nginx (pid 812)"}
    with pytest.raises(FailedPrecondition, match=r"80/tcp, which is taken by nginx \(pid 812\) on node node1"):
        await world.deploy(web=web("a.test"))
    second.ports_in_use = {}
    await world.cluster.stop()
    first.description.route_problem = "HAProxy is not installed"
    await world.cluster.start()
    await asyncio.sleep(10)
    response = await world.deploy(web=web("a.test"))
    assert "node0 cannot serve routes: HAProxy is not installed" in response.warnings
    await world.configure(ingress={"constraints": ["node.hostname==node0"]})
    with pytest.raises(FailedPrecondition, match="node0 cannot serve routes"):
        await world.deploy(web=web("a.test, b.test"))


@simulated
async def test_a_team_routes_only_its_domains(world: World) -> None:
    """It keeps a domain while it routes a host there. Two teams never share a domain."""
    await world.allow("shop")
    with pytest.raises(PermissionDenied, match=r"orch team update shop --domain a.shop.test"):
        await world.deploy(user=SHOP, web=web("a.shop.test"))
    await world.allow("shop", "*.shop.test")
    await world.deploy(user=SHOP, web=web("a.shop.test, x.y.shop.test"))
    for host in ("shop.test", "myshop.test"):
        with pytest.raises(PermissionDenied, match="uses the host"):
            await world.create("shop_solo", {"host": host, "port": 1}, user=SHOP)
    many = ", ".join(f"h{number}.shop.test" for number in range(defaults.TEAM_HOSTS - 1))
    with pytest.raises(PermissionDenied, match="hosts in total"):
        await world.deploy("shop-dev", SHOP, web=web(many))
    for domain in ("*.test", "b.shop.test", "*.b.shop.test"):
        with pytest.raises(FailedPrecondition, match="overlaps"):
            await world.allow("evil", domain)
    with pytest.raises(FailedPrecondition, match=r"uses the host x.y.shop.test"):
        await world.allow("shop", "a.shop.test")
    await world.deploy(user=SHOP, api=web("a.shop.test/api", image="web:2"))
    await world.settle()
    await world.allow("shop", "a.shop.test")
    with pytest.raises(PermissionDenied, match="uses the host"):
        await world.deploy(api=web("x.y.shop.test"))


@simulated
async def test_an_attacker_takes_no_host_and_reads_no_key(world: World) -> None:
    """A team member gets neither another stack's host, path, name or certificate, nor a new domain."""
    key = pem("*.x.test", "*.evil.test")
    await world.deploy(key=key, web=web("{host: a.x.test, certificate: pem}"))
    await world.allow("evil", "*.test")  # far too generous
    await world.deploy("evil", EVIL, web=web("a.evil.test"))
    secret_id, errors = world.spec().endpoint.routes[0].certificate_id, []

    def edited(label: str = "evil", **route: Any) -> ServiceSpec:
        spec = world.spec("evil_web")
        spec.annotations.labels["com.docker.stack.namespace"] = label
        spec.endpoint.routes.add(**{"host": "b.evil.test", "port": 1, **route})
        return spec

    stolen = "secrets: {pem: {external: true, name: shop_pem}}"
    for attempt in (
        world.deploy("evil", EVIL, web=web("a.x.test/login")),
        world.deploy("evil", EVIL, web=web("'HTTPS://A.X.TEST./'")),
        world.deploy("evil", EVIL, key=pem("*.x.test"), web=web("{host: '*.x.test', certificate: pem}")),
        world.create("evil_solo", {"host": "a.x.test", "redirect": "a.evil.test"}, user=EVIL),
        world.update(edited(certificate_id=secret_id), EVIL),
        world.update(edited(certificate_id=secret_id[:6]), EVIL),
    ):
        with pytest.raises(OrchError) as caught:
            await attempt
        errors.append(str(caught.value))
    assert "shop" not in str(errors)
    for attempt in (
        world.update(edited("shop", host="a.x.test", path="/login"), EVIL),
        world.deploy("evil", EVIL, top=stolen, web=web("{host: b.evil.test, certificate: pem}")),
        world.call("SetTeam", control.SetTeamRequest(team={"name": "evil", "domains": ["*.com"]}), EVIL),
    ):
        with pytest.raises(PermissionDenied):
            await attempt
    answers = set()
    for name, host in (("shop_pem", "b.evil.test"), ("shop_pem", "other.test"), ("shop_nil", "other.test")):
        with pytest.raises(NotFound) as denied:
            await world.update(edited(host=host, certificate=name), EVIL)
        answers.add(str(denied.value).replace(name, ""))
    assert len(answers) == 1
    assert world.routes("evil_web") == {"a.evil.test": 8080}
    for user in (EVIL, SHOP, READER):
        calling_as(user)
        readable = str([redacted(item) for kind in API_KINDS for item in world.cluster.store.all(kind)])
        readable += str(await world.call("ListTeams", control.ListTeamsRequest(), user))
        assert "PRIVATE KEY" not in readable
        assert ("*.test" in readable) == (user is not SHOP)
    # A reader's plan does not say whether a secret is a certificate for a host.
    await world.call(
        "PlanStack", world.request("new", top=stolen, web=web("{host: no.test, certificate: pem}")), READER
    )


@simulated
async def test_an_attacker_injects_no_runtime_command(world: World) -> None:
    """The manager refuses what no client of ours would send."""
    await world.allow("evil", "*.test")
    for text in (";show ssl cert", "\n", " x", "\\", "%0a", "\x00", "'", "#", "/..", "/", "<<", "É", ":80"):
        for route in (
            {"host": f"a{text}.test", "port": 1},
            {"host": f"a.test{text}", "port": 1},
            {"host": "a.test", "path": f"/x{text}", "port": 1},
            {"host": "a.test", "redirect": f"b.test{text}"},
        ):
            with pytest.raises(InvalidArgument):
                await world.create("evil_web", route, user=EVIL)
            request = world.request("evil", web=web(""))
            request.spec.services[0].endpoint.routes.add(**route)
            with pytest.raises(InvalidArgument):
                await world.call("ApplyStack", request, EVIL)


@simulated
async def test_dockers_clients_keep_routes_and_set_them_by_label(world: World) -> None:
    """A label replaces its setting when it changes, and passes the same admission."""

    async def docker_update(**labels: str | None) -> list[str]:
        document = service_spec_document(world.spec())
        merged = document["Labels"] | {f"orch.{key}": value for key, value in labels.items()}
        document["Labels"] = {key: value for key, value in merged.items() if value is not None}
        document["TaskTemplate"]["ForceUpdate"] += 1
        spec, warnings = read_service_spec(Document(document), world.spec())
        await world.update(spec)
        return warnings

    await world.deploy("blog", web=web("blog.test"))
    await world.deploy(web=web("a.test", "ports: ['81:82']", extension="idle_after: 9h, canary: {traffic: 5%}"))
    before = world.spec()
    assert not await docker_update()
    after = world.spec()
    assert (after.endpoint, after.canary, after.idle_after_ms) == (before.endpoint, before.canary, 9 * 3_600_000)
    assert "a.test is no longer routed" in str(await docker_update(routes="b.test, c.test/x,port=7"))
    assert world.routes() == {"b.test": 82, "c.test/x": 7}
    with pytest.raises(FailedPrecondition, match="belongs to stack blog"):
        await docker_update(routes="blog.test")
    assert len(await docker_update(routes=None, idle_after="0", canary="2")) == 2
    assert (world.routes(), world.spec().idle_after_ms, world.spec().canary.replicas) == ({}, 0, 2)


@simulated
async def test_an_attackers_redirects_block_nobody(world: World) -> None:
    """A long chain that ends at another stack's host is not that stack's loop."""
    await world.deploy(web=web("www.test"))
    hosts = [*(f"h{number}.test" for number in range(defaults.ROUTE_REDIRECTS)), "www.test"]
    await world.deploy("evil", web=web(", ".join(f"{{host: {a}, redirect: {b}}}" for a, b in pairwise(hosts))))
    await world.deploy(web=web("a.test, {host: www.test, redirect: a.test}"))


@simulated
async def test_an_attacker_does_not_fill_the_proxy_with_servers(world: World) -> None:
    """Each route has a server, and perhaps a router's port, for each task."""
    await world.allow("evil", "*.test")
    await world.deploy("evil", EVIL, web=web(", ".join(f"{{host: a.test/{n}, port: {n}}}" for n in range(1, 257))))
    spec = world.spec("evil_web")
    spec.mode.replicated.replicas = 125
    with pytest.raises(PermissionDenied, match="would have 32000"):
        await world.update(spec, EVIL)


@simulated
async def test_an_automatic_rollback_evades_no_limit_and_no_permission_check(world: World) -> None:
    """The hosts that it could restore still count, and their domain cannot pass to another team meanwhile."""
    settings = "deploy: {update_config: {failure_action: rollback}}"
    first, second = (", ".join(f"h{n}.{name}.test" for n in range(defaults.TEAM_HOSTS)) for name in "ab")
    await world.allow("evil", "*.test")
    await world.deploy("evil", EVIL, web=web(first, settings))
    await world.settle()
    world.cluster.behaviour.broken_env, world.cluster.behaviour.stop_s = "BROKEN=1", 5
    broken = web("", f"{settings}, environment: [BROKEN=1]")
    with pytest.raises(PermissionDenied, match="hosts in total"):
        await world.deploy("evil", EVIL, web=broken, more=web(second))
    await world.deploy("evil", EVIL, web=broken)
    with pytest.raises(PermissionDenied, match="hosts in total"):
        await world.deploy("evil-2", EVIL, web=web(second))
    with pytest.raises(FailedPrecondition, match="uses the host h0"):
        await world.allow("evil")
    await asyncio.sleep(120)
    assert [*world.routes("evil_web")] == first.split(", ")


async def deploy_pinned(world: World, **parts: str) -> None:
    """Keeps the digests, so that no service looks changed before its image is resolved."""
    request = world.request("evil", **parts)
    request.resolve_image = "changed"
    await world.call("ApplyStack", request, EVIL)


@simulated
async def test_routes_that_are_kept_for_another_services_change_count(world: World) -> None:
    """Only increases are refused, so a team could otherwise double its hosts again and again."""
    first, second = (", ".join(f"h{n}.{name}.test" for n in range(defaults.TEAM_HOSTS)) for name in "ab")
    restarts = "depends_on: {side: {condition: service_started, restart: true}}"
    await world.allow("evil", "*.test")
    pauses = "deploy: {update_config: {failure_action: pause}}"
    for own, other in ((f"{pauses}, {restarts}", ""), (pauses, "network_mode: 'service:web'")):
        await deploy_pinned(world, web=web(first, own), side=f"{{image: 'web:1', {other}}}")
        await world.settle()
        with pytest.raises(PermissionDenied, match="hosts in total"):
            await deploy_pinned(world, web=web(second, own), side=f"{{image: 'web:2', {other}}}")


@simulated
async def test_a_route_that_moves_counts_for_both_services(world: World) -> None:
    routes = ", ".join(f"a.test/{n}" for n in range(256))
    count = f"deploy: {{replicas: {defaults.TEAM_SERVERS // 256}, update_config: {{failure_action: pause}}}}"
    await world.allow("evil", "*.test")
    await deploy_pinned(world, web=web(routes, count))
    with pytest.raises(PermissionDenied, match="routes times tasks"):
        await deploy_pinned(world, web=web("", count), site=web(routes, count))
