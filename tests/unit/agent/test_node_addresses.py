"""The addresses that a node listens on and advertises."""

from __future__ import annotations

import pytest

from orch_agent.daemon.addresses import NodeAddresses, node_addresses
from orch_proto.daemon_pb2 import InitClusterRequest
from orch_rpc.errors import InvalidArgument


def chosen(advertise: str = "", listen: str = "", data_path: str = "", *, default: str = "") -> NodeAddresses:
    request = InitClusterRequest(advertise_address=advertise, listen_address=listen, data_path_address=data_path)
    return node_addresses(request, advertise_default=default, listen_default="0.0.0.0:2377")


def test_request_overrides_the_daemon_option() -> None:
    """An advertise address in the request takes precedence over the daemon's."""
    assert str(chosen("10.0.0.5", default="10.0.0.9").advertise) == "10.0.0.5:2377"
    assert str(chosen(default="10.0.0.9").advertise) == "10.0.0.9:2377"


def test_advertised_port_defaults_to_the_listen_port() -> None:
    """An address without a port gets the listen port, and an explicit port is kept."""
    assert str(chosen("10.0.0.5", "0.0.0.0:4000").advertise) == "10.0.0.5:4000"
    assert str(chosen("10.0.0.5:5000", "0.0.0.0:4000").advertise) == "10.0.0.5:5000"


def test_specific_listen_address_is_advertised() -> None:
    """A specific listen address becomes the advertise and data-path address."""
    addresses = chosen(listen="10.0.0.7")
    assert str(addresses.advertise) == "10.0.0.7:2377"
    assert addresses.data_path == "10.0.0.7"
    assert chosen("10.0.0.5", data_path="192.0.2.5").data_path == "192.0.2.5"


@pytest.mark.parametrize("address", ["0.0.0.0", "0.0.0.0:2377", "::"])
def test_wildcard_address_is_not_advertised(address: str) -> None:
    """0.0.0.0 is refused with advice."""
    with pytest.raises(InvalidArgument, match="specify the address"):
        chosen(address)
