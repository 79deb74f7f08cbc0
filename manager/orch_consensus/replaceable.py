"""A wrapper that lets a running manager switch datastores, as `orch cluster migrate` requires.

The manager keeps its connections, its store and its unlock key during the switch.
"""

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
    """A `Datastore` that delegates to another datastore, which can be swapped at run time.

    To callers, the swap looks like an election: for a moment there is no leader, so writes raise `NotLeader` and read
    barriers wait.
    """

    def __init__(self, datastore: Datastore) -> None:
        self.current = datastore
        #: What `status` returns during a replacement, and None at other times.
        self._interim: DatastoreStatus | None = None
        self._is_running = asyncio.Event()
        self._is_running.set()

    @property
    def quorum(self) -> Quorum:
        """The current datastore's rules for how many managers must be alive."""
        return self.current.quorum

    async def replace(self, make_next: Callable[[], Awaitable[Datastore]]) -> None:
        """Stops the current datastore, then creates its successor with `make_next` and starts it.

        If this fails, the process must exit.
        """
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
        """Waits until the datastore stops for good. A stop that is part of a replacement does not count."""
        while True:
            datastore = await self._running()
            await datastore.wait_stopped()
            if not self._is_replaced(datastore):
                return

    async def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the leadership changes of the current datastore, and continues with each replacement.

        Between two datastores, it yields a change that says that there is no leader.
        """
        while True:
            datastore = await self._running()
            async for change in datastore.leadership():
                yield change
            if not self._is_replaced(datastore):
                return
            yield LeadershipChange(self.status().term, is_leader=False, leader_id=None)

    async def read_barrier(self) -> int:
        """Waits until a local read is linearizable, and returns the index of the last applied entry.

        If the datastore is replaced during the wait, the barrier is retried on the new datastore.
        """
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
        """Proposes an entry to the current datastore and waits until it is durable and applied.

        Raises `NotLeader` during a replacement, and otherwise the errors of `Datastore.propose`.
        """
        return await self._for_writing().propose(data, timeout_s=timeout_s)

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Changes the membership of the current datastore. Raises `NotLeader` during a replacement."""
        return await self._for_writing().change_membership(change, timeout_s=timeout_s)

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """Transfers the leadership to another voter. Raises `NotLeader` during a replacement."""
        await self._for_writing().transfer_leadership(to_raft_id, timeout_s=timeout_s)

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """Encrypts the key file with an unlock key (autolock), or decrypts it if the key is None.

        If a replacement is in progress, this waits for it and applies to the new datastore.
        """
        datastore = await self._running()
        await datastore.set_unlock_key(unlock_key)
