"""The veth link between a task's namespace and a router."""

from __future__ import annotations

from dataclasses import dataclass

from orch_network import limits
from orch_network.kernel import rtnetlink as rt


@dataclass(frozen=True, slots=True)
class TaskLinkEnd:
    """The name, index and namespace of the task's end of a link."""

    name: str
    index: int
    netns_fd: int
    #: See `Task.confined`.
    confined: bool = False


@dataclass(slots=True)
class TaskLink:
    """A task's link as seen from the router."""

    task_id: str
    addresses: tuple[bytes, ...]
    index: int

    @property
    def name(self) -> str:
        """The name of the router's end. Its interface alias is the task ID."""
        return link_name(self.index)

    @property
    def routes(self) -> list[rt.Route]:
        """The router's routes to the task."""
        return [rt.Route(address, 8 * len(address), self.index) for address in self.addresses]

    @property
    def neighbours(self) -> list[rt.Neighbour]:
        """The router's neighbour entries for the task."""
        return [rt.Neighbour(self.index, address, link_mac(self.index)) for address in self.addresses]


def link_mac(index: int) -> bytes:
    """Returns the MAC of the task's end. It depends only on the index, so links can be created in advance."""
    return b"\x02\x6f" + index.to_bytes(4, "big")


def link_name(index: int) -> str:
    """Returns the name of the router's end of a task's link."""
    return f"{limits.TASK_LINK_PREFIX}{index}"
