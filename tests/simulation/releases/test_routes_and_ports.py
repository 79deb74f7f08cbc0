"""Routes and published ports during releases, as every node would serve them at every moment."""

import asyncio
import io
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import groupby
from typing import Any

import pytest

import orch
from orch_agent.ingress.desired import speaks_h2c
from orch_agent.network.desired_state import LocalNode, published_ports
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto.objects_pb2 import Service, Task
from support.simulation.releases.stacks import HOST, Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


def site(
    release: int,
    program: str = "good",
    *,
    port: int = 80,
    published: int | str | None = 8800,
    host: str = HOST,
    action: str = "pause",
    **extensions: Any,
) -> dict[str, Any]:
    order = {"order": "start-first", "monitor": "10s"}
    return {
        "image": "box:1",
        "environment": {"ROLE": "site", "RELEASE": release, "PROGRAM": program, "PORT": port},
        "healthcheck": {"test": ["CMD", "true"], "interval": "1s"},
        "ports": [] if published is None else [f"{published}:{port}".lstrip(":")],
        "deploy": {"replicas": 2, "update_config": order | {"failure_action": action}, "rollback_config": order},
        "x-orch": {"routes": [{"host": host, "port": port}] if host else [], **extensions},
    }


def hidden(release: int) -> dict[str, Any]:
    return site(release, published=None, host="")


class Shop(World):
    """Checks that each node has one way to a task, at the right port, for the route and the published port."""

    async def release(self, stack: str = "shop", **services: Any) -> None:
        networks: dict[str, Any] = {name: {} for each in services.values() for name in each.get("networks", ())}
        text = json.dumps({"services": services, "networks": networks})
        served = bool(self.processes)
        await self.api.stacks.deploy(orch.load_stack(io.BytesIO(text.encode()), name=stack), prune=True)
        await (self.watch() if served else asyncio.sleep(20))

    async def watch(self) -> None:
        ports: dict[str, int] = {}
        for _ in range(200):
            await asyncio.sleep(0.25)
            ports |= {each.task_id: each.port for each in self.facts.started}
            for node in self.nodes:
                backends = [each for each in node.backends() if each.port]
                assert all(each.port == ports[each.task_id] for each in backends)
                for route_or_port in ("route", "port"):
                    assert len({each.service_id for each in backends if each.route_or_port == route_or_port}) == 1

    def answers(self) -> set[tuple[str, int]]:
        reached = (self.processes[each.task_id] for node in self.nodes for each in node.backends() if each.port)
        return {(each.service.removeprefix("shop_"), each.release) for each in reached}

    def is_tidy(self) -> bool:
        return not any(service.routes_and_ports for service in self.store.all(Service))

    def releases_by_port(self) -> set[tuple[int, int, int]]:
        """Returns each published port with its PROXY version, and a release that it reaches."""
        found = set()
        for node in self.nodes:
            here = LocalNode(node.node_id, node.description.data_path_address)
            for service in node.services:
                tasks = {each.address.split("/")[0]: each.task_id for on in service.networks for each in on.endpoints}
                for port in published_ports(service, here, [on.network_id for on in service.networks]):
                    releases = (self.processes[tasks[address]].release for address in port.endpoints)
                    found |= {(port.published, port.proxy_protocol, release) for release in releases}
        return found


@asynccontextmanager
async def running(*, has_visitors: bool = False, **services: Any) -> AsyncIterator[Shop]:
    shop = Shop(Shape(route=has_visitors))
    await shop.start()
    try:
        await shop.release(**services)
        yield shop
    finally:
        await shop.finish()


@pytest.mark.parametrize("published", [8800, ""])
def test_each_task_is_reached_at_its_own_port(published: int | str) -> None:
    """That includes the canary of a replaced revision, and a new task of the stable revision."""

    async def scenario() -> None:
        async with running(web=site(1, published=published)) as shop:
            await shop.release(web=site(2, port=82, published=published, canary={"replicas": 1}))
            assert shop.answers() == {("web", 1), ("web", 2)}
            await shop.release(web=site(3, "crashes", port=83, published=published, canary={"replicas": 1}))
            await shop.api.services.scale("shop_web", 4)
            await shop.watch()
            for task_id, process in shop.processes.items():
                ports = (shop.store.get(Task, task_id) or Task()).endpoint.ports
                assert [port.target_port for port in ports] == [process.port]
            await shop.release(web=site(4, port=84, published=published))
            assert (shop.answers(), shop.is_tidy()) == ({("web", 4)}, True)

    run(scenario())


def test_each_task_is_reached_with_its_own_protocol() -> None:
    """A rollback restores the old program's protocol, even for a route that has changed since the release."""

    def h2c_by_release(shop: Shop) -> set[tuple[int, bool]]:
        (web,) = shop.nodes[0].services
        tasks = [RouteEndpoint(each.task_id, each.spec_version) for on in web.networks for each in on.endpoints]
        return {(shop.processes[each.task_id].release, speaks_h2c(web.routes[0], each, web)) for each in tasks}

    async def scenario() -> None:
        h2c = {"host": HOST, "port": 80, "protocol": "h2c"}
        async with running(web=site(1)) as shop:
            await shop.release(web=site(2, routes=[h2c], canary={"replicas": 1}))
            assert h2c_by_release(shop) == {(1, False), (2, True)}
            await shop.release(web=site(3, routes=[h2c]))
            await shop.release(web=site(3, routes=[h2c | {"sticky": True}]))
            assert h2c_by_release(shop) == {(3, True)}
            await shop.api.services.rollback("shop_web")
            await shop.watch()
            assert h2c_by_release(shop) == {(1, False)}
            await shop.release(web=site(1, routes=[h2c]))
            assert h2c_by_release(shop) == {(1, True)}

    run(scenario())


def test_the_stable_revision_keeps_what_only_it_has() -> None:
    """Nobody else can take it until the new revision has replaced it."""

    async def scenario() -> None:
        async with running(web=site(1, proxy_protocol="v2") | {"networks": ["both", "old"]}) as shop:
            addresses = list(shop.web.endpoint.virtual_ips)
            new: dict[str, Any] = {"port": 82, "published": 8802, "host": "new.localhost"}
            await shop.release(web=site(2, canary={"replicas": 1}, **new) | {"networks": ["both"]})
            assert shop.releases_by_port() == {(8800, 2, 1), (8802, 0, 2)}
            assert list(shop.web.endpoint.virtual_ips) == addresses
            assert {each.host for each in shop.nodes[0].services[0].routes} == {HOST, "new.localhost"}
            assert shop.store.find(Service, host=HOST)  # which gets it a certificate
            for rival in (site(1, host=""), site(1, published=None)):
                with pytest.raises(orch.FailedPrecondition, match="until its release has ended"):
                    await shop.release("blog", web=rival)
            await shop.release(web=site(2, **new) | {"networks": ["both"]})
            assert (shop.releases_by_port(), len(shop.web.endpoint.virtual_ips)) == ({(8802, 0, 2)}, 1)
            assert shop.is_tidy()

    run(scenario())


def test_an_automatic_rollback_closes_no_route_or_port() -> None:
    """The new revision's own routes and ports go with it."""

    async def scenario() -> None:
        async with running(web=site(1)) as shop:
            await shop.release(web=site(2, "crashes late", published=8802, host="new.localhost", action="rollback"))
            assert (shop.releases_by_port(), shop.is_tidy()) == ({(8800, 0, 1)}, True)

    run(scenario())


@pytest.mark.parametrize("action", ["pause", "rollback"])
def test_routes_and_ports_pass_only_to_a_service_that_works(action: str) -> None:
    """Both services stay in the stack."""

    async def scenario() -> None:
        async with running(web=site(1), api=hidden(1)) as shop:
            await shop.release(web=hidden(1), api=site(2, "crashes", action=action))
            assert shop.answers() == {("web", 1)}
            await shop.release(web=hidden(1), api=site(3, port=83))
            assert (shop.answers(), shop.is_tidy()) == ({("api", 3)}, True)
            await shop.api.stacks.rollback("shop")
            await shop.watch()
            assert (shop.answers(), shop.is_tidy()) == ({("web", 1)}, True)

    run(scenario())


@pytest.mark.parametrize("program", ["crashes", "crashes late"])
def test_a_new_path_passes_only_to_a_service_that_works(program: str) -> None:
    """Until then, the service with the shorter path keeps answering there."""

    async def servers_after(shop: Shop, api: dict[str, Any]) -> list[dict[str, str]]:
        """Deploys `api` beside `web`, and returns each successive assignment of paths to services."""
        text = json.dumps({"services": {"web": site(1), "api": api}})
        await shop.api.stacks.deploy(orch.load_stack(io.BytesIO(text.encode()), name="shop"))
        seen = []
        for _ in range(200):
            await asyncio.sleep(0.25)
            seen.append({route.path: each.name for each in shop.nodes[0].services for route in each.routes})
        return [servers for servers, _ in groupby(seen)]

    async def scenario() -> None:
        path: dict[str, Any] = {"published": None, "routes": [{"host": HOST, "path": "/api/v1", "port": 80}]}
        only_web = {"": "shop_web"}
        async with running(web=site(1)) as shop:
            seen = await servers_after(shop, site(2, program, **path))
            assert seen[0] == seen[-1] == only_web
            assert await servers_after(shop, site(3, **path)) == [only_web, only_web | {"/api/v1": "shop_api"}]
            assert shop.is_tidy()

    run(scenario())


def test_a_renamed_service_takes_over_when_it_works() -> None:
    """Routes and ports return from a new service that has crashed, and pass to the next one."""

    async def scenario() -> None:
        async with running(web=site(1)) as shop:
            await shop.release(second=site(2, "crashes"))
            assert shop.answers() == {("web", 1)}
            await shop.api.stacks.rollback("shop")
            await shop.watch()
            assert (shop.answers(), shop.is_tidy()) == ({("web", 1)}, True)
            await shop.release(third=site(3, "crashes late"))
            assert shop.answers() == {("web", 1)}
            await shop.release(fourth=site(4, port=84))
            assert (shop.answers(), shop.is_tidy(), len(shop.store.all(Service))) == ({("fourth", 4)}, True, 1)

    run(scenario())


def test_a_renamed_service_is_evaluated_by_the_requests_of_the_old_service() -> None:
    """Its health check passes. The next one has none."""

    async def scenario() -> None:
        async with running(has_visitors=True, web=site(1)) as shop:
            await shop.release(second=site(2, "answers 500"))
            assert (shop.answers(), (await shop.history())[2]) == ({("web", 1)}, "failed")
            await shop.release(third=site(3) | {"healthcheck": {"disable": True}})
            assert (shop.answers(), shop.is_tidy()) == ({("third", 3)}, True)

    run(scenario())
