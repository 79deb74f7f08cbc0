"""The leader's side of leases: it renews them, and knows when one has ended. Decision 108 argues each race."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from orch_consensus.datastore import Member, Role, Suffrage
from orch_consensus.errors import ConsensusError
from orch_consensus.quorum import MemberStatus
from orch_manager.clock import Clock
from orch_manager.dispatcher.session import AgentSession
from orch_manager.state.protection import has_enough_managers, policies_of
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volume_copies import CURRENT, copy_on, is_usable, known_state, node_name
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import LeaseAnswer, LeaseRequest, ManagerMessage
from orch_proto.objects_pb2 import Node, VolumeCopy
from orch_rpc.errors import Unavailable
from orch_support import loggers
from orch_support.waiting import wait_until

_log = loggers.get("leases")
_RETRY_S: Final = 0.5
_COPIES_PER_ITERATION: Final = 50


def has_failover(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a copy is usable, and its volume has the key."""
    return is_usable(copy) and policies_of(reader, copy.volume).HasField("failover")


def _nodes_with_fences(reader: StoreReader) -> set[str]:
    """Returns the nodes that are up, and may have a fence. Just after an election, they may have no session yet."""
    copies = (copy for copy in reader.all(VolumeCopy) if copy.is_leased or has_failover(reader, copy))
    return {copy.node_id for copy in copies if node_is_up(reader.get(Node, copy.node_id))}


class Leases:
    """The leases that this manager has granted. It relies on nothing from before its election."""

    def __init__(self, store: Store, clock: Clock, sessions: Mapping[str, AgentSession]) -> None:
        self._store = store
        self._clock = clock
        self._sessions = sessions
        #: The term that this manager leads, and since when. No earlier leader has granted a lease after that time.
        self._term: int | None = None
        self._elected_s = math.inf
        #: When each node last got a renewal, by volume.
        self._renewed_s: dict[str, dict[str, float]] = {}
        #: The volumes that failovers have stopped renewing.
        self._stopped: Counter[str] = Counter()
        self._pauses = 0
        self._paused_until_s = 0.0
        #: The nodes that may still have a fence that a pause must lift.
        self._unlifted: set[str] = set()
        self._lifted = asyncio.Event()

    def start_term(self) -> None:
        """Notes that this manager has been elected."""
        self._term, self._elected_s = self._store.term, self._clock.monotonic_s()
        self._renewed_s.clear()
        self._paused_until_s = 0.0

    def end_term(self) -> None:
        """Notes that this manager no longer leads."""
        self._term, self._elected_s = None, math.inf

    def _still_leads(self, term: int | None) -> bool:
        status = self._store.datastore.status()
        return status.role is Role.LEADER and status.term == term == self._term

    # ---- renewals ------------------------------------------------------------------------------------

    def prompt(self, node_id: str) -> None:
        """Has a node send a request now."""
        if (session := self._sessions.get(node_id)) is not None:
            session.send(ManagerMessage(leases=LeaseAnswer(is_prompt=True)))

    def attached(self, node_id: str) -> None:
        """Prompts a node that has a new session, if it is recorded with a lease. It may have lost its marks."""
        if any(copy.is_leased for copy in self._store.find(VolumeCopy, node_id=node_id)):
            self.prompt(node_id)

    def offer(self, copy: VolumeCopy) -> None:
        """Prompts the node of a copy that `has_failover`, and has no lease. A node that has one asks on its own."""
        if not copy.is_leased and self._is_granting(self._store) and self._has_lasting_quorum():
            self.prompt(copy.node_id)

    async def _eligible(self, node_id: str) -> set[str]:
        """Returns a node's volumes with `failover`. A change meanwhile counts from the next request."""
        volumes = set()
        for number, copy in enumerate(filter(is_usable, self._store.find(VolumeCopy, node_id=node_id)), start=1):
            if has_failover(self._store, copy):
                volumes.add(copy.volume)
            if number % _COPIES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return volumes

    def _wanted(self, reader: StoreReader, node_id: str, eligible: set[str]) -> set[str]:
        """Returns those of the `_eligible` volumes that a node should have a lease for."""
        if not self._is_granting(reader):
            return set()
        copies = [
            copy for copy in reader.find(VolumeCopy, node_id=node_id) if copy.volume in eligible and is_usable(copy)
        ]
        if not self._has_lasting_quorum():
            return {copy.volume for copy in copies if copy.is_leased}
        return {copy.volume for copy in copies}

    def _is_granting(self, reader: StoreReader) -> bool:
        is_paused = self._pauses or self._clock.monotonic_s() < self._paused_until_s
        return not is_paused and has_enough_managers(reader)

    def _has_lasting_quorum(self) -> bool:
        """Returns whether the managers whose daemons are attached, and are not exiting, make a quorum.

        A leader whose daemon exits lifts the fences and transfers its leadership, a moment before the quorum goes with
        it.
        """
        own_id = self._store.datastore.status().member_id
        voters = self._voters()
        sessions = (self._sessions.get(voter.node_id) for voter in voters if voter.raft_id != own_id)
        staying = [session for session in sessions if session is not None and not session.expects_restart]
        return 1 + len(staying) >= self._store.datastore.quorum.needed(len(voters))

    def _voters(self) -> dict[Member, bool]:
        """Returns whether each voter is reachable."""
        status = self._store.datastore.status()
        reachable = {status.member_id, *(peer.raft_id for peer in status.peers if peer.reachable)}
        return {each: each.raft_id in reachable for each in status.members if each.suffrage is Suffrage.VOTER}

    async def answer(self, session: AgentSession, request: LeaseRequest) -> LeaseAnswer:
        """Returns the answer to a request, once the quorum has confirmed this leader. The session limits the wait."""
        node_id = session.node_id
        eligible = set() if request.is_restarting else await self._eligible(node_id)
        unleased = await self._record(session, request, eligible)
        while not await self._confirm_leadership():  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        # Nothing is awaited from here on, so `end` either prevents this renewal or knows its time.
        wanted = self._wanted(self._store, node_id, eligible)
        answer = LeaseAnswer(duration_ms=defaults.LEASE_MS)
        # The node reports all its marks in each request, and one with too many would end its session.
        room = defaults.FOUND_VOLUME_COPIES - len(request.marked)
        new = sorted(wanted.difference(request.marked))[:room]
        for volume in sorted({*request.marked, *new}):
            copy = copy_on(self._store, volume, node_id) or VolumeCopy()
            may_go = volume in unleased and volume not in wanted
            if volume in self._stopped or copy.lock.is_failover:
                continue
            if known_state(copy) == CURRENT:
                (answer.lifted if may_go else answer.renewed).append(volume)
            elif may_go:
                answer.replaced.append(volume)
        # An entry stays while its lease can matter, even if the copy was replaced meanwhile.
        now_s = self._clock.monotonic_s()
        earlier = self._renewed_s.pop(node_id, {})
        renewed = {volume: at_s for volume, at_s in earlier.items() if copy_on(self._store, volume, node_id)}
        if renewed := renewed | dict.fromkeys(answer.renewed, now_s):
            self._renewed_s[node_id] = renewed
        if not answer.renewed and not answer.lifted:
            self._unlifted.discard(node_id)
            self._lifted.set()
        return answer

    async def _confirm_leadership(self) -> bool:
        """Asks the quorum. Both datastores let concurrent calls share one round, which begins after all of them."""
        term = self._term
        try:
            await self._store.read_barrier()
        except ConsensusError:
            return False
        return self._still_leads(term)  # a follower passes a barrier too

    async def _record(self, session: AgentSession, request: LeaseRequest, eligible: set[str]) -> set[str]:
        """Updates `is_leased` of a node's copies. Returns the marked volumes on whose fences no leader can rely."""
        edits, unleased = self._edits(self._store, session.node_id, request, eligible)
        if not edits and not unleased:
            return set()
        # Even without an edit, only a transaction comes after every write whose outcome was unknown.
        try:
            timeout_s = defaults.LEASE_MS / defaults.LEASE_RENEWALS / 1000
            write = partial(self._write, session, request, eligible)
            return await self._store.update(write, reason="leases", timeout_s=timeout_s)
        except (ConsensusError, StoreError) as error:
            _log.warning("lease.not_recorded", node=session.node_id, reason=error)
            return set()  # the node keeps its fences, and gets its renewals

    def _write(
        self, session: AgentSession, request: LeaseRequest, eligible: set[str], transaction: Transaction
    ) -> set[str]:
        if self._sessions.get(session.node_id) is not session:
            return set()  # a later session may have lifted what this one reports
        edits, unleased = self._edits(transaction, session.node_id, request, eligible)
        for copy in edits:
            transaction.update(copy)
        return unleased

    def _edits(
        self, reader: StoreReader, node_id: str, request: LeaseRequest, eligible: set[str]
    ) -> tuple[list[VolumeCopy], set[str]]:
        wanted = self._wanted(reader, node_id, eligible)
        leased = wanted.intersection(request.fenced)
        edits = []
        for stored in reader.find(VolumeCopy, node_id=node_id):
            if stored.is_leased != (stored.volume in leased) and stored.volume not in self._stopped:
                edits.append(copy_of(stored))
                edits[-1].is_leased = stored.volume in leased
        return edits, set(request.marked) - wanted - self._stopped.keys()

    # ---- the end of a lease --------------------------------------------------------------------------

    def ends_s(self, copy: VolumeCopy) -> float:
        """Returns the latest time at which a leased copy's lease ends, on the monotonic clock."""
        renewed_s = self._renewed_s.get(copy.node_id, {}).get(copy.volume, -math.inf)
        return max(renewed_s, self._elected_s) + defaults.LEASE_MS / 1000

    def wait_s(self, copies: Iterable[VolumeCopy]) -> float:
        """Returns the time until the leases and the margin have passed, unless they are renewed."""
        margin_s = defaults.LEASE_MARGIN_MS / 1000
        now_s = self._clock.monotonic_s()
        return max([0.0, *(self.ends_s(copy) + margin_s - now_s for copy in copies)])

    @asynccontextmanager
    async def end(self, volumes: Collection[str]) -> AsyncIterator[None]:
        """Stops the renewals, and enters the block when no task that mounts a leased copy can answer any more.

        The block must write a lock with `is_failover` before it switches. Renewals resume when both have ended.

        Raises:
            Unavailable: this manager has lost its leadership.
        """
        term = self._term
        self._stopped += Counter(volumes)
        try:
            copies = [copy for name in volumes for copy in self._store.find(VolumeCopy, volume=name) if copy.is_leased]
            while self._still_leads(term) and (wait_s := self.wait_s(copies)):  # noqa: ASYNC110
                await asyncio.sleep(min(max(wait_s, 0.001), _RETRY_S))
            if not self._still_leads(term):
                raise Unavailable(
                    f"cannot end the lease of {', '.join(volumes)}", "the leader has changed", "try again"
                )
            yield
        finally:
            self._stopped -= Counter(volumes)

    # ---- planned losses of the quorum ----------------------------------------------------------------

    @asynccontextmanager
    async def paused(self, what: str) -> AsyncIterator[None]:
        """Lifts the fences of all nodes that are up during a block that takes the quorum away.

        Nothing records a pause, so the end of the block and any new leader both bring the leases back.

        Raises:
            Unavailable: a node has not confirmed it.
        """
        self._pauses += 1
        try:
            if late := await self._lift_all():
                why = f"{', '.join(late)} did not confirm that volumes with failover can do without managers meanwhile"
                raise Unavailable(what, why, "check orchd and its log there, and try again")
            yield
        finally:
            self._pauses -= 1

    async def daemon_exits(self, node_id: str) -> None:
        """Lifts all fences if the quorum depends on a manager whose daemon is being stopped or restarted."""
        voters = self._voters()
        members = [MemberStatus(each.raft_id, votes=True, reachable=answers) for each, answers in voters.items()]
        is_counted = any(each.node_id == node_id and answers for each, answers in voters.items())
        if is_counted and not self._store.datastore.quorum.failure_tolerance(members):
            self._paused_until_s = self._clock.monotonic_s() + defaults.LEASE_MS / 1000
            await self._lift_all(but=node_id)

    async def _lift_all(self, *, but: str = "") -> list[str]:
        """Returns the names of the nodes that have not lifted their fences in time."""
        nodes = await self._store.read_in_thread("", partial(_nodes_with_fences, self._store)) - {but}
        self._unlifted |= nodes
        for node_id in nodes:
            self.prompt(node_id)
        with suppress(TimeoutError):
            async with asyncio.timeout(defaults.LEASE_PAUSE_WAIT_MS / 1000):
                await wait_until(lambda: nodes.isdisjoint(self._unlifted), self._lifted)
        return sorted(node_name(self._store, node_id) for node_id in nodes & self._unlifted)
