"""Tracks the current leader, and how long the cluster has been without one."""

import asyncio
from dataclasses import dataclass
from typing import Final

from orch_consensus.datastore import Datastore, Role, Suffrage
from orch_manager.clock import Clock
from orch_manager.errors import explain
from orch_rpc.callers import Caller
from orch_rpc.errors import Unavailable

#: A leader's address can arrive in a later log entry without a leadership event, so waiters also poll.
_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class LeaderLocation:
    """Where the leader is: on this manager, or at another manager's address."""

    #: Whether this manager is the leader and runs the control loops and dispatcher.
    here: bool
    #: The leader's address, if it is another manager.
    address: str = ""


class LeaderTracker:
    """This manager's view of the current leader.

    Args:
        datastore: this manager's datastore, which knows the leader.
        clock: the time source.
    """

    def __init__(self, datastore: Datastore, *, clock: Clock) -> None:
        self._datastore = datastore
        self._status = datastore.status
        self._clock = clock
        self._is_local = False
        self._postponement: tuple[str, str] | None = None
        self._lost_at_s: float | None = clock.monotonic_s()
        self._changed = asyncio.Event()

    def changed(self, *, is_local: bool) -> None:
        """Records a leader change, or that this manager has started or stopped its leader services."""
        self._is_local = is_local
        self._postponement = None
        if is_local or self._status().leader_id is not None:
            self._lost_at_s = None
        elif self._lost_at_s is None:
            self._lost_at_s = self._clock.monotonic_s()
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def postpone(self, reason: str, advice: str) -> None:
        """Records why this manager has won the election, but does not start its leader services yet.

        Until the next `changed`, calls that find no leader fail with this reason and advice.
        """
        self._postponement = (reason, advice)
        if self._lost_at_s is None:
            self._lost_at_s = self._clock.monotonic_s()

    @property
    def is_postponed(self) -> bool:
        """Whether this manager has won the election but has not started its leader services, because of `postpone`."""
        return self._postponement is not None and self._status().role is Role.LEADER

    @property
    def is_local(self) -> bool:
        """Whether this manager is the leader and has started its leader services."""
        return self._is_local

    def locate(self) -> LeaderLocation | None:
        """Returns the leader's location, or None if there is no leader or its address is unknown."""
        status = self._status()
        if self._is_local and status.role is Role.LEADER:
            return LeaderLocation(here=True)
        if status.leader_id is None or status.leader_id == status.member_id:
            return None
        address = next((member.address for member in status.members if member.raft_id == status.leader_id), "")
        return LeaderLocation(here=False, address=address) if address else None

    def missing_for_s(self) -> float:
        """Returns the seconds for which this manager has known no working leader, or 0 if there is a leader."""
        return 0.0 if self._lost_at_s is None else max(0.0, self._clock.monotonic_s() - self._lost_at_s)

    def addresses(self) -> list[str]:
        """Returns the addresses of all managers."""
        return [member.address for member in self._datastore.members if member.address]

    async def wait(self, until_s: float) -> LeaderLocation | None:
        """Waits for the leader's location. Returns None if it is still unknown at event loop time `until_s`."""
        loop = asyncio.get_running_loop()
        while True:
            changed = self._changed
            found = self.locate()
            if found is not None or self._status().failure or loop.time() >= until_s:
                return found
            await self._wait_for(changed, until_s)

    async def wait_for_move(self, location: LeaderLocation, timeout_s: float) -> bool:
        """Waits until the leader is no longer at `location`. Returns False if it still is after `timeout_s`."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s
        while self.locate() == location and loop.time() < until_s:
            await self._wait_for(self._changed, until_s)
        return self.locate() != location

    async def wait_until_replaced(self, address: str) -> None:
        """Waits until a manager other than the one at `address` is the leader."""
        while True:
            changed = self._changed
            found = self.locate()
            if found is not None and (found.here or found.address != address):
                return
            await self._wait_for(changed)

    async def changes(self, *, known: bool) -> None:
        """Waits until the leader is lost (if `known` is true), or until a leader is found (if it is false)."""
        while (self.locate() is not None) is known:
            # Polling is needed only while the address is unknown.
            await (self._changed.wait() if known else self._wait_for(self._changed))

    async def _wait_for(self, changed: asyncio.Event, until_s: float | None = None) -> None:
        """Waits for a leader change or for the next poll."""
        poll_at_s = asyncio.get_running_loop().time() + _POLL_S
        try:
            async with asyncio.timeout_at(poll_at_s if until_s is None else min(poll_at_s, until_s)):
                await changed.wait()
        except TimeoutError:
            pass

    def no_leader_reason(self, caller: Caller) -> tuple[str, str]:
        """Returns (reason, advice): why the cluster has no leader, and what `caller` can do about it."""
        status = self._status()
        if status.problem is not None:
            return explain(status.problem, caller)
        if self._postponement is not None:
            return self._postponement
        return self._datastore.quorum.no_leader(sum(member.suffrage is Suffrage.VOTER for member in status.members))

    def no_leader_error(self, what: str, caller: Caller, last_failure: str = "") -> Unavailable:
        """Returns the `Unavailable` error for a call that could not reach a leader, with the likely cause.

        Args:
            what: the first part of the message.
            caller: who will read the message.
            last_failure: why the last attempt failed.
        """
        if failure := self._status().failure:
            problem = f"this manager is shutting down ({failure}); nothing was changed"
            return Unavailable(what, problem, "repeat the command on another manager")
        found = self.locate()
        if found is not None and self._status().problem is None:
            reason = f" ({last_failure})" if last_failure else ""
            problem = f"the leader ({found.address or 'this manager'}) does not answer{reason}; nothing was changed"
            return Unavailable(what, problem, "try again soon, and check the managers with orch cluster info")
        reason, advice = self.no_leader_reason(caller)
        if found is None:
            reason = f"there has been no leader for {self.missing_for_s():.0f} s ({reason})"
        return Unavailable(what, f"{reason}; tasks keep running, but nothing was changed", advice)
