"""Caches encoded DNS responses until a zone changes, so that repeated queries need no parsing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from orch_network.dns import message
from orch_network.dns.message import Query
from orch_network.dns.zone import Zone

_MAX_ENTRIES = 256
#: The size of the largest query that is cached. It is enough for the longest name plus an EDNS record.
_MAX_QUERY_BYTES = 300


@dataclass(frozen=True, slots=True)
class _Answer:
    """A cached DNS response without its message ID, split into the parts before, of and after the address records.

    ``records`` contains the round-robin records twice in a row, so that every rotation of them is a single slice. If
    there is nothing to rotate, ``head`` contains the whole response.
    """

    outcome: str
    head: bytes
    records: bytes
    tail: bytes
    count: int
    record_bytes: int


class DnsCache:
    """The cache of encoded DNS responses for one task, keyed by the bytes of the query without its message ID.

    The cache is cleared whenever one of the task's zones changes.
    """

    def __init__(self, zones: Sequence[Zone]) -> None:
        self._zones = zones
        self._answers: dict[bytes, _Answer] = {}
        self._version = 0

    def find(self, data: bytes, rotation: int) -> tuple[bytes, str] | None:
        """Returns the cached response to the raw query ``data`` and its outcome label, or None on a cache miss.

        The response gets the query's ID. ``rotation`` selects which address comes first, for round-robin DNS.
        """
        # Versions only grow, so a change of any zone changes the sum.
        version = sum([zone.version for zone in self._zones])
        if self._version != version:
            self._version = version
            self._answers.clear()
        found = self._answers.get(data[2:])
        if found is None:
            return None
        if found.count < 2:
            return data[:2] + found.head, found.outcome
        first = rotation % found.count * found.record_bytes
        records = found.records[first : first + found.count * found.record_bytes]
        return data[:2] + found.head + records + found.tail, found.outcome

    def put(self, query: Query, data: bytes, response: bytes, outcome: str, round_robin_count: int = 1) -> None:
        """Caches a response.

        Args:
            query: The parsed query.
            data: The query as received.
            response: The response. Truncated responses are skipped, because each rotation has different records.
            outcome: The label for the query counter.
            round_robin_count: The number of equally sized round-robin records that directly follow the question.
        """
        if len(data) > _MAX_QUERY_BYTES or message.is_truncated(response):
            return
        if len(self._answers) >= _MAX_ENTRIES:
            self._answers.clear()
        if round_robin_count < 2:
            answer = _Answer(outcome, head=response[2:], records=b"", tail=b"", count=1, record_bytes=0)
        else:
            start, size = message.first_record(query, response)
            end = start + round_robin_count * size
            records = response[start:end]
            answer = _Answer(
                outcome,
                head=response[2:start],
                records=records + records,
                tail=response[end:],
                count=round_robin_count,
                record_bytes=size,
            )
        self._answers[data[2:]] = answer
