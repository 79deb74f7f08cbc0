"""What `orch doctor network` makes of what nodes found."""

from __future__ import annotations

from itertools import permutations

from orch_cli.doctor.diagnosis import Examination, Finding, diagnose
from orch_proto.node_pb2 import ExaminedNode, NetworkExamineResult, NodeFinding, PeerProbe

NAMES = ("a", "b", "c", "d")


def healthy(names: tuple[str, ...] = NAMES) -> Examination:
    """Nodes that reach each other in every way; ids are names."""
    nodes = [
        ExaminedNode(node_id=name, hostname=name, data_path_address=f"192.0.2.{number}", answers=True)
        for number, name in enumerate(names, 1)
    ]
    made = Examination(nodes, {name: NetworkExamineResult(mtu_bytes=1500) for name in names})
    made.probed = {name: NetworkExamineResult() for name in names}
    for source, target in permutations(names, 2):
        made.probed[source].probes.add(
            node_id=target,
            answers_ping=True,
            path_mtu_bytes=1500,
            overlay_small=True,
            overlay_full=True,
            overlay_stream=True,
            forwarded=True,
        )
    return made


def probe(examination: Examination, source: str, target: str) -> PeerProbe:
    """What one found on its way to the other."""
    return next(each for each in examination.probed[source].probes if each.node_id == target)


def only(examination: Examination) -> Finding:
    """The one thing that is found."""
    (finding,) = diagnose(examination)
    return finding


def test_a_healthy_cluster_has_no_findings() -> None:
    """When everything passes, nothing is said."""
    assert diagnose(healthy()) == []


def test_two_nodes_that_are_parted_are_named() -> None:
    """A cut between two of four nodes names these two and no other."""
    examination = healthy()
    for source, target in (("a", "b"), ("b", "a")):
        probe(examination, source, target).CopyFrom(PeerProbe(node_id=target))
    finding = only(examination)
    assert (finding.subject, finding.nodes) == ("way", ("a", "b"))
    assert "between a and b" in finding.what


def test_a_node_that_no_overlay_packet_reaches_is_told_from_its_peers() -> None:
    """Where one node explains every failed way, it alone is named, with the port that must be open."""
    examination = healthy()
    for source, target in permutations(NAMES, 2):
        if "c" in (source, target):
            probe(examination, source, target).overlay_small = False
    finding = only(examination)
    assert (finding.subject, finding.nodes) == ("overlay", ("c",))
    assert "between c and all other nodes" in finding.what
    assert "4789/udp" in finding.advice


def test_a_narrow_way_is_a_note_with_the_size_that_passes() -> None:
    """Networks follow what the ways carry; so the node with the narrow interface is named, and nothing is wrong."""
    examination = healthy()
    examination.opened["b"].interface, examination.opened["b"].mtu_bytes = "wg0", 1420
    for other in "acd":
        for source, target in ((other, "b"), ("b", other)):
            probe(examination, source, target).path_mtu_bytes = 1420
    finding = only(examination)
    assert (finding.subject, finding.nodes, finding.note) == ("mtu", ("b",), True)
    assert "more than 1420 bytes" in finding.what
    assert "b: wg0 1420" in finding.why


def test_large_packets_that_get_lost_are_a_problem() -> None:
    """Where no large ping is answered, networks cannot follow; where one is, something drops UDP of that size."""
    for passing, part in ((96, "cannot tell what passes"), (1500, "UDP of that size does not")):
        examination = healthy(("a", "b"))
        for source, target in permutations("ab"):
            found = probe(examination, source, target)
            found.overlay_full, found.path_mtu_bytes = False, passing
        finding = only(examination)
        assert (finding.subject, finding.note) == ("size", False)
        assert part in finding.why


def test_streams_that_hang_point_at_the_network_card() -> None:
    """Where packets pass and TCP does not, the interface and its driver are named."""
    examination = healthy(("a", "b"))
    examination.opened["b"].interface, examination.opened["b"].driver = "ens192", "vmxnet3"
    for source, target in permutations("ab"):
        probe(examination, source, target).overlay_stream = False
    finding = only(examination)
    assert finding.subject == "offload"
    assert "b: ens192 (vmxnet3)" in finding.advice


def test_filtered_pings_are_no_problem() -> None:
    """A cluster whose hosts answer no ping is well as long as tasks reach each other."""
    examination = healthy()
    for source, target in permutations(NAMES, 2):
        found = probe(examination, source, target)
        found.answers_ping, found.path_mtu_bytes, found.forwarded = False, 0, False
    assert diagnose(examination) == []


def test_a_node_without_daemon_is_told_from_one_without_power() -> None:
    """Of a silent node it is said whether others reach its host."""
    for is_on, part in ((True, "orchd does not run there"), (False, "nobody reaches its host")):
        examination = healthy()
        examination.nodes[3].answers = False
        del examination.opened["d"], examination.probed["d"]
        for name in "abc":
            probe(examination, name, "d").CopyFrom(PeerProbe(node_id="d", answers_ping=is_on))
        finding = only(examination)
        assert finding.nodes == ("d",)
        assert part in finding.why


def test_nodes_that_refuse_for_one_reason_are_told_once() -> None:
    """While another examination runs, every node says so."""
    examination = healthy()
    examination.refused = dict.fromkeys(NAMES, "another one is under way")
    assert only(examination).nodes == NAMES


def test_a_firewall_is_a_note_until_it_does_harm() -> None:
    """A chain that drops is told as such; when tasks reach nothing outside, it is the reason."""
    examination = healthy()
    examination.opened["a"].complaints.append(
        NodeFinding(subject="firewall", what="chain f drops", why="by policy", note=True)
    )
    assert only(examination).note
    for found in examination.probed["a"].probes:
        found.forwarded = False
    finding = only(examination)
    assert (finding.nodes, finding.why, finding.note) == (("a",), "chain f drops", False)


def test_the_same_complaint_of_many_nodes_is_said_once() -> None:
    """Complaints that are alike name all their nodes."""
    examination = healthy()
    for name in "ab":
        examination.opened[name].complaints.add(subject="resolver", what="no names", why="silence", advice="mend it")
    assert only(examination).nodes == ("a", "b")


def test_a_clock_that_is_off_is_found_beyond_what_asking_took() -> None:
    """A clock ten seconds ahead of the others is named; one within the time that asking took is not."""
    examination = healthy()
    examination.clocks = {"a": 1_000_000, "b": 1_000_300, "c": 1_010_000, "d": 1_000_100}
    examination.clocks_took_ms = 500
    assert "10 s ahead" in only(examination).what
    examination.clocks_took_ms = 12_000
    assert diagnose(examination) == []


def test_closed_ports_of_managers_name_who_needs_them() -> None:
    """Nodes that cannot connect to a manager are told with its port."""
    examination = healthy()
    for name in "bc":
        probe(examination, name, "a").closed_ports.append(2377)
    finding = only(examination)
    assert (finding.subject, finding.nodes) == ("port", ("b", "c"))
    assert "manager a at port 2377/tcp" in finding.what


def test_an_unhealthy_node_is_reported_with_its_own_reason() -> None:
    """The node's reason is shown, and a hung network process is not mistaken for a stopped daemon."""
    for answers in (True, False):
        examination = healthy()
        examination.nodes[0].answers = answers
        examination.unhealthy["a"] = "network process does not respond"
        finding = only(examination)
        assert (finding.nodes, finding.why, finding.note) == (("a",), "network process does not respond", False)
