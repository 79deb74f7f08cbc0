"""An engine that can be replaced while the manager keeps its connections, its store and its unlock key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

from orch_consensus.engine import (
    Applied,
    ConsensusEngine,
    EngineStatus,
    LeadershipChange,
    Member,
    MembershipChange,
    Role,
)
from orch_consensus.errors import NotLeader, ProposalError
from orch_consensus.quorum import Quorum


class ReplaceableEngine:
    """A `ConsensusEngine` that can be replaced. Its callers see the replacement as an election."""

    def __init__(self, engine: ConsensusEngine) -> None:
        self.current = engine
        #: What `status` returns during a replacement, and None at other times.
        self._interim: EngineStatus | None = None
        self._is_running = asyncio.Event()
        self._is_running.set()

    @property
    def quorum(self) -> Quorum:
        """See `ConsensusEngine`."""
        return self.current.quorum

    async def replace(self, make_next: Callable[[], Awaitable[ConsensusEngine]]) -> None:
        """Stops the engine, then creates and starts the next one. If this fails, the process must exit."""
        self._interim = replace(self.current.status(), role=Role.FOLLOWER, leader_id=None)
        self._is_running.clear()
        await self.current.stop()
        self.current = await make_next()
        await self.current.start()
        self._interim = None
        self._is_running.set()

    async def _running(self) -> ConsensusEngine:
        await self._is_running.wait()
        return self.current

    def _is_replaced(self, engine: ConsensusEngine) -> bool:
        return self._interim is not None or engine is not self.current

    def _for_writing(self) -> ConsensusEngine:
        if self._interim is not None:
            raise NotLeader(None, self._interim.member_id)
        return self.current

    async def start(self) -> None:
        """Starts the first engine."""
        await self.current.start()

    async def stop(self) -> None:
        """Stops the current engine."""
        await self.current.stop()

    async def wait_stopped(self) -> None:
        """Waits until an engine stops without being replaced."""
        while True:
            engine = await self._running()
            await engine.wait_stopped()
            if not self._is_replaced(engine):
                return

    async def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the leadership of one engine after the other."""
        while True:
            engine = await self._running()
            async for change in engine.leadership():
                yield change
            if not self._is_replaced(engine):
                return
            yield LeadershipChange(self.status().term, is_leader=False, leader_id=None)

    async def read_barrier(self) -> int:
        """Waits until a local read is linearizable, on the next engine if there is one by then."""
        while True:
            engine = await self._running()
            try:
                index = await engine.read_barrier()
            except ProposalError:
                if not self._is_replaced(engine):
                    raise
            else:
                if not self._is_replaced(engine):
                    return index

    @property
    def term(self) -> int:
        """The current term."""
        return (self._interim or self.current).term

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return (self._interim or self.current).members

    def status(self) -> EngineStatus:
        """Returns the current status."""
        return self._interim or self.current.status()

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """See `ConsensusEngine`."""
        return await self._for_writing().propose(data, timeout_s=timeout_s)

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """See `ConsensusEngine`."""
        return await self._for_writing().change_membership(change, timeout_s=timeout_s)

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """See `ConsensusEngine`."""
        await self._for_writing().transfer_leadership(to_raft_id, timeout_s=timeout_s)

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """See `ConsensusEngine`."""
        engine = await self._running()
        await engine.set_unlock_key(unlock_key)
