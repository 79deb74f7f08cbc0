"""Which proxies a cluster may trust."""

from typing import Any

import pytest

from orch_manager.admission.proxies import admit_proxies
from orch_manager.store.tables import State
from orch_model.ingress.proxies import former_balancers, proxy_problems, proxy_protocol_sources
from orch_proto.objects_pb2 import Cluster, Network
from orch_proto.specs_pb2 import IngressConfig, TrustedNetwork
from orch_rpc.errors import InvalidArgument


def state_with(**fields: Any) -> State:
    state, network = State(), Network(id="first", **fields)
    network.spec.annotations.name = "tunnel"
    state.put(Cluster(id="cluster"))
    state.put(network)
    return state


def test_only_trusted_addresses_send_a_header() -> None:
    """A narrower trusted range makes no exception, since the proxy uses the longest match."""
    config = IngressConfig(proxy_protocol=True, trusted_networks=[TrustedNetwork(name="tunnel")])
    assert "--trusted-proxies" in next(proxy_problems(config))
    config.trusted_proxies[:] = ["10.0.0.0/16", "10.0.0.2", "2001:db8::/32"]
    assert proxy_protocol_sources(config) == list(config.trusted_proxies)
    config.proxy_protocol_sources[:] = ["10.0.0.0/24"]
    assert proxy_protocol_sources(config) == ["10.0.0.0/24", "10.0.0.2"]
    assert not list(proxy_problems(config))
    config.proxy_protocol_sources[:] = ["10.0.0.0/8", "::a00:2", "network:tunnel"]
    assert len(list(proxy_problems(config))) == 3


@pytest.mark.parametrize(
    "fields",
    [{"team": "shop"}, {"spec": {"ingress": True}}, {"spec": {"internal": True}}, {"spec": {"driver": "macvlan"}}],
)
def test_unsuitable_networks_are_refused(fields: dict[str, Any]) -> None:
    """Giving the ID does not skip the check."""
    config = IngressConfig(trusted_networks=[TrustedNetwork(name="tunnel", id="first")])
    with pytest.raises(InvalidArgument, match="cannot be trusted"):
        admit_proxies(state_with(**fields), config, "cannot update")


def test_a_balancer_that_stays_trusted_without_a_header_is_found() -> None:
    """Its clients could pass `allow` with a forged X-Forwarded-For."""
    before = IngressConfig(trusted_proxies=["10.0.0.0/24"], proxy_protocol=True)
    assert former_balancers(before, before) == former_balancers(before, IngressConfig()) == []
    assert former_balancers(before, IngressConfig(trusted_proxies=["10.0.0.2", "10.1.0.2"])) == ["10.0.0.2"]
    assert former_balancers(before, IngressConfig(trusted_proxies=["10.0.0.0/8"])) == ["10.0.0.0/24"]
