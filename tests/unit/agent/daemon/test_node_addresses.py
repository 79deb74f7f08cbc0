"""The addresses that a node listens on and advertises."""

import subprocess
import sys
from pathlib import Path

import pytest

from orch_agent.daemon.addresses import NodeAddresses, node_addresses
from orch_agent.daemon.options import read_options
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


@pytest.mark.needs("root")
def test_a_joining_host_advertises_its_address_on_the_managers_network(tmp_path: Path) -> None:
    """Cloud hosts have a default route on a public network, and a cluster on a private one, here in its own table."""
    hosts = "127.0.1.1 many\nfd00::6 many six\n198.18.0.2 public\n10.9.0.5 many\n10.0.0.5 many\n10.0.0.6 own\n"
    (tmp_path / "hosts").write_text(hosts)
    (tmp_path / "host.conf").write_text("multi on\n")
    script = """
        unset GRPC_DNS_RESOLVER
        mount --bind hosts /etc/hosts && export RESOLV_HOST_CONF=$PWD/host.conf
        ip link set lo up && ip link add public up type veth peer name private && ip link set private up
        ip address add 198.18.0.2/24 dev public && ip route add default via 198.18.0.1
        ip address add 10.0.0.6/32 dev private && ip address add fd00::6/64 dev private nodad
        ip route add local 10.0.0.5 dev lo src 10.0.0.6 table 52 && ip rule add priority 52 table 52
        ip address add 10.0.0.5 dev lo && ip rule add priority 99 table local && ip rule delete priority 0
        ip route add unreachable 10.9.0.5 && exec "$@"
    """
    program = """if True:
        import os, socket
        from orch_agent.daemon.addresses import node_addresses
        from orch_proto.daemon_pb2 import InitClusterRequest, JoinClusterRequest
        server = socket.create_server(("", 2378), family=socket.AF_INET6, dualstack_ipv6=True)
        for remote, advertised, expected in (
            ("10.0.0.5", "10.0.0.5", "10.0.0.6"),
            ("127.0.0.1", "127.0.0.1", "10.0.0.6"),
            ("many", "many", "10.0.0.6"),
            ("many", "10.9.0.5", "10.0.0.6"),
            ("many", "[fd00::6]:2377", "fd00::6"),
            ("six", "six", "fd00::6"),
            ("public", "10.0.0.5", "10.0.0.6"),
        ):
            request = JoinClusterRequest(remote_address=remote)
            found = node_addresses(request, advertise_default="", listen_default="0.0.0.0", managers=[advertised])
            assert found.advertise.host == found.data_path == expected, (remote, advertised, found)
        found = node_addresses(InitClusterRequest(), advertise_default="own", listen_default="0.0.0.0")
        assert (found.advertise.host, found.data_path) == ("own", "10.0.0.6"), found
        # gRPC must find the name too, although no name server answers.
        import grpc
        server.close()
        listener = socket.create_server(("", 2378))
        listener.settimeout(10)
        connecting = grpc.channel_ready_future(grpc.insecure_channel("own:2378", [("grpc.enable_http_proxy", 0)]))
        listener.accept()
        os._exit(0)
    """
    command = ["unshare", "--net", "--mount", "sh", "-ec", script, "-", sys.executable, "-c", program]
    subprocess.run(command, cwd=tmp_path, check=True)


@pytest.mark.parametrize("flag", ["--listen-address=10.0.0.2", "--metrics-address=10.0.0.3:1", "--allow=privileged"])
def test_an_old_flag_is_an_error(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The daemon never ignores a flag, or takes it for an abbreviation."""
    with pytest.raises(SystemExit):
        read_options([flag])
    assert flag in capsys.readouterr().err
