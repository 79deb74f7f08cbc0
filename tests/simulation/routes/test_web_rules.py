"""A route's redirects, headers, compress and rate_limit, and floods of wrong passwords, on a whole manager."""

import asyncio
from dataclasses import replace

import pytest

from orch_model.status.problem import Severity
from orch_model.status.problems import ClusterProblem, find_problems
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.dispatcher_pb2 import TrafficReport
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import WrongPasswords
from orch_rpc.errors import InvalidArgument
from support.simulation.reports import snapshot
from support.simulation.route_harness import EVIL, SHOP, World, simulated, web

pytestmark = pytest.mark.slow

ALL_OPTIONS = "{host: a.test, redirects: {/old: /new}, headers: {Server: ''}, compress: true, rate_limit: 5/s}"


@simulated
async def test_the_options_restart_no_task_and_return_with_a_rollback(world: World) -> None:
    """A team may set them, and the leader checks them again."""
    await world.allow("shop", "a.test")
    await world.deploy(user=SHOP, web=web(ALL_OPTIONS))
    await world.settle()
    tasks, routes = world.tasks(), world.spec().endpoint.routes
    await world.deploy(user=SHOP, web=web("{host: a.test, rate_limit: 9/s}"))
    await world.settle()
    assert world.spec().endpoint.routes != routes
    await world.roll_back_stack(SHOP)
    await world.settle()
    assert (world.tasks(), world.spec().endpoint.routes) == (tasks, routes)
    spec = world.spec()
    spec.endpoint.routes[0].headers["A"] = "b\r\nC: d"
    with pytest.raises(InvalidArgument, match="'A' in headers"):
        await world.update(spec, SHOP)
    redirects = {f"/{number}": "/new" for number in range(defaults.ROUTE_PATH_REDIRECTS)}
    with pytest.raises(InvalidArgument, match="4352 redirects"):
        await world.create("big", *({"host": f"h{n}.test", "port": 80, "redirects": redirects} for n in range(17)))


@simulated
async def test_the_status_reports_a_flood_of_wrong_passwords_while_it_lasts(world: World) -> None:
    """The nodes' counts add up, other teams see nothing, and the requests do not count as use of the service."""
    await world.allow("shop", "a.test")
    await world.allow("evil")
    await world.deploy(
        user=SHOP, key="ann:sesame", web=web("{host: a.test, basic_auth: pem}", extension="idle_after: 1h")
    )
    await world.settle()
    (service,) = world.cluster.store.all(Service)
    traffic = world.cluster.manager.registry.traffic

    async def floods_after(node_id: str, host: str, requests: int) -> list[ClusterProblem]:
        wrong = WrongPasswords(service_id=service.id, host=host, requests=requests)
        traffic.record(node_id, TrafficReport(wrong_passwords=[wrong]))
        assert not (await world.call("ClusterInfo", ClusterInfoRequest(), EVIL)).password_floods
        info = await world.call("ClusterInfo", ClusterInfoRequest(), SHOP)
        return [each for each in find_problems(replace(snapshot(world.cluster), info=info)) if "password" in each.key]

    assert not await floods_after("node0", "unknown.test", 1000)
    assert not await floods_after("node0", "a.test", defaults.PASSWORD_FLOOD_REQUESTS - 1)
    await asyncio.sleep(300)
    (problem,) = await floods_after("node1", "a.test", 1)
    assert (problem.name, problem.severity, problem.stack) == ("shop_web", Severity.WARNING, "shop")
    assert problem.summary == "gets a flood of wrong passwords for a.test"
    assert problem.cause.startswith("100 attempts were refused in the last 10 minutes")
    assert not traffic.requested
    await asyncio.sleep(300)
    assert not await floods_after("node1", "a.test", 1)
