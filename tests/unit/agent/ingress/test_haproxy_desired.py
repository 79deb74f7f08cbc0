"""What the agent wants HAProxy to have."""

from itertools import product

import pytest

from orch_agent.errors import CannotServe
from orch_agent.ingress import desired
from orch_agent.ingress.dead_tasks import DeadTasks
from orch_agent.ingress.installation import usable_version
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.route_endpoints import RouteEndpoint, route_endpoints
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AssignedIngress, CanaryShare, ServiceEndpoints
from orch_proto.types_pb2 import Route

HOSTILE = ("a;shutdown frontend web", "a\nb", "a\n", "a b", "a:b", "a<<", "a\\", "#a")


def tasks(old: int, new: int) -> list[RouteEndpoint]:
    return [
        RouteEndpoint(f"v{revision}-{n}", revision) for revision, count in ((1, old), (2, new)) for n in range(count)
    ]


def test_canary_shares() -> None:
    """The share is within half a percent of its value, for any numbers of tasks."""
    for old, new, traffic in product((1, 2, 7, 300), (1, 3, 10, 300), (0.005, 0.01, 0.1, 0.333, 0.5, 0.9, 0.99)):
        weights = desired.weights(tasks(old, new), CanaryShare(stable_revision=1, traffic=traffic))
        share = sum(weight for task, weight in weights.items() if task.startswith("v2")) / sum(weights.values())
        assert share == pytest.approx(traffic, rel=0.005), (old, new)
        assert all(1 <= weight <= desired.MAX_WEIGHT for weight in weights.values())


@pytest.mark.parametrize(
    ("old", "new", "traffic", "expected"), [(1, 1, 0, "v1-0"), (1, 1, 1, "v2-0"), (0, 1, 0, "v2-0"), (1, 0, 1, "v1-0")]
)
def test_one_group_gets_everything(old: int, new: int, traffic: float, expected: str) -> None:
    """That is so at 0 and 100 %, and whenever the other group is empty."""
    assert list(desired.weights(tasks(old, new), CanaryShare(stable_revision=1, traffic=traffic))) == [expected]


def test_silent_tasks_are_the_last_resort() -> None:
    """A silent canary's share goes to the others."""
    silent, canary = RouteEndpoint("far", 2, is_silent=True), CanaryShare(stable_revision=1, traffic=0.5)
    assert list(desired.weights([silent, *tasks(1, 0)], canary)) == ["v1-0"]
    assert list(desired.weights([silent], canary)) == ["far"]


@pytest.mark.parametrize("text", HOSTILE)
def test_no_text_reaches_a_command(text: str) -> None:
    """Whatever a manager sends, it cannot add a command or an argument."""
    good = Route(host="a.test", port=80)
    routes = [Route(host=text, port=80), Route(host="b.test", path=f"/{text}", port=80)]
    routes += [Route(host="c.test", redirect=text), good]
    assert list(desired.valid_routes(ServiceEndpoints(service_id="s", routes=routes)).values()) == [good]
    assert not desired.valid_routes(ServiceEndpoints(service_id=text, routes=[good]))
    assert not desired.valid_endpoints([RouteEndpoint(text, 1)])
    ingress = AssignedIngress(acme_thumbprint=text, trusted_proxies=[text, f"fe80::1%{text}"])
    assert not desired.settings(ingress) | desired.trusted_ranges(ingress)
    block = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    assert desired.certificate_file(text, block.encode()) is None
    assert desired.certificate_file("a.test", block.encode() * 300) is None
    file = desired.certificate_file("a.test", f"{text}\n\n{block}\n{text}\n".encode())
    assert file is not None
    assert file[1] == block


@pytest.mark.parametrize(
    ("output", "problem"),
    [
        ("HAProxy version 2.4.24-0ubuntu0 2023 +LUA +OPENSSL +PCRE2", "HAProxy 2.4.24-0ubuntu0 is too old"),
        ("HA-Proxy version 1.8.27 +LUA +OPENSSL +PCRE", "HAProxy 1.8.27 is too old"),
        ("HAProxy version 3.0.11 -LUA +OPENSSL +PCRE2", "built without Lua"),
    ],
)
def test_unsuitable_builds(output: str, problem: str) -> None:
    """The problem says what is wrong."""
    with pytest.raises(CannotServe, match=problem):
        usable_version(output)


def test_each_task_may_be_reached_at_the_port_of_its_revision() -> None:
    """A stable task that starts while a canary with another port waits must get requests too."""
    web = ServiceEndpoints()
    web.targets[1].ports["shop.test"] = 8080
    route, on_network = web.routes.add(host="shop.test", port=9090), web.networks.add()
    for revision in (1, 2):
        on_network.endpoints.add(task_id=f"v{revision}", spec_version=revision, node_id="here", takes_requests=True)
    endpoints = route_endpoints(web, LocalNode("here"), ())
    assert [desired.port_of(route, each, web) for each in endpoints] == [8080, 9090]
    assert all(desired.port_of(route, each, web) in each.ports for each in endpoints)


def test_a_response_outlives_its_task_for_a_while() -> None:
    """A task that has exited is given up late and once. One that returns or is only stopping is not."""
    dead, service = DeadTasks(), ServiceEndpoints()
    service.networks.add().silent.add(task_id="stopping")
    tasks, limit_s = ("exited", "back", "stopping"), defaults.ROUTE_LAST_RESPONSE_MS / 1000
    dead.update(tasks, [], service, (), 0)
    for now_s, expected in ((limit_s - 1, set()), (limit_s, {"exited"}), (3 * limit_s, set())):
        dead.update(tasks, [RouteEndpoint("back", 1)], service, (), now_s)
        assert dead.take_due(now_s) == expected
