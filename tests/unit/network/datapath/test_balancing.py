"""Backend selection for a service's VIP."""

from orch_network.addresses import parse_address
from orch_network.datapath.balancing import LoadBalancer
from orch_network.datapath.rules.sets import ROUTER_BACKENDS
from orch_network.protocol import Endpoint, Service


def served_by(balancer: LoadBalancer) -> set[bytes]:
    return set(balancer.desired_elements()[ROUTER_BACKENDS].values())


def test_an_avoided_backend_serves_only_when_there_is_no_other() -> None:
    """An avoided backend is marked stale and used only as a last resort, until it is no longer avoided."""
    near, far = (parse_address(text, "endpoint") for text in ("10.0.1.3", "10.0.1.4"))
    endpoints = (Endpoint("t1", 1, "10.0.1.3"), Endpoint("t2", 2, "10.0.1.4"))
    balancer = LoadBalancer()
    for avoided, expected, stale in (
        ((), {near, far}, set()),
        (("10.0.1.4",), {near}, {far}),
        ((), {near, far}, set()),
        (("10.0.1.3", "10.0.1.4"), {near, far}, set()),
    ):
        balancer.put_services([Service("s1", "web", (), "10.0.1.2", endpoints, avoided=avoided)], [])
        assert served_by(balancer) == expected
        assert balancer.take_stale() == stale
