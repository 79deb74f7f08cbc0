"""What it means that a log line contains a text."""

from __future__ import annotations

from orch_proto.node_pb2 import LogsOptions


class LogText:
    """The text of a search. Every line contains an empty one."""

    def __init__(self, options: LogsOptions) -> None:
        self._ignores_case = options.ignore_case
        self.wanted = self.fold(options.grep.encode())

    def fold(self, data: bytes) -> bytes:
        """Returns bytes as they are compared. Their length stays the same."""
        return data.lower() if self._ignores_case else data

    def is_in(self, line: bytes) -> bool:
        """Returns whether a line matches."""
        return self.wanted in self.fold(line)
