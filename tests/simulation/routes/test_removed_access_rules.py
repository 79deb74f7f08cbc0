"""A host that has left returns with its last access rules, whatever brings it back, unless that declares the host."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_model.ingress.access_rules import assigned_access_rules, assigned_routes
from orch_model.ingress.syntax import wildcard_of
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Stack
from support.simulation.route_harness import World, simulated, web

pytestmark = pytest.mark.slow

ALLOW = "allow_ips: [10.0.0.0/8]"
OFFICE = f"{{host: a.test, {ALLOW}}}"
WILDCARD = "'*.x.localhost'"
BELOW = "a.x.localhost"


def state(world: World, host: str = "a.test") -> str:
    """Says what the nodes get for a host."""
    services = world.cluster.store.all(Service)
    for name in (host, wildcard_of(host)):
        if serving := [each for each in services if any(route.host == name for route in assigned_routes(each))]:
            return "protected" if all(name in assigned_access_rules(each) for each in serving) else "open"
    return "unrouted"


async def release(world: World, **services: str) -> None:
    await world.deploy(**services)  # type: ignore[arg-type]
    await world.settle()


@simulated
async def test_an_automatic_rollback_restores_a_path(world: World) -> None:
    """The stack has moved to another host during that service's release."""
    watched = "deploy: {update_config: {failure_action: rollback, monitor: 120s}}"
    await release(world, web=web(OFFICE), api=web("a.test/api"))
    for host in ("a.test", "b.test"):
        await world.deploy(web=web(OFFICE.replace("a.test", host)), api=web(f"{host}/api", watched, image="web:2"))
        await asyncio.sleep(10)
    for agent in world.cluster.agents:
        agent.end_programs(task_states.FAILED, service_name="shop_api")
    await asyncio.sleep(60)
    assert state(world) == "protected"


@simulated
async def test_a_wildcard_covers_its_hosts_again(world: World) -> None:
    await release(world, web=web(f"{WILDCARD}, {{host: {BELOW}, {ALLOW}}}"))
    await release(world, web=web(WILDCARD))
    await release(world, web=web("b.test", image="web:2"))
    assert f"{BELOW} keeps" in str((await world.roll_back_stack(to=2)).warnings)
    assert (state(world, BELOW), state(world, "b.x.localhost")) == ("protected", "open")


@simulated
async def test_a_path_keeps_the_access_rules_that_it_took_from_its_wildcard(world: World) -> None:
    protected = web(f"{{host: {WILDCARD}, {ALLOW}}}")
    await release(world, web=protected)
    await release(world, web=protected, api=web(f"{BELOW}/api"))
    await release(world, web=web("b.test", image="web:2"))
    await world.roll_back_stack(to=2)
    assert state(world, BELOW) == "protected"


@simulated
async def test_the_declaration_may_have_left_the_history(world: World) -> None:
    """Once no release has the host, the next change of routes forgets its access rules."""
    await release(world, web=web(OFFICE), api=web("a.test/api"))
    for number in range(defaults.STACK_HISTORY + 2):
        await release(world, api=web("a.test/api", image=f"web:{number + 2}"))
    await release(world, api=web("b.test/api", image="web:99"))
    await world.roll_back_stack()
    assert state(world) == "protected"
    for number in range(defaults.STACK_HISTORY + 2):
        await release(world, api=web("b.test/api", image=f"web:{number + 100}"))
    await release(world, api=web("c.test/api"))
    assert not world.cluster.store.all(Stack)[0].removed_access_rules


@simulated
async def test_a_service_outside_a_stack_remembers_too(world: World) -> None:
    """It has no history. One rollback restores a path, and the other a route from before the access rules."""
    await world.create("solo", {"host": "a.test", "port": 80}, {"host": "b.test", "path": "/api", "port": 80})
    await world.settle()
    spec = world.spec("solo")
    spec.task.placement.constraints.append("node.labels.a==b")
    spec.task.container.image = "web:2"
    del spec.endpoint.routes[:]
    for host in ("a.test", "b.test"):
        spec.endpoint.routes.add(host=host, port=80, access_rules={"allow_ips": ["10.0.0.0/8"]})
    await world.update(spec)
    await asyncio.sleep(10)
    del spec.endpoint.routes[:], spec.task.placement.constraints[:]
    await world.update(spec)
    await world.settle()
    assert (state(world), state(world, "b.test")) == ("unrouted", "unrouted")
    await world.roll_back("solo")
    await world.settle()
    assert (state(world), state(world, "b.test")) == ("protected", "protected")


@simulated
async def test_a_deploy_that_declares_the_host_decides(world: World) -> None:
    """Once it has opened the host, the earlier access rules stay away from its paths and its wildcard."""
    await release(world, web=web(f"{{host: {BELOW}, {ALLOW}}}"))
    await release(world, web=web("b.test"))
    assert f"{BELOW} keeps" in str((await world.deploy(web=web(f"{BELOW}/api"))).warnings)
    await release(world, web=web("b.test"))
    for route in (BELOW, f"{BELOW}/api", WILDCARD):
        await release(world, web=web(route))
        assert state(world, BELOW) == "open"
        await release(world, web=web("b.test"))
