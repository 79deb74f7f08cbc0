"""Tells a clone of a node from a node that has changed its address.

Either one attaches from a new address while the old session is still open. But only after a clone does the old address
come back at once, which proves that both hosts are alive.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

#: A displaced agent attaches again within this time.
_RETURN_S = 60.0


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a session comes from, and what the sessions that it replaced have shown."""

    address: str = ""
    #: When the node first attached from this address, on the monotonic clock.
    since_s: float = 0.0
    #: The address of the open session that this one replaced, if it was another.
    displaced: str | None = None
    #: The address of a clone, which may not take this session.
    clone: str | None = None

    def succeeded_by(self, address: str, now_s: float) -> Origin:
        """Returns the origin of a session that replaces this one while it is open."""
        if address == self.address:
            return self
        successor = Origin(address, now_s, displaced=self.address)
        has_returned = address == self.displaced and now_s < self.since_s + _RETURN_S
        return replace(successor, clone=self.address) if has_returned else successor
