"""The addresses that a node listens on and advertises."""

from __future__ import annotations

import os
import subprocess
import sys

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


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a network namespace")
def test_a_joining_host_advertises_its_address_on_the_managers_network() -> None:
    """Cloud hosts have a default route on a public network, and a cluster on a private one."""
    script = """
        ip link add public up type veth peer name private && ip link set private up
        ip address add 198.18.0.2/24 dev public && ip route add default via 198.18.0.1
        ip address add 10.0.0.6/24 dev private && exec "$@"
    """
    program = """if True:
        from orch_agent.daemon.addresses import JoinClusterRequest, node_addresses
        for manager in ("10.0.0.5", "127.0.0.1", "manager.test"):
            request = JoinClusterRequest(remote_address=manager)
            print(node_addresses(request, advertise_default="", listen_default="0.0.0.0").data_path)
    """
    command = ["unshare", "--net", "sh", "-ec", script, "-", sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True).split() == ["10.0.0.6", "198.18.0.2", "198.18.0.2"]
