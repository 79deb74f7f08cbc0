"""What managers and nodes share when they report expired log lines."""

import time

from orch_proto.node_pb2 import LogsOptions


def asks_for_history(options: LogsOptions) -> bool:
    """Returns whether a caller would miss old lines. One who wants only a tail would not."""
    return bool(options.tail_lines < 0 or options.since_unix_ms or options.until_unix_ms or options.grep)


def time_after(unix_ms: int) -> str:
    """Returns the next full second in RFC 3339, which works as the ``--since`` of a complete answer."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms // 1000 + 1))
