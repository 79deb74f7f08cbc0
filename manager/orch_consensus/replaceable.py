"""A datastore that can be replaced while the manager keeps its connections, its store and its unlock key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

from orch_consensus.datastore import (
    Applied,
    Datastore,
    DatastoreStatus,
    LeadershipChange,
    Member,
    MembershipChange,
    Role,
)
from orch_consensus.errors import NotLeader, ProposalError
from orch_consensus.quorum import Quorum


class ReplaceableDatastore:
    """A `Datastore` that can be replaced. Its callers see the replacement as an election."""

    def __init__(self, datastore: Datastore) -> None:
        self.current = datastore
        #: What `status` returns during a replacement, and None at other times.
        self._interim: DatastoreStatus | None = None
        self._is_running = asyncio.Event()
        self._is_running.set()

    @property
    def quorum(self) -> Quorum:
        """See `Datastore`."""
        return self.current.quorum

    async def replace(self, make_next: Callable[[], Awaitable[Datastore]]) -> None:
        """Stops the datastore, then creates and starts the next one. If this fails, the process must exit."""
        self._interim = replace(self.current.status(), role=Role.FOLLOWER, leader_id=None)
        self._is_running.clear()
        await self.current.stop()
        self.current = await make_next()
        await self.current.start()
        self._interim = None
        self._is_running.set()

    async def _running(self) -> Datastore:
        await self._is_running.wait()
        return self.current

    def _is_replaced(self, datastore: Datastore) -> bool:
        return self._interim is not None or datastore is not self.current

    def _for_writing(self) -> Datastore:
        if self._interim is not None:
            raise NotLeader(None, self._interim.member_id)
        return self.current

    async def start(self) -> None:
        """Starts the first datastore."""
        await self.current.start()

    async def stop(self) -> None:
        """Stops the current datastore."""
        await self.current.stop()

    async def wait_stopped(self) -> None:
        """Waits until a datastore stops without being replaced."""
        while True:
            datastore = await self._running()
            await datastore.wait_stopped()
            if not self._is_replaced(datastore):
                return

    async def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the leadership of one datastore after the other."""
        while True:
            datastore = await self._running()
            async for change in datastore.leadership():
                yield change
            if not self._is_replaced(datastore):
                return
            yield LeadershipChange(self.status().term, is_leader=False, leader_id=None)

    async def read_barrier(self) -> int:
        """Waits until a local read is linearizable, on the next datastore if there is one by then."""
        while True:
            datastore = await self._running()
            try:
                index = await datastore.read_barrier()
            except ProposalError:
                if not self._is_replaced(datastore):
                    raise
            else:
                if not self._is_replaced(datastore):
                    return index

    @property
    def term(self) -> int:
        """The current term."""
        return (self._interim or self.current).term

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return (self._interim or self.current).members

    def status(self) -> DatastoreStatus:
        """Returns the current status."""
        return self._interim or self.current.status()

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """See `Datastore`."""
        return await self._for_writing().propose(data, timeout_s=timeout_s)

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """See `Datastore`."""
        return await self._for_writing().change_membership(change, timeout_s=timeout_s)

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """See `Datastore`."""
        await self._for_writing().transfer_leadership(to_raft_id, timeout_s=timeout_s)

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """See `Datastore`."""
        datastore = await self._running()
        await datastore.set_unlock_key(unlock_key)
