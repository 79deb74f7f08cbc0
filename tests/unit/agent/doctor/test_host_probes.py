"""Which ports a network check probes, and when it concludes that tasks cannot connect out."""

import asyncio
import socket

import pytest

from orch_agent.doctor.handshakes import Answer, tcp_handshakes
from orch_agent.doctor.host_probes import choose_ports, egress_findings
from orch_agent.firewall.ports import ROUTE_PORTS, IncomingPort


def published(service: str, numbers: range, protocol: str = "tcp") -> list[IncomingPort]:
    return [IncomingPort(protocol, number, service, is_forwarded=True, service_id=service) for number in numbers]


def test_a_range_of_ports_does_not_crowd_out_other_services() -> None:
    """Only the first ports of a service are probed, so the next service still gets its turn."""
    chosen = choose_ports([*ROUTE_PORTS, *published("ftp", range(1000, 3000)), *published("db", range(5432, 5433))])
    assert [port.port for port in chosen] == [80, 443, 1000, 1001, 1002, 1003, 5432]


def test_the_number_of_probed_ports_is_limited() -> None:
    """A node with many services probes no more ports than a result can list."""
    ports = [port for number in range(1000, 1500) for port in published(f"s{number}", range(number, number + 1))]
    assert len(choose_ports(ports)) == 64


def test_a_handshake_tells_a_listening_port_from_a_closed_one() -> None:
    """A port with a server accepts, and a port without one refuses."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        expected = {server.getsockname(): Answer.ACCEPTED, unused.getsockname(): Answer.REFUSED}
        assert tcp_handshakes(expected.keys(), 10) == expected


@pytest.mark.parametrize(
    ("failed", "reaches_other_nodes", "is_blocked"),
    [
        ([], None, False),
        ([], True, False),
        ([], False, True),
        (["IPv4 TCP", "IPv4 UDP"], None, True),
        (["IPv4 TCP", "IPv4 UDP"], True, False),
        (["IPv4 UDP"], True, True),
        (["IPv6 TCP", "IPv6 UDP"], True, True),
    ],
)
def test_other_nodes_count_for_more_than_the_probe_host(
    failed: list[str], *, reaches_other_nodes: bool | None, is_blocked: bool
) -> None:
    """A firewall that forwards only to the real interface raises no alarm, and one that blocks only there does."""
    assert bool(asyncio.run(egress_findings(failed, reaches_other_nodes=reaches_other_nodes))) == is_blocked
