"""Decides whether to tell a reader of logs that old lines have expired. Managers and nodes share the rule."""

from orch_proto.node_pb2 import LogsOptions


def asks_for_history(options: LogsOptions) -> bool:
    """Returns whether a logs request reaches into the past, so that expired lines would be missing from it.

    That is true for all lines, a time range or a search, but not for a plain tail.
    """
    return bool(options.tail_lines < 0 or options.since_unix_ms or options.until_unix_ms or options.grep)
