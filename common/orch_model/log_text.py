"""Matches log lines against the search text of a logs request."""

from orch_proto.node_pb2 import LogsOptions


class LogText:
    """A substring search in log lines, optionally case-insensitive. An empty search text matches every line."""

    def __init__(self, options: LogsOptions) -> None:
        self._ignores_case = options.ignore_case
        self.wanted = self.fold(options.grep.encode())

    def fold(self, data: bytes) -> bytes:
        """Prepares bytes for comparison, by lower-casing them if the search ignores case. The length is unchanged."""
        return data.lower() if self._ignores_case else data

    def is_in(self, line: bytes) -> bool:
        """Returns whether a log line contains the search text."""
        return self.wanted in self.fold(line)
