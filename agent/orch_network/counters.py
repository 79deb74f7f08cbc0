"""Counters of the network process, reported by the ``stats`` operation."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Duration:
    """How often an operation ran and how long it took."""

    count: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, seconds: float) -> None:
        """Records one run."""
        self.count += 1
        self.total_s += seconds
        self.longest_s = max(self.longest_s, seconds)


@dataclass(slots=True)
class Counters:
    """Totals since the process started. Labels come from fixed sets, so the dictionaries stay small."""

    attach: Duration = field(default_factory=Duration)
    detach: Duration = field(default_factory=Duration)
    reconcile: Duration = field(default_factory=Duration)
    repairs: dict[str, int] = field(default_factory=dict)
    dns_queries: dict[str, int] = field(default_factory=dict)
    requests: dict[str, int] = field(default_factory=dict)
    failures: dict[str, int] = field(default_factory=dict)
    flows_flushed: int = 0

    def repaired(self, kind: str) -> None:
        """Counts a repair by kind."""
        self.repairs[kind] = self.repairs.get(kind, 0) + 1

    def dns(self, outcome: str) -> None:
        """Counts a DNS query by outcome."""
        self.dns_queries[outcome] = self.dns_queries.get(outcome, 0) + 1

    def requested(self, op: str) -> None:
        """Counts a request by operation."""
        self.requests[op] = self.requests.get(op, 0) + 1

    def failed(self, kind: str) -> None:
        """Counts a failure by kind."""
        self.failures[kind] = self.failures.get(kind, 0) + 1
