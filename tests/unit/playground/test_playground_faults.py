"""Parsing, behaviour and persistence of partitions and delays."""

import random
import signal
from ipaddress import IPv4Network
from itertools import permutations
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_playground import delays, faults, partition, power
from orch_playground.delay_line import MAX_FRAMES, DelayQueue, tap_name
from orch_playground.layout import Layout
from orch_playground.processes import identify, with_directory_option
from orch_rpc.errors import InvalidArgument
from support.processes import idle_shell

FIVE = Layout("x", IPv4Network("10.9.0.0/24"), 5)
NAMES = [node.hostname for node in FIVE.nodes]


def cut(*expressions: str) -> set[str]:
    """Returns the cut links, where ``12`` means that traffic from node 1 to node 2 is dropped."""
    return {source[-1] + target[-1] for source, target in partition.parse(FIVE, expressions)}


@pytest.mark.parametrize(
    ("expressions", "expected"),
    [
        (["1|2"], {"12", "21"}),
        (["node-1,2|3"], {"13", "31", "23", "32"}),
        (["1|2|3"], {"12", "21", "13", "31", "23", "32"}),
        (["1>2"], {"12"}),
        (["1,2>3"], {"13", "23"}),
        (["1 > 2 , 3"], {"12", "13"}),
        (["1>2", "2>3"], {"12", "23"}),
        (["1"], {"12", "13", "14", "15", "21", "31", "41", "51"}),
        (["1,2,3,4"], {"15", "25", "35", "45", "51", "52", "53", "54"}),
    ],
)
def test_partition_expressions(expressions: list[str], expected: set[str]) -> None:
    """Groups are cut both ways, arrows one way, and a lone group from all others. Expressions are combined."""
    assert cut(*expressions) == expected


def test_members_of_etcd_are_partitioned_like_nodes() -> None:
    """An isolated node loses etcd too. Groups that name no member leave etcd alone."""
    layout = Layout("x", FIVE.subnet, 2, has_etcd=True)
    assert partition.describe(partition.parse(layout, ["1"]), "node-1") == "cut off from etcd1, etcd2, etcd3, node-2"
    assert partition.describe(partition.parse(layout, ["1|2"]), "node-1") == "cut off from node-2"
    assert partition.parse(layout, ["etcd2>1"]) == {("etcd2", "node-1")}


@given(st.lists(st.sets(st.sampled_from(NAMES), min_size=1), min_size=2, max_size=3))
def test_group_partitions_are_symmetric(groups: list[set[str]]) -> None:
    """A partition into groups is symmetric, and keeps the links within each group."""
    text = "|".join(",".join(sorted(group)) for group in groups)
    if any(first & other for first, other in permutations(groups, 2)):
        with pytest.raises(InvalidArgument, match="twice"):
            partition.parse(FIVE, [text])
        return
    cuts = partition.parse(FIVE, [text])
    assert {(target, source) for source, target in cuts} == cuts
    assert not any({source, target} <= group for source, target in cuts for group in groups)


def test_partition_description() -> None:
    """The description distinguishes two-way, outbound and inbound cuts."""
    cuts = partition.parse(FIVE, ["1|2", "1>3", "4>1"])
    assert (
        partition.describe(cuts, "node-1") == "cut off from node-2; cannot send to node-3; cannot receive from node-4"
    )
    assert partition.describe(cuts, "node-5") == ""


@pytest.mark.parametrize(
    ("text", "expected"), [("50", 50.0), ("50ms", 50.0), ("1.5s", 1500.0), ("0", 0.0), ("60s", 60_000.0)]
)
def test_delays_default_to_milliseconds(text: str, expected: float) -> None:
    """A delay can be written as 50, 50ms or 1.5s."""
    assert delays.parse_milliseconds(text) == expected


@pytest.mark.parametrize("text", ["", "-1", "ms", "5m", "61s", "1e9", "nan"])
def test_invalid_delays_are_rejected(text: str) -> None:
    """Malformed delays and delays over a minute are rejected."""
    with pytest.raises(InvalidArgument, match="expected a duration"):
        delays.parse_milliseconds(text)


@given(
    st.lists(st.floats(0, 0.1), max_size=50),
    st.floats(0, 1),
    st.floats(0, 1),
    st.randoms(use_true_random=False),
)
def test_delayed_frames_stay_in_order(gaps_s: list[float], delay_s: float, jitter_s: float, rng: random.Random) -> None:
    """Every frame is sent exactly once, in order, and never before its delay has elapsed."""
    left: list[tuple[float, bytes]] = []
    now_s = 0.0
    queue = DelayQueue(lambda frame: left.append((now_s, frame)), delay_s, jitter_s, rng)
    came: list[float] = []
    for number, gap_s in enumerate(gaps_s):
        now_s += gap_s
        came.append(now_s)
        queue.enqueue(b"%d" % number, now_s)
        queue.send_due(now_s)
    while queue.next_due_s is not None:
        now_s = max(now_s, queue.next_due_s)
        queue.send_due(now_s)
    assert [frame for _, frame in left] == [b"%d" % number for number in range(len(gaps_s))]
    for (at_s, _), came_s in zip(left, came, strict=True):
        assert at_s >= came_s + delay_s - 1e-9


def test_full_queue_drops_new_frames() -> None:
    """Frames that arrive at a full queue are dropped, as in a switch."""
    left: list[bytes] = []
    queue = DelayQueue(left.append, 1.0, 0.0, random.Random(1))
    for number in range(MAX_FRAMES + 10):
        queue.enqueue(b"%d" % number, 0.0)
    queue.send_due(2.0)
    assert len(left) == MAX_FRAMES
    assert left[-1] == b"%d" % (MAX_FRAMES - 1)


def test_faults_round_trip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Saved faults load unchanged, and a missing file means no faults."""
    monkeypatch.setattr(Layout, "run_root", property(lambda _: tmp_path))
    assert faults.load(FIVE) == faults.Faults()
    original = faults.Faults(partition.parse(FIVE, ["1|2"]), {"node-3": faults.Delay(50, 5)})
    faults.save(FIVE, original)
    assert faults.load(FIVE) == original
    FIVE.faults_file.write_text('{"cuts": 3}')
    assert faults.load(FIVE) == faults.Faults()


def test_tap_names_fit_the_kernel_limit() -> None:
    """Interface names in the switch have at most 15 characters."""
    assert len(tap_name("node-1000")) <= 15


@pytest.mark.parametrize("name", ["KILL", "kill", "SIGKILL", "9"])
def test_signals_are_known_by_name_and_number(name: str) -> None:
    """A signal may be written in any usual form."""
    assert power.signal_number(name) == signal.SIGKILL


def test_process_is_found_by_its_run_directory(tmp_path: Path) -> None:
    """A process is matched by its directory option, but not by a directory with a similar name."""
    with (
        idle_shell("--run-dir", tmp_path / "node-1") as matching,
        idle_shell("--run-dir", tmp_path / "node-1" / "runtime") as nested,
        idle_shell("--run-dir", tmp_path / "node-12"),
    ):
        assert set(with_directory_option(tmp_path / "node-1")) == {identify(matching.pid), identify(nested.pid)}
