"""The probe plan and the local checks of the network doctor."""

from collections import Counter
from ipaddress import IPv4Address

import pytest

from orch_agent.assignments import AssignedObjects
from orch_agent.doctor import plan
from orch_agent.doctor.local_checks import check_mtus, network_process_notes, resolver_findings
from orch_agent.network.desired_state import LocalNode
from orch_proto.objects_pb2 import Network


@pytest.mark.parametrize("count", [1, 2, 3, 32, 33, 50, 1000])
def test_every_node_probes_and_is_probed(count: int) -> None:
    """Small clusters probe all pairs. In large ones, each node has about ten peers and the probes connect all nodes."""
    peers = [plan.peers_of(position, count) for position in range(count)]
    assert all(position not in others for position, others in enumerate(peers))
    assert len(set(Counter(other for others in peers for other in others).values())) <= 1
    assert max(map(len, peers)) == count - 1 if count <= plan.ALL_PAIRS_NODES else max(map(len, peers)) <= 10
    seen, pending = {0}, [0]
    while pending:
        new = set(peers[pending.pop()]) - seen
        seen |= new
        pending += new
    assert len(seen) == count


@pytest.mark.parametrize("overlay", [plan.PLAIN, plan.ENCRYPTED])
def test_addresses_are_unique_and_in_the_subnet(overlay: plan.Overlay) -> None:
    """Every node has its own address, even in the largest cluster."""
    addresses = {IPv4Address(overlay.address_of(position)) for position in range(plan.MAX_NODES)}
    assert len(addresses) == plan.MAX_NODES
    assert not addresses & {overlay.subnet[1], overlay.subnet[2], overlay.subnet.broadcast_address}
    assert all(address in overlay.subnet for address in addresses)


def test_unresponsive_name_servers() -> None:
    """One unresponsive server out of two produces a note. It is a problem only if none responds."""
    assert resolver_findings({"192.0.2.1": True}) == []
    (partial,) = resolver_findings({"192.0.2.1": True, "192.0.2.2": False})
    (every,) = resolver_findings({"192.0.2.1": False, "192.0.2.2": False})
    (none,) = resolver_findings({})
    assert (partial.note, every.note, none.note) == (True, False, True)
    assert "192.0.2.2 in /etc/resolv.conf does not respond" in partial.why
    assert "192.0.2.1 and 192.0.2.2" in every.why


def test_notes_may_contain_colons() -> None:
    """A note that contains an IPv6 address is reported intact."""
    status = {"notes": {"network": [["VIP fd00::2 is full", "too many endpoints"]]}}
    (note,) = network_process_notes(status)
    assert (note.subject, note.what, note.why) == ("network", "VIP fd00::2 is full", "too many endpoints")


def test_fixed_mtu_must_fit_the_path() -> None:
    """A network whose fixed MTU exceeds the path MTU is reported with the size that would fit."""
    assigned = AssignedObjects()
    for name, mtu, driver in (("free", 0, ""), ("fits", 1350, ""), ("large", 1351, ""), ("local", 1500, "bridge")):
        network = Network(id=name, vni=7)
        network.spec.annotations.name, network.spec.mtu, network.spec.driver = name, mtu, driver
        assigned.networks[name] = network
    (problem,) = check_mtus(assigned, LocalNode("a", "192.0.2.1"), 1400, 1500)
    assert "network large" in problem.what
    assert "mtu=1350" in problem.advice
    assert check_mtus(assigned, LocalNode("a", "192.0.2.1"), 1400, 1400) == []


def test_ipv6_needs_its_minimum_mtu() -> None:
    """An IPv6 network cannot adapt to a path below the IPv6 minimum MTU."""
    assigned = AssignedObjects()
    assigned.networks["six"] = Network(id="six", vni=7)
    assigned.networks["six"].spec.enable_ipv6 = True
    assert check_mtus(assigned, LocalNode("a", "192.0.2.1"), 1330, 1500) == []
    (problem,) = check_mtus(assigned, LocalNode("a", "192.0.2.1"), 1329, 1500)
    assert "MTU to 1330 bytes" in problem.advice
