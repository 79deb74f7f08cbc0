"""What managers and nodes share when they report expired log lines."""

from orch_proto.node_pb2 import LogsOptions


def asks_for_history(options: LogsOptions) -> bool:
    """Returns whether a caller would miss old lines. One who wants only a tail would not."""
    return bool(options.tail_lines < 0 or options.since_unix_ms or options.until_unix_ms or options.grep)
