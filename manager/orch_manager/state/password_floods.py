"""Adds up the wrong basic auth passwords that ingress nodes report, to find the hosts whose passwords are guessed."""

import threading
from collections import Counter
from collections.abc import Iterable
from typing import Final

from orch_manager.clock import Clock
from orch_proto import defaults
from orch_proto.types_pb2 import WrongPasswords
from orch_support.units import MAX_UINT32

_STEP_S: Final = 60
_STEPS: Final = defaults.PASSWORD_FLOOD_WINDOW_MS // 1000 // _STEP_S


class PasswordFloods:
    """The leader's thread-safe counts of each host's wrong passwords in the last `PASSWORD_FLOOD_WINDOW_MS`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        #: The counts of each minute on the monotonic clock, by service ID and host.
        self._by_step: dict[int, Counter[tuple[str, str]]] = {}

    def clear(self) -> None:
        """Discards all counts."""
        with self._lock:
            self._by_step.clear()

    def record(self, reported: Iterable[WrongPasswords]) -> None:
        """Adds the counts in a node's report. The caller must have dropped those of hosts without access rules."""
        with self._lock:
            for each in reported:
                step = self._advance()
                self._by_step.setdefault(step, Counter())[each.service_id, each.host] += each.requests

    def floods(self) -> list[WrongPasswords]:
        """Returns the hosts with at least `PASSWORD_FLOOD_REQUESTS` recent wrong passwords, the worst first."""
        totals: Counter[tuple[str, str]] = Counter()
        with self._lock:
            self._advance()
            for counts in self._by_step.values():
                totals.update(counts)
        return [
            WrongPasswords(service_id=service_id, host=host, requests=min(requests, MAX_UINT32))
            for (service_id, host), requests in totals.most_common()
            if requests >= defaults.PASSWORD_FLOOD_REQUESTS
        ]

    def _advance(self) -> int:
        """Discards the counts that are too old, and returns the number of the current minute."""
        step = int(self._clock.monotonic_s() // _STEP_S)
        self._by_step = {each: counts for each, counts in self._by_step.items() if each > step - _STEPS}
        return step
