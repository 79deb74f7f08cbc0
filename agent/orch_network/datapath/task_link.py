"""A task's place in a network: the link between its namespace and the network's router."""

from __future__ import annotations

from dataclasses import dataclass

from orch_network import limits
from orch_network.kernel import rtnetlink as rt


@dataclass(frozen=True, slots=True)
class LinkPlace:
    """Where a task's end of a link is: its name and number in a namespace."""

    name: str
    index: int
    netns_fd: int


@dataclass(slots=True)
class TaskLink:
    """A task's place in this network."""

    task_id: str
    addresses: tuple[bytes, ...]
    index: int

    @property
    def name(self) -> str:
        """The router's end; its alias is the task's id."""
        return link_name(self.index)

    @property
    def routes(self) -> list[rt.Route]:
        """The routes to it."""
        return [rt.Route(address, 8 * len(address), self.index) for address in self.addresses]

    @property
    def neighbours(self) -> list[rt.Neighbour]:
        """Its neighbour entries."""
        return [rt.Neighbour(self.index, address, link_mac(self.index)) for address in self.addresses]


def link_mac(index: int) -> bytes:
    """The MAC of the task's end: fixed by the link, so that nobody has to learn it, and it can be made in advance."""
    return b"\x02\x6f" + index.to_bytes(4, "big")


def link_name(index: int) -> str:
    """The name of the router's end of a task's link."""
    return f"{limits.TASK_LINK_PREFIX}{index}"
