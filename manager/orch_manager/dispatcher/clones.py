"""Distinguishes a cloned host, which shares a node's identity, from a node whose address has changed.

In both cases, an agent attaches from a new address while the node's old session is still open. But only with a clone
does the old address reconnect straight away, which proves that both hosts are alive.
"""

from dataclasses import dataclass, replace

#: A live agent whose session was taken over by another host reconnects within this time.
_RETURN_S = 60.0


@dataclass(frozen=True, slots=True)
class Origin:
    """The address that a node's session comes from, with the recent history needed to detect a clone of the node."""

    address: str = ""
    #: When the node first attached from this address, on the monotonic clock.
    since_s: float = 0.0
    #: The address of the open session that this session replaced, if that address was different.
    displaced: str | None = None
    #: The address of a detected clone, which is not allowed to take over this session.
    clone: str | None = None

    def succeeded_by(self, address: str, now_s: float) -> Origin:
        """Returns the origin of a new session from `address` that takes over the node's still open session.

        If `address` was itself displaced only a moment ago, both hosts are alive, and the result records the current
        address as a clone.
        """
        if address == self.address:
            return self
        successor = Origin(address, now_s, displaced=self.address)
        has_returned = address == self.displaced and now_s < self.since_s + _RETURN_S
        return replace(successor, clone=self.address) if has_returned else successor
