"""What tests need of a cluster of datastores, whichever datastore it is."""

import asyncio
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Protocol

from orch_consensus.datastore import (
    Applied,
    Datastore,
    Member,
    MembershipAction,
    MembershipChange,
    Observer,
    Role,
)
from orch_consensus.errors import ProposalError, ProposalOutcomeUnknown
from support.polling import until
from support.raft.counting_machine import CountingMachine
from support.raft.datastore_harness import Recorder

TIMEOUT_S = 20.0


class TimedDatastore(Datastore, Protocol):
    """A datastore whose read barrier takes a timeout."""

    async def read_barrier(self, *, timeout_s: float = ...) -> int: ...


def member(raft_id: int) -> Member:
    """Returns a voter. Nothing listens at its address."""
    return Member(raft_id, f"node-{raft_id}", "127.0.0.1:1")


def numbered(count: int) -> list[bytes]:
    """Returns distinct commands."""
    return [b"%d" % number for number in range(count)]


def propose(datastore: Datastore, data: bytes) -> asyncio.Task[Applied]:
    """Starts a proposal."""
    return asyncio.create_task(datastore.propose(data, timeout_s=TIMEOUT_S))


async def write(datastore: Datastore, commands: Iterable[bytes], *, at_once: int = 50) -> Applied:
    """Proposes commands in order and returns the outcome of the last."""
    commands = list(commands)
    for start in range(0, len(commands), at_once):
        outcomes = await asyncio.gather(*(propose(datastore, data) for data in commands[start : start + at_once]))
    return outcomes[-1]


class DatastoreCluster[E: TimedDatastore](ABC):
    """Datastores by Raft ID, each with its own directory. No timeout expires before `detect_failures_quickly`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.datastores: dict[int, E] = {}
        self.machines: dict[int, CountingMachine] = {}
        self.recorders: dict[int, Recorder] = {}
        #: The members that cannot reach anything.
        self.isolated: set[int] = set()
        self._created: list[E] = []

    @abstractmethod
    def configure(self, **options: Any) -> None:
        """Sets options of the datastores that are created from now on."""

    @abstractmethod
    def detect_failures_quickly(self) -> None:
        """Gives short timeouts to the datastores that are created from now on."""

    @abstractmethod
    async def bootstrap(self, **state: Any) -> None:
        """Creates a cluster whose only member is number 1."""

    @abstractmethod
    def prepare_joiner(self, raft_id: int) -> None:
        """Prepares the directory of a new member."""

    @abstractmethod
    def _new_datastore(self, raft_id: int, observer: Observer, unlock_key: bytes | None) -> E: ...

    @abstractmethod
    def cut(self, raft_id: int) -> None:
        """Isolates a member."""

    @abstractmethod
    def hold_writes(self, raft_id: int) -> None:
        """Holds a member's writes on their way to the disk."""

    @abstractmethod
    async def write_is_held(self, raft_id: int) -> None:
        """Waits until a write is being held."""

    @abstractmethod
    def heal(self, *, loses_history: bool = False) -> None:
        """Undoes `cut` and `hold_writes`. With `loses_history`, catching up is made as hard as possible."""

    def path(self, raft_id: int) -> Path:
        """Returns a member's state directory."""
        return self.directory / f"member-{raft_id}"

    def create(self, raft_id: int, *, observer: Observer | None = None, unlock_key: bytes | None = None) -> E:
        """Creates a datastore with a new state machine for a member's directory."""
        self.machines[raft_id], self.recorders[raft_id] = CountingMachine(), Recorder()
        datastore = self.datastores[raft_id] = self._new_datastore(
            raft_id, observer or self.recorders[raft_id], unlock_key
        )
        self._created.append(datastore)
        return datastore

    async def start(self, raft_id: int) -> E:
        """Creates a datastore and starts it."""
        datastore = self.create(raft_id)
        await datastore.start()
        return datastore

    async def grow(self, count: int) -> E:
        """Creates a cluster of `count` voters and returns its leader."""
        await self.bootstrap()
        await self.start(1)
        for raft_id in range(2, count + 1):
            await self.join(raft_id)
        return await self.leader()

    async def join(self, raft_id: int) -> None:
        """Adds a learner and promotes it once it has caught up."""
        self.prepare_joiner(raft_id)
        await self.start(raft_id)
        await self.change(MembershipAction.ADD_LEARNER, raft_id)
        leader = await self.leader()
        await until(lambda: any(peer.raft_id == raft_id and peer.caught_up for peer in leader.status().peers))
        await self.change(MembershipAction.PROMOTE, raft_id)

    async def change(self, action: MembershipAction, raft_id: int) -> Applied:
        """Changes a member through the leader."""
        leader = await self.leader()
        return await leader.change_membership(MembershipChange(action, member(raft_id)), timeout_s=TIMEOUT_S)

    async def restart(self) -> E:
        """Stops all members, starts them again and returns the leader."""
        self.detect_failures_quickly()
        await self.stop()
        await asyncio.gather(*map(self.start, list(self.datastores)))
        return await self.leader()

    async def leader(self) -> E:
        """Waits until exactly one member that is not isolated has announced that it leads, and returns it."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                leaders = [
                    datastore
                    for raft_id, datastore in self.datastores.items()
                    if raft_id not in self.isolated and datastore.status().role is Role.LEADER
                ]
                if len(leaders) == 1 and (await anext(leaders[0].leadership())).is_leader:
                    return leaders[0]
                await asyncio.sleep(0.005)

    async def agree(self, *raft_ids: int) -> list[bytes]:
        """Waits until the members have applied what the leader has, and returns the commands, which must be equal."""
        index = await (await self.leader()).read_barrier()
        raft_ids = raft_ids or tuple(self.datastores)
        await until(lambda: all(self.datastores[raft_id].status().applied_index >= index for raft_id in raft_ids))
        first, *others = (self.machines[raft_id].commands for raft_id in raft_ids)
        assert all(commands == first for commands in others)
        return first

    async def stop(self) -> None:
        """Stops all datastores, the leader last, so that it does not transfer its leadership."""
        self.heal()
        while self._created:
            self._created.sort(key=lambda datastore: datastore.status().role is Role.LEADER)
            await self._created.pop(0).stop()

    async def close(self) -> None:
        """Stops the cluster for good."""
        await self.stop()


Cluster = DatastoreCluster[TimedDatastore]


async def check_outcomes(cluster: DatastoreCluster[Any], writes: Mapping[bytes, asyncio.Task[Applied]]) -> None:
    """Checks that acknowledged writes were applied where they said, refused ones never, and none twice."""
    outcomes = await asyncio.gather(*writes.values(), return_exceptions=True)
    commands = await cluster.agree()
    assert len(set(commands)) == len(commands)
    for data, outcome in zip(writes, outcomes, strict=True):
        if isinstance(outcome, Applied):
            assert outcome.result == commands.index(data) + 1
        elif not isinstance(outcome, ProposalOutcomeUnknown):
            assert isinstance(outcome, ProposalError)
            assert data not in commands, outcome


def running[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Runs an asynchronous test with a time limit, and then stops the clusters among its arguments."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(100), AsyncExitStack() as stack:
                for value in kwargs.values():
                    if isinstance(value, DatastoreCluster):
                        stack.push_async_callback(value.close)
                await test(*args, **kwargs)

        asyncio.run(bounded())

    return run
