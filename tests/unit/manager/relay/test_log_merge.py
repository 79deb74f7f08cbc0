"""The logs of several nodes are merged by time."""

from orch_manager.logs.merge import WINDOW_S, LineMerger
from orch_proto.node_pb2 import LogLine


def test_the_last_node_to_answer_is_merged_too() -> None:
    """Lines wait for the last open stream until it has passed them, or until the window ends."""
    now_s = 0.0
    merger = LineMerger(lambda: now_s)
    merger.add_stream("fast")
    merger.add_stream("slow")
    merger.add("fast", [LogLine(timestamp_unix_ns=at_ns) for at_ns in (2, 4)])
    merger.finish("fast")
    assert not merger.take()
    merger.add("slow", [LogLine(timestamp_unix_ns=at_ns) for at_ns in (1, 3)])
    assert [line.timestamp_unix_ns for line in merger.take()] == [1, 2, 3]
    now_s = WINDOW_S
    assert [line.timestamp_unix_ns for line in merger.take()] == [4]


def test_long_lines_do_not_pile_up() -> None:
    """A node that sends ever older lines keeps the window open, because only the oldest line can be due."""
    merger = LineMerger(lambda: 0.0)
    merger.add_stream("silent")
    merger.add("liar", [LogLine(timestamp_unix_ns=99 - number, line=bytes(1 << 20)) for number in range(20)])
    assert len(merger.take()) == 4


def test_a_longer_window_keeps_a_slow_search_in_order() -> None:
    now_s = 0.0
    merger = LineMerger(lambda: now_s, window_s=10)
    merger.add_stream("slow")
    merger.add("fast", [LogLine(timestamp_unix_ns=2)])
    now_s = 9
    assert not merger.take()
    merger.add("slow", [LogLine(timestamp_unix_ns=1)])
    merger.finish("slow")
    assert [line.timestamp_unix_ns for line in merger.take()] == [1, 2]
