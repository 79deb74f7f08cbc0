"""Chooses the manager that the agent connects to next. Performs no I/O.

The leader is tried first if it is known. A manager that fails moves to the back of the queue, so losing one manager
costs one attempt.
"""

from __future__ import annotations

from collections.abc import Iterable

MOST_MANAGERS = 64  # Limits the list that a manager can send. Real clusters have far fewer.


class ManagerLine:
    """The managers, in the order in which they are tried.

    Args:
        addresses: the initially known managers. Must not be empty.
    """

    def __init__(self, addresses: Iterable[str]) -> None:
        self._line = list(dict.fromkeys(addresses))[:MOST_MANAGERS]
        self._leader = ""
        if not self._line:
            raise ValueError("at least one manager address is required")

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known managers, sorted by address."""
        return tuple(sorted(self._line))

    def next(self) -> str:
        """Returns the manager to try next."""
        return self._leader or self._line[0]

    def leads(self, address: str) -> None:
        """Records the reported leader, which is tried next."""
        if address and len(self._line) < MOST_MANAGERS and address not in self._line:
            self._line.append(address)
        self._leader = address if address in self._line else ""

    def failed(self, address: str) -> None:
        """Moves a manager to the back because it is unreachable or knows no leader."""
        if address == self._leader:
            self._leader = ""
        if address in self._line:
            self._line.remove(address)
            self._line.append(address)

    def learned(self, addresses: Iterable[str]) -> bool:
        """Replaces the known managers and returns whether they changed. An empty list is ignored."""
        wanted = list(dict.fromkeys(address for address in addresses if address))[:MOST_MANAGERS]
        if not wanted or set(wanted) == set(self._line):
            return False
        stay = [address for address in self._line if address in wanted]
        self._line = stay + [address for address in wanted if address not in stay]
        if self._leader not in self._line:
            self._leader = ""
        return True
