"""A playground's names, paths and addresses, and the parsing of kernel tables."""

from ipaddress import IPv4Network
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_playground import lifecycle, record, tools
from orch_playground.cleanup import mounts_under, unescape
from orch_playground.layout import DEFAULT_SUBNET, Layout
from orch_playground.network import overlapping_route
from orch_playground.processes import ProcessId, identify
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound

ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
"""


@given(st.from_regex(r"[a-z][a-z0-9-]{0,19}", fullmatch=True), st.integers(1, 50))
def test_every_name_fits_the_kernel(name: str, count: int) -> None:
    """Whatever a playground is called, its interface names and socket paths are within the kernel's limits."""
    layout = Layout(name, DEFAULT_SUBNET, count, has_etcd=True)
    assert len(layout.host_link) <= 15
    for node in layout.hosts:
        assert len(node.port) <= 15
        assert len(str(node.run_dir / "runtime" / "runtime.sock")) < 108
        assert node.address in layout.subnet
        assert node.address != layout.gateway
    assert len({node.address for node in layout.hosts}) == count + 3


@pytest.mark.parametrize("name", ["", "A", "1a", "a/b", "../x", "a" * 21, "a b", "a\n"])
def test_unsafe_names_are_rejected(name: str) -> None:
    """A playground's name must be a plain word."""
    with pytest.raises(InvalidArgument):
        Layout(name, DEFAULT_SUBNET, 1)


def test_two_playgrounds_share_nothing() -> None:
    """Playgrounds of different names have no path, link, namespace, cgroup or table in common."""
    one, two = Layout("one", DEFAULT_SUBNET, 1), Layout("two", DEFAULT_SUBNET, 1)
    for part in ("host_link", "switch", "table", "run_root", "state_root", "cgroup_root"):
        assert getattr(one, part) != getattr(two, part)
    assert one.nodes[0].namespace != two.nodes[0].namespace


def test_a_node_is_found_by_name_and_by_number() -> None:
    """`node-1` and `1` are the same node. The error for an unknown node lists the valid ones."""
    layout = Layout("x", DEFAULT_SUBNET, 2)
    assert layout.node("2") == layout.node("node-2")
    with pytest.raises(NotFound, match="node-1, node-2"):
        layout.node("3")


@pytest.mark.parametrize(
    ("subnet", "expected"),
    [
        ("172.31.250.0/24", None),
        ("192.0.2.128/26", "192.0.2.0/24 on eth0"),
        ("192.0.0.0/16", "192.0.2.0/24 on eth0"),
        ("172.17.5.0/24", "172.17.0.0/16 on docker0"),
    ],
)
def test_overlapping_routes_are_detected(subnet: str, expected: str | None) -> None:
    """A subnet overlaps both narrower and wider routes, but never the default route."""
    assert overlapping_route(ROUTES, IPv4Network(subnet), "orb-x") == expected


def test_own_route_is_not_an_overlap() -> None:
    """The playground's own route is ignored."""
    assert overlapping_route(ROUTES, IPv4Network("172.17.0.0/16"), "docker0") is None


def test_mounts_are_listed_innermost_first() -> None:
    """`down` finds the mounts below its directories, and ignores paths that only share a prefix."""
    table = "\n".join(
        f"{number} 1 0:1 / {point} rw - tmpfs tmpfs rw"
        for number, point in enumerate(
            ["/", "/run", "/run/orch-x", "/run/orch-x/a\\040b", "/run/orch-xy", "/var/lib/orch-x/n/m"]
        )
    )
    found = mounts_under(table, (Path("/run/orch-x"), Path("/var/lib/orch-x")))
    assert found == ["/var/lib/orch-x/n/m", "/run/orch-x/a b", "/run/orch-x"]


def test_mountinfo_escapes_are_undone() -> None:
    """Escaped spaces, tabs and backslashes in mount points are decoded."""
    assert unescape(r"/a\040b\011c\134d") == "/a b\tc\\d"


def test_reused_pid_is_not_killed() -> None:
    """A process whose PID has been reused counts as gone, and the new process is left alone."""
    own = identify(1)
    assert own is not None
    assert own.is_alive()
    stranger = ProcessId(1, own.start_time + 1)
    assert not stranger.is_alive()
    stranger.kill()
    assert own.is_alive()


def test_corrupt_record_does_not_block_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupt record is an error for `status`, but `down` still works."""
    monkeypatch.setattr(Layout, "state_root", property(lambda _: tmp_path))
    (tmp_path / "playground.json").write_text('{"name": 3')
    with pytest.raises(FailedPrecondition, match="orch playground down --name x"):
        record.load("x")
    assert record.load_or_guess("x").layout.node_count == 1


def test_record_round_trips(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A record loads unchanged, and prevents a second `up` with the same name."""
    monkeypatch.setattr(Layout, "state_root", property(lambda _: tmp_path))
    original = record.PlaygroundRecord(
        Layout("x", IPv4Network("10.9.0.0/24"), 5, has_etcd=True), managers=3, show_metrics=True, share_images=True
    )
    original.create()
    assert record.load("x") == original
    with pytest.raises(FailedPrecondition, match="already exists"):
        original.create()


def test_a_missing_etcd_is_reported_before_anything_is_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`up` names the package to install."""
    monkeypatch.setattr(Layout, "state_root", property(lambda _: tmp_path))
    monkeypatch.setattr(tools, "_PATH", str(tmp_path))
    layout = Layout("x", DEFAULT_SUBNET, 1, has_etcd=True)
    playground = record.PlaygroundRecord(layout, managers=1, show_metrics=False, share_images=True)
    with pytest.raises(FailedPrecondition, match="apt-get install etcd-server"):
        lifecycle.up(playground, make_cluster=True, make_disks=True, on_etcd=True)
    assert not list(tmp_path.iterdir())
