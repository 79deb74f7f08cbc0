"""How `orch doctor network` interprets probe results."""

from itertools import permutations

from orch import Examination
from orch_model.status.diagnosis import Diagnosis, subnet_clashes
from orch_model.status.network_problems import blocked_traffic, diagnose
from orch_proto.node_pb2 import ExaminedNode, NetworkExamineResult, NodeFinding, PeerProbe
from orch_proto.objects_pb2 import Network, Node

NAMES = ("a", "b", "c", "d")


def healthy(names: tuple[str, ...] = NAMES) -> Examination:
    """Returns results in which every probe passes. Node IDs equal host names."""
    nodes = [
        ExaminedNode(node_id=name, hostname=name, data_path_address=f"192.0.2.{number}", answers=True)
        for number, name in enumerate(names, 1)
    ]
    created = Examination(nodes, {name: NetworkExamineResult(mtu_bytes=1500) for name in names})
    created.probed = {name: NetworkExamineResult() for name in names}
    for source, target in permutations(names, 2):
        created.probed[source].probes.add(
            node_id=target,
            answers_ping=True,
            path_mtu_bytes=1500,
            overlay_small=True,
            overlay_full=True,
            overlay_stream=True,
        )
    return created


def probe(examination: Examination, source: str, target: str) -> PeerProbe:
    """Returns the probe from one node to another."""
    return next(probe for probe in examination.probed[source].probes if probe.node_id == target)


def only(examination: Examination) -> Diagnosis:
    """Asserts that there is exactly one finding and returns it."""
    (finding,) = diagnose(examination)
    return finding


def test_a_healthy_cluster_has_no_findings() -> None:
    """There are no findings when every probe passes."""
    assert diagnose(healthy()) == []


def test_partitioned_nodes_are_identified() -> None:
    """A partition between two of four nodes is attributed to those two only."""
    examination = healthy()
    for source, target in (("a", "b"), ("b", "a")):
        probe(examination, source, target).CopyFrom(PeerProbe(node_id=target))
    finding = only(examination)
    assert (finding.subject, finding.names) == ("path", ("a", "b"))
    assert "between a and b" in finding.summary


def test_node_with_blocked_overlay_is_identified() -> None:
    """If one node explains all failing paths, the finding names only that node and the port to open."""
    examination = healthy()
    for source, target in permutations(NAMES, 2):
        if "c" in (source, target):
            probe(examination, source, target).overlay_small = False
    finding = only(examination)
    assert (finding.subject, finding.names) == ("overlay", ("c",))
    assert "between c and all other nodes" in finding.summary
    assert "4789/udp" in finding.advice


def test_small_path_mtu_is_a_note() -> None:
    """Networks adapt to the path MTU, so an interface with a small MTU is only a note."""
    examination = healthy()
    examination.opened["b"].interface, examination.opened["b"].mtu_bytes = "wg0", 1420
    for other in "acd":
        for source, target in ((other, "b"), ("b", other)):
            probe(examination, source, target).path_mtu_bytes = 1420
    finding = only(examination)
    assert (finding.subject, finding.names, finding.is_note) == ("mtu", ("b",), True)
    assert "more than 1420 bytes" in finding.summary
    assert "b: wg0 1420" in finding.cause


def test_large_packets_that_get_lost_are_a_problem() -> None:
    """Lost large packets are a problem. The reason depends on whether large pings get through."""
    for passing, part in ((96, "cannot measure the path MTU"), (1500, "UDP packets of that size do not")):
        examination = healthy(("a", "b"))
        for source, target in permutations("ab"):
            found = probe(examination, source, target)
            found.overlay_full, found.path_mtu_bytes = False, passing
        finding = only(examination)
        assert (finding.subject, finding.is_note) == ("size", False)
        assert part in finding.cause


def test_streams_that_hang_point_at_the_network_card() -> None:
    """If single packets pass but TCP hangs, the finding names the interface and its driver."""
    examination = healthy(("a", "b"))
    examination.opened["b"].interface, examination.opened["b"].driver = "ens192", "vmxnet3"
    for source, target in permutations("ab"):
        probe(examination, source, target).overlay_stream = False
    finding = only(examination)
    assert finding.subject == "offload"
    assert "b: ens192 (vmxnet3)" in finding.advice


def test_filtered_pings_are_harmless() -> None:
    """Blocked pings are not a problem as long as tasks can reach each other."""
    examination = healthy()
    for source, target in permutations(NAMES, 2):
        found = probe(examination, source, target)
        found.answers_ping, found.path_mtu_bytes = False, 0
    assert diagnose(examination) == []


def test_stopped_daemon_differs_from_unreachable_host() -> None:
    """The finding for an unresponsive node says whether its host is reachable."""
    for is_on, part in ((True, "orchd is not running"), (False, "its host is unreachable")):
        examination = healthy()
        examination.nodes[3].answers = False
        del examination.opened["d"], examination.probed["d"]
        for name in "abc":
            probe(examination, name, "d").CopyFrom(PeerProbe(node_id="d", answers_ping=is_on))
        finding = only(examination)
        assert finding.names == ("d",)
        assert part in finding.cause


def test_identical_errors_are_merged() -> None:
    """If every node is busy with another network check, that is reported once."""
    examination = healthy()
    examination.refused = dict.fromkeys(NAMES, "another one is under way")
    assert only(examination).names == NAMES


def test_a_blocked_overlay_names_the_firewalls_of_its_nodes() -> None:
    """The finding names the chains that may drop the packets, and the command that admits the other nodes."""
    examination = healthy(("a", "b"))
    for source, target in permutations("ab"):
        probe(examination, source, target).overlay_small = False
    examination.probed["b"].dropping_chains.append("chain INPUT of table ip filter")
    finding = only(examination)
    assert "chain INPUT of table ip filter on b" in finding.cause
    assert finding.command == "orch node firewall --apply"


def test_the_encrypted_overlay_counts_only_between_nodes_that_can_encrypt() -> None:
    """A node without WireGuard cannot answer on the encrypted network, which does not mean that a port is closed."""
    examination = healthy(("a", "b"))
    probe(examination, "a", "b").encrypted_overlay_fails = True
    assert diagnose(examination) == []
    examination.opened["b"].can_encrypt = True
    assert only(examination).subject == "encryption"
    assert "4790/udp" in only(examination).advice


def test_ports_that_only_other_nodes_cannot_reach_are_blamed_on_their_node() -> None:
    """A firewall in front of a host is reported once, for that host, with all of its ports."""
    examination = healthy()
    for source in "abc":
        probe(examination, source, "d").blocked_ports.extend([443, 80])
    finding = only(examination)
    assert (finding.subject, finding.names) == ("unreachable-ports", ("d",))
    assert "80/tcp, 443/tcp" in finding.summary


def test_status_gets_only_blocked_traffic_and_one_problem_for_each_node() -> None:
    """Status leaves out notes and name servers, and does not merge what two nodes say about themselves."""
    examination = healthy()
    examination.opened["a"].findings.add(subject="resolver", what="cannot resolve")
    examination.opened["a"].findings.add(subject="firewall", what="rules were deleted", note=True)
    for name in "ab":
        examination.opened[name].findings.append(NodeFinding(subject="ports", what="is closed", command="open it"))
    found = blocked_traffic(examination)
    assert [(each.key, each.command) for each in found] == [("node/a/ports", "open it"), ("node/b/ports", "open it")]


def test_a_node_that_cannot_create_an_overlay_is_named_in_the_summary() -> None:
    """Status lists the problems of the overlay under the cluster, so only the summary can name the node."""
    examination = healthy()
    examination.opened["a"].findings.add(subject="overlay", what="cannot create an overlay network")
    assert [each.summary for each in blocked_traffic(examination)] == ["cannot create an overlay network on a"]


def test_a_node_that_leaves_a_check_early_blocks_nothing() -> None:
    """A node that restarts during a check does not answer the others, which says nothing about the network."""
    examination = healthy()
    del examination.probed["d"]
    for source in "abc":
        probe(examination, source, "d").CopyFrom(PeerProbe(node_id="d", answers_ping=True, blocked_ports=[443]))
    assert blocked_traffic(examination) == []


def test_identical_problems_are_merged() -> None:
    """Identical problems are merged into one finding that lists all affected nodes."""
    examination = healthy()
    for name in "ab":
        examination.opened[name].findings.add(subject="resolver", what="no names", why="silence", advice="mend it")
    assert only(examination).names == ("a", "b")


def test_clock_skew_is_detected() -> None:
    """Ten seconds of clock skew are reported. Skew within the duration of the query is not."""
    examination = healthy()
    examination.clocks = {"a": 1_000_000, "b": 1_000_300, "c": 1_010_000, "d": 1_000_100}
    examination.clocks_took_ms = 500
    assert "10 s ahead" in only(examination).summary
    examination.clocks_took_ms = 12_000
    assert diagnose(examination) == []


def test_closed_manager_port_is_reported() -> None:
    """The finding lists the nodes that cannot connect to a manager, and the port."""
    examination = healthy()
    for name in "bc":
        probe(examination, name, "a").closed_ports.append(2377)
    finding = only(examination)
    assert (finding.subject, finding.names) == ("port", ("b", "c"))
    assert "manager a at port 2377/tcp" in finding.summary


def test_an_unhealthy_node_is_reported_with_its_own_reason() -> None:
    """The node's reason is shown, and a hung network process is not mistaken for a stopped daemon."""
    for answers in (True, False):
        examination = healthy()
        examination.nodes[0].answers = answers
        examination.unhealthy["a"] = "network process does not respond"
        finding = only(examination)
        assert (finding.names, finding.cause, finding.is_note) == (("a",), "network process does not respond", False)


def test_a_subnet_that_hides_a_route_of_a_node_is_reported() -> None:
    """The finding names the addresses that tasks cannot reach. A macvlan network shares the LAN's subnet by design."""
    routes = {"a": "10.1.0.0/16", "b": "10.2.0.0/16"}
    nodes = [Node(id=name, description={"routes": [route]}) for name, route in routes.items()]
    ipam = {"pools": [{"subnet": "10.1.5.0/24"}]}
    networks = [Network(spec={"driver": driver}, ipam=ipam) for driver in ("macvlan", "overlay")]
    (finding,) = subnet_clashes(networks, nodes)
    assert (finding.subject, finding.names) == ("subnet", ("a",))
    assert "10.1.5.0/24" in finding.cause


def test_a_stopped_daemon_names_every_node_that_can_ping_its_host() -> None:
    """The list tells the user which network paths still work."""
    for names, listed in ((("a", "b"), "from b:"), (NAMES, "from b, c and d:")):
        examination = healthy(names)
        examination.nodes[0].answers = False
        assert listed in only(examination).cause
