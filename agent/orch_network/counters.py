"""Counters of the network process, reported by the ``stats`` operation."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Duration:
    """Timing statistics for one kind of operation: the number of runs, their total time and the longest run."""

    count: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, seconds: float) -> None:
        """Adds one run of the operation, which took this many seconds, to the statistics."""
        self.count += 1
        self.total_s += seconds
        self.longest_s = max(self.longest_s, seconds)


@dataclass(slots=True)
class Counters:
    """The metrics of the network process, as totals since the process started.

    Each dictionary maps a label, such as the kind of repair, to a count. The labels come from fixed sets, so the
    dictionaries stay small.
    """

    attach: Duration = field(default_factory=Duration)
    detach: Duration = field(default_factory=Duration)
    reconcile: Duration = field(default_factory=Duration)
    repairs: dict[str, int] = field(default_factory=dict)
    dns_queries: dict[str, int] = field(default_factory=dict)
    requests: dict[str, int] = field(default_factory=dict)
    failures: dict[str, int] = field(default_factory=dict)
    flows_flushed: int = 0

    def repaired(self, kind: str) -> None:
        """Increments the counter for one kind of repair, which is a correction of drift in the kernel's state."""
        self.repairs[kind] = self.repairs.get(kind, 0) + 1

    def dns(self, outcome: str) -> None:
        """Increments the counter of DNS queries with this outcome, such as "local" or "forwarded"."""
        self.dns_queries[outcome] = self.dns_queries.get(outcome, 0) + 1

    def requested(self, op: str) -> None:
        """Increments the counter of control socket requests for this operation."""
        self.requests[op] = self.requests.get(op, 0) + 1

    def failed(self, kind: str) -> None:
        """Increments the counter of failures of this kind."""
        self.failures[kind] = self.failures.get(kind, 0) + 1
