"""Chooses the manager that the agent connects to next. Performs no I/O.

The leader is tried first if it is known. A manager that fails moves to the back of the queue, so losing one manager
costs one attempt.
"""

from collections.abc import Iterable

MAX_MANAGERS = 64  # Limits the list that a manager can send. Real clusters have far fewer.


class ManagerQueue:
    """The addresses of the known managers, in the order in which the agent tries to connect to them.

    Args:
        addresses: the initially known managers. Must not be empty.
    """

    def __init__(self, addresses: Iterable[str]) -> None:
        self._queue = list(dict.fromkeys(addresses))[:MAX_MANAGERS]
        self._leader = ""
        if not self._queue:
            raise ValueError("at least one manager address is required")

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known managers, sorted by address."""
        return tuple(sorted(self._queue))

    def next(self) -> str:
        """Returns the address to try next: the leader's if it is known, or else the first in the queue."""
        return self._leader or self._queue[0]

    def set_leader(self, address: str) -> None:
        """Records the reported leader, which is tried next."""
        if address and len(self._queue) < MAX_MANAGERS and address not in self._queue:
            self._queue.append(address)
        self._leader = address if address in self._queue else ""

    def mark_failed(self, address: str) -> None:
        """Moves a manager to the back of the queue, because it is unreachable or knows no leader."""
        if address == self._leader:
            self._leader = ""
        if address in self._queue:
            self._queue.remove(address)
            self._queue.append(address)

    def update(self, addresses: Iterable[str]) -> bool:
        """Replaces the known managers and returns whether they changed. An empty list is ignored."""
        reported = list(dict.fromkeys(address for address in addresses if address))[:MAX_MANAGERS]
        if not reported or set(reported) == set(self._queue):
            return False
        retained = [address for address in self._queue if address in reported]
        self._queue = retained + [address for address in reported if address not in retained]
        if self._leader not in self._queue:
            self._leader = ""
        return True
