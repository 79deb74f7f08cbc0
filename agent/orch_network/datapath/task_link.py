"""The veth link between a task's namespace and a router."""

from __future__ import annotations

from dataclasses import dataclass

from orch_network import limits
from orch_network.kernel import rtnetlink as rt


@dataclass(frozen=True, slots=True)
class TaskLinkEnd:
    """The name, interface index and network namespace of the task's end of its link to a network."""

    name: str
    index: int
    netns_fd: int
    #: Whether the task's source ports are restricted when its traffic leaves the node. See `Task.confined`.
    confined: bool = False


@dataclass(slots=True)
class TaskLink:
    """The router's record of its veth link to a task: the task's addresses and the index of the router's end."""

    task_id: str
    addresses: tuple[bytes, ...]
    index: int

    @property
    def name(self) -> str:
        """The interface name of the router's end of the link. The interface's alias is the task ID."""
        return link_name(self.index)

    @property
    def routes(self) -> list[rt.Route]:
        """The router's host routes to the task, one for each of the task's addresses."""
        return [rt.Route(address, 8 * len(address), self.index) for address in self.addresses]

    @property
    def neighbours(self) -> list[rt.Neighbour]:
        """The router's static neighbour entries, which map the task's addresses to the MAC of the task's end."""
        return [rt.Neighbour(self.index, address, link_mac(self.index)) for address in self.addresses]


def link_mac(index: int) -> bytes:
    """Returns the MAC of the task's end of a veth link, given the interface index of the router's end.

    The MAC does not depend on the task's address, so links can be created before their task is known.
    """
    return b"\x02\x6f" + index.to_bytes(4, "big")


def link_name(index: int) -> str:
    """Returns the interface name of the router's end of a task's link, given its interface index."""
    return f"{limits.TASK_LINK_PREFIX}{index}"
