"""Validation, encoding and storage of the desired state."""

import contextlib
import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_kernel.packets import wire
from orch_kernel.packets.server import listen_at
from orch_network import fields, limits
from orch_network.addresses import IPV4, IPV6, parse_subnet
from orch_network.client import NetworkClient
from orch_network.datapath.tables import change_elements
from orch_network.datapath.task_link import link_name
from orch_network.datapath.uplink import Uplink
from orch_network.errors import Conflict, InvalidRequest, NetworkError
from orch_network.host.uplinks import free_uplink, uplink_name
from orch_network.kernel.nftables import NftBatch
from orch_network.netd import parse_options
from orch_network.protocol import Endpoint, Network, PublishedPort, Service, Task, TaskAddress, to_json
from orch_network.store import DesiredStateStore
from orch_network.validation import check_network, check_service, read_port, read_task


def read_network(value: object) -> Network:
    network = fields.read(value, Network, "network")
    check_network(network, "network")
    return network


def read_service(value: object) -> Service:
    service = fields.read(value, Service, "service")
    check_service(service, "service")
    return service


VALUES = [
    (read_network, Network("n1", "stack_front", "10.0.1.0/24", "10.0.1.1", internal=True, mtu=1450)),
    (read_task, Task("t.1-x_y", (TaskAddress("n1", "10.0.1.5"), TaskAddress("n2", "10.0.2.5")), "n2")),
    (read_service, Service("s", "web", ("a", "b.c"), "10.0.1.2", (Endpoint("t", 3, "10.0.1.5", ("h",)),))),
    (read_port, PublishedPort("udp", 53, "n", "s", 5353, "127.0.0.1", ("10.0.1.5",))),
]


@pytest.mark.parametrize(("read", "value"), VALUES)
def test_values_round_trip(read: object, value: object) -> None:
    """Every value is unchanged after a round trip through JSON."""
    assert read(json.loads(json.dumps(to_json(value)))) == value  # type: ignore[operator]


@pytest.mark.parametrize(("read", "value"), VALUES)
def test_unknown_keys_and_wrong_types_are_rejected(read: object, value: object) -> None:
    """An unknown key or a field of the wrong type raises InvalidRequest."""
    good = to_json(value)
    with pytest.raises(InvalidRequest, match="unknown field `more`"):
        read(good | {"more": 1})  # type: ignore[operator]
    for key in good:
        with pytest.raises(InvalidRequest):
            read(good | {key: {"wrong": "type"}})  # type: ignore[operator]


@pytest.mark.parametrize(
    "change",
    [{"task_id": text} for text in ("", "../a", "a/b", ".a", "a\n", "a" * 101)]
    + [{"stack_id": "a+b"}, {"resolvers": ["192.0.2.1"] * 4}, {"\ud800": 1}],
)
def test_ids_and_lists_are_bounded(change: dict[str, object]) -> None:
    """An ID is safe as a file name, and a list has a limit."""
    with pytest.raises(InvalidRequest):
        read_task(to_json(Task("t", ())) | change)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=10),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=10), inner, max_size=4),
    max_leaves=10,
)


@given(JSON)
def test_nonsense_is_refused_with_a_typed_error(value: object) -> None:
    """Arbitrary JSON raises InvalidRequest and no other error."""
    for read in (read_network, read_task, read_service, read_port):
        with pytest.raises(InvalidRequest):
            read(value)


@given(st.binary(max_size=100))
def test_packets_decode_to_objects_or_are_invalid(data: bytes) -> None:
    """A packet either decodes to an object or raises PacketError."""
    with contextlib.suppress(wire.PacketError):
        assert isinstance(wire.decode(data), dict)


@pytest.mark.parametrize("text", ["10.0.1.0", "10.0.1.5/24", "10.0.1.0/33", "10.0.1.0/-1", "a/24", "10.0.1.0/7", ""])
def test_subnets_are_checked(text: str) -> None:
    """A subnet needs a prefix length of 8 to 30 and no host bits."""
    with pytest.raises(InvalidRequest):
        parse_subnet(text, "test")


@pytest.mark.parametrize("name", ["", ".web", "web.", "a..b", "-web", "x" * 64, "a b", "ä", "a/b"])
def test_invalid_dns_names_are_rejected(name: str) -> None:
    """A service's name must be a valid DNS name."""
    with pytest.raises(InvalidRequest):
        read_service({"id": "s", "name": name, "endpoints": []})


def test_errors_keep_their_kind_across_the_socket() -> None:
    """The client raises the same error class as the server, or the base class for an unknown kind."""
    with pytest.raises(Conflict, match="taken"):
        raise NetworkClient.rebuild_error({"kind": "conflict", "message": "taken"})
    with pytest.raises(NetworkError):
        raise NetworkClient.rebuild_error({"kind": "kernel", "message": "no"})


def test_a_message_above_the_limit_is_refused_by_its_sender(tmp_path: Path) -> None:
    """An oversized request fails with the limit instead of hanging."""
    path = str(tmp_path / "s")
    with listen_at(path), NetworkClient(path) as client, pytest.raises(InvalidRequest, match="limit is 2097152 bytes"):
        client.call("services_set", services=["x" * limits.MAX_MESSAGE_BYTES])


ELEMENTS = st.dictionaries(st.binary(min_size=4, max_size=4), st.binary(min_size=4, max_size=4), max_size=20)


@given(ELEMENTS, ELEMENTS)
def test_only_changed_elements_are_sent(before: dict[bytes, bytes], after: dict[bytes, bytes]) -> None:
    """A batch covers exactly the keys whose values differ, and is empty if nothing changed."""
    batch = NftBatch("test")
    different = {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}
    assert change_elements(batch, "m", before, after) == len(different)
    assert bool(batch.requests) == bool(different)


def test_uplink_addresses_are_unique() -> None:
    """No two networks share an uplink address, and none uses the cloud metadata address."""
    seen, seen6 = set(), set()
    for index in range(limits.MAX_NETWORKS):
        uplink = Uplink(index)
        seen |= {uplink.node_address(IPV4), uplink.router_address(IPV4)}
        seen6 |= {uplink.node_address(IPV6), uplink.router_address(IPV6)}
    assert len(seen) == len(seen6) == 2 * limits.MAX_NETWORKS
    assert bytes((169, 254, 169, 254)) not in seen
    assert all(address[:2] == b"\xa9\xfe" and 64 <= address[2] < 128 for address in seen)
    assert free_uplink({0, 1, 3}).index == 2


def test_link_names_fit_the_kernel() -> None:
    """Link names have at most 15 characters, and uplink names differ by root and network."""
    names = {uplink_name("/run/a", "n"), uplink_name("/run/b", "n"), uplink_name("/run/a", "m")}
    assert len(names) == 3
    assert all(len(name) <= 15 for name in {*names, link_name((1 << 31) - 1)})


def _identity(value: object) -> object:
    return value


def _store(directory: Path) -> DesiredStateStore:
    def refuse(line: str, failure: Exception) -> None:
        raise AssertionError(f"{line}: {failure}")

    return DesiredStateStore(str(directory), refuse)


CHANGES = st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.integers() | st.text(max_size=5)), max_size=30)


@given(CHANGES, st.integers(0, 40), st.booleans())
def test_journal_survives_a_torn_write(
    changes: list[tuple[str, object]],
    cut_bytes: int,
    compacted: bool,  # noqa: FBT001 -- passed by Hypothesis
) -> None:
    """After any changes and an incomplete last write, a new process loads the latest version of each object."""
    with tempfile.TemporaryDirectory() as directory:
        store = _store(Path(directory))
        expected: dict[str, object] = {}
        for key, value in changes:
            if value is None:
                store.remove("task", key)
                expected.pop(key, None)
            else:
                store.save("task", key, {key: value})
                expected[key] = value
        if compacted:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("orch_network.store._MIN_COMPACTION_BYTES", 0)
                store.compact()
        torn = b'task+a\t{"a":"never acknowledged"}\n'
        journal = Path(directory, "journal")
        journal.write_bytes(journal.read_bytes() + torn[: min(cut_bytes, len(torn) - 1)])
        store.close()
        again = _store(Path(directory))
        assert list(again.load("task", _identity)) == [{key: expected[key]} for key in sorted(expected)]
        again.save("task", "d", {"d": 1})
        again.close()
        last = _store(Path(directory))
        assert last.names() == [f"task+{key}" for key in sorted({*expected, "d"})]
        last.close()


def test_a_damaged_line_is_reported_and_left_out(tmp_path: Path) -> None:
    """An unreadable object is reported and does not prevent the others from loading."""
    reported: list[str] = []
    store = DesiredStateStore(str(tmp_path), lambda line, _failure: reported.append(line))
    store.save("task", "a", {"x": 1})
    store.save("task", "b", {"x": 2})
    store.close()
    (tmp_path / "journal").write_bytes((tmp_path / "journal").read_bytes().replace(b'{"x":1}', b'{"x":\xff}'))
    store = DesiredStateStore(str(tmp_path), lambda line, _failure: reported.append(line))
    assert list(store.load("task", _identity)) == [{"x": 2}]
    assert reported == [f"task+a in {tmp_path}/journal"]
    store.clear()
    assert not tmp_path.exists()


def test_the_command_line_is_checked() -> None:
    """Unknown and missing options are rejected with a usage message."""
    assert parse_options(["--root", "/r", "--node", "n"]).resolv_conf == "/etc/resolv.conf"
    for bad in (["--root", "/r"], ["--root", "/r", "--node"], ["--what", "x"]):
        with pytest.raises(InvalidRequest, match="usage"):
            parse_options(bad)
