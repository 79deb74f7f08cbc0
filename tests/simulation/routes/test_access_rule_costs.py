"""A small request with routes and access rules cannot multiply the leader's work."""

from unittest.mock import patch

import pytest

from orch_manager.store.schema import copy_of
from orch_model.ingress.access_rules import assigned_routes
from orch_proto import defaults
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from support.simulation.route_harness import READER, World, simulated, web

pytestmark = pytest.mark.slow

OFFICE = "{host: a.test, allow_ips: [10.0.0.0/8]}"
API = web("a.test/api")


@simulated
async def test_more_forward_auth_addresses_do_not_read_the_routes_again(world: World) -> None:
    """Otherwise the cost of a plan is the square of its routes."""
    reads = []
    for count in (1, 10):
        routes = ", ".join(f"{{host: h{n}.test, forward_auth: l{n}.x.test/verify}}" for n in range(count))
        request = world.request(web=web(routes), auth=web("'*.x.test/verify'"))
        with patch("orch_model.ingress.forward_auth.assigned_routes", wraps=assigned_routes) as read:
            await world.call("PlanStack", request, READER)
        reads.append(read.call_count)
    assert 0 < reads[0] == reads[1]


@simulated
async def test_a_plan_stops_copying_access_rules_that_could_not_be_stored(world: World) -> None:
    """Each service of a host gets its access rules, so a reader could otherwise fill the leader's memory."""
    protected = web(f"{{host: a.test, allow_ips: [10.0.0.0/8], public_paths: [/{'a' * 200}]}}")
    request = world.request(web=protected, **{f"s{n}": web(f"a.test/{n}") for n in range(10)})
    with (
        patch.object(defaults, "TRANSACTION_BYTES", 1000),
        patch("orch_manager.store.access_rules.copy_of", wraps=copy_of) as copy,
        pytest.raises(FailedPrecondition, match="the access rules of all services have more than 1000 bytes"),
    ):
        await world.call("PlanStack", request, READER)
    assert copy.call_count == 5


@simulated
async def test_too_many_routes_are_refused_before_any_is_admitted(world: World) -> None:
    """No team's limit applies to a reader's plan, whose cost grows with its hosts times its services."""
    request = world.request(web=web(f"{OFFICE}, b.test"), api=API)
    with patch.object(defaults, "STACK_ROUTES", 3):
        await world.call("PlanStack", request, READER)
    with patch.object(defaults, "STACK_ROUTES", 2), patch("orch_manager.admission.services.admit_routes") as admit:
        with pytest.raises(InvalidArgument, match="3 routes in total and the limit is 2"):
            await world.call("PlanStack", request, READER)
        with pytest.raises(InvalidArgument, match="3 routes in total and the limit is 2"):
            await world.call("ApplyStack", request)
    admit.assert_not_called()
