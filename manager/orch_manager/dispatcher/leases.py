"""Grants and renews the leases of volumes with automatic failover, and works out when a lease has expired.

This is the leader's side of fencing: once a node's lease for a volume expires, the node blocks traffic from the tasks
that mount the volume. Decision 108 explains why each race is safe.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from orch_consensus.datastore import Member, Role, Suffrage
from orch_consensus.errors import ConsensusError
from orch_consensus.quorum import MemberStatus
from orch_manager.clock import Clock
from orch_manager.dispatcher.session import AgentSession
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import CURRENT, copy_on, is_usable, known_state, node_name
from orch_manager.state.volumes.protection import configured_lease_ms, has_enough_managers, policies_of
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
    """Returns whether a volume copy is current and confirmed, and its volume is configured with `failover`."""
    return is_usable(copy) and policies_of(reader, copy.volume).HasField("failover")


def _nodes_with_fences(reader: StoreReader) -> set[str]:
    """Returns the IDs of the nodes that are up and may fence tasks, because they have a leased or `failover` volume.

    The result comes from the store, since the nodes may have no session yet just after an election. A node whose
    pool has failed is left out, because it keeps its fences and sends no lease requests.
    """
    copies = (copy for copy in reader.all(VolumeCopy) if copy.is_leased or has_failover(reader, copy))
    nodes = (reader.get(Node, copy.node_id) or Node() for copy in copies)
    return {node.id for node in nodes if node_is_up(node) and not node.description.pool_failure}


def _longest_lease_ms(copy: VolumeCopy) -> int:
    """Returns the longest lease that a copy's record allows. The default is the shortest, so it is always allowed."""
    return max(copy.lease_ms, defaults.LEASE_MS)


class Leases:
    """Grants, renews and ends the leases of volumes with automatic failover, on the leader.

    While a node has a lease, the tasks that mount the volume may send traffic. When the lease expires, the node fences
    them. The leader needs no record of the renewals from before its election.
    """

    def __init__(self, store: Store, clock: Clock, sessions: Mapping[str, AgentSession]) -> None:
        self._store = store
        self._clock = clock
        self._sessions = sessions
        #: The term in which this manager leads, and when it was elected. No earlier leader has granted a lease after
        #: that time.
        self._term: int | None = None
        self._elected_s = math.inf
        #: When the leases that this leader has granted expire at the latest, by node ID and then by volume.
        self._expiry_s: dict[str, dict[str, float]] = {}
        #: The volumes whose leases are not renewed because a failover is under way.
        self._stopped: Counter[str] = Counter()
        #: When the renewals were last allowed again after a failover, by volume.
        self._resumed_s: dict[str, float] = {}
        self._pauses = 0
        self._paused_until_s = 0.0
        #: The IDs of the nodes that have not yet confirmed lifting their fences for a pause of the leases.
        self._unlifted: set[str] = set()
        self._lifted = asyncio.Event()
        #: Called with the ID of a node whose lease has been ended for a failover.
        self.on_end: Callable[[str], None] = lambda _node_id: None
        #: The latest result of `unfenceable_volumes`, which is too slow to run for each renewal.
        self.unfenceable: Mapping[str, str] = {}

    def start_term(self) -> None:
        """Resets the lease state when this manager is elected, and records the term and the time of the election."""
        self._term, self._elected_s = self._store.term, self._clock.monotonic_s()
        self._expiry_s.clear()
        self._resumed_s.clear()
        self._paused_until_s = 0.0

    def end_term(self) -> None:
        """Records that this manager is no longer the leader, so that it renews no more leases."""
        self._term, self._elected_s = None, math.inf

    def restart_waits(self) -> None:
        """Gives every node a whole lease from now to ask for a renewal, as after an election."""
        self._elected_s = max(self._elected_s, self._clock.monotonic_s())

    def _still_leads(self, term: int | None) -> bool:
        status = self._store.datastore.status()
        return status.role is Role.LEADER and status.term == term == self._term

    # ---- renewals ------------------------------------------------------------------------------------

    def prompt(self, node_id: str) -> None:
        """Asks a node's agent to send its lease request now instead of at its next renewal.

        Does nothing without a session.
        """
        if (session := self._sessions.get(node_id)) is not None:
            session.send(ManagerMessage(leases=LeaseAnswer(is_prompt=True)))

    def attached(self, node_id: str) -> None:
        """Asks a newly attached node for a lease request, if the store says that one of its volume copies is leased.

        The node may have lost the marks on its disk that say which volumes it must fence, and would then not ask.
        """
        if any(copy.is_leased for copy in self._store.find(VolumeCopy, node_id=node_id)):
            self.prompt(node_id)

    def offer(self, copy: VolumeCopy) -> None:
        """Asks the node of a volume copy with `failover` to request a lease, if the copy has none yet.

        Does nothing while no new leases are granted. A node that already has a lease requests its renewal without being
        asked.
        """
        if not copy.is_leased and self._is_granting(self._store) and self._has_lasting_quorum():
            self.prompt(copy.node_id)

    def fencing_problem(self, volume: str) -> str:
        """Returns why a volume gets no lease because its tasks could bypass the fence, or an empty string."""
        return self.unfenceable.get(policies_of(self._store, volume).annotations.name, "") if self.unfenceable else ""

    async def _eligible(self, node_id: str) -> set[str]:
        """Returns the names of the volumes with `failover` that have a usable copy on a node.

        The scan yields to the event loop, so a concurrent change may only take effect at the node's next lease request.
        """
        volumes = set()
        for number, copy in enumerate(filter(is_usable, self._store.find(VolumeCopy, node_id=node_id)), start=1):
            if has_failover(self._store, copy) and not self.fencing_problem(copy.volume):
                volumes.add(copy.volume)
            if number % _COPIES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return volumes

    def _wanted(self, reader: StoreReader, node_id: str, eligible: set[str]) -> set[str]:
        """Returns the volumes among `eligible` for which a node should now have a lease.

        The set is empty while leases are paused or the cluster has too few managers. If the quorum may be about to be
        lost, existing leases are kept, but no new lease is started.
        """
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
        """Returns whether this leader and the managers whose daemons are attached and not exiting make up a quorum.

        A leader whose daemon exits lifts the fences and transfers its leadership, a moment before its exit costs the
        cluster the quorum. Its successor must not start new leases in that moment.
        """
        own_id = self._store.datastore.status().member_id
        voters = self._voters()
        sessions = (self._sessions.get(voter.node_id) for voter in voters if voter.raft_id != own_id)
        staying = [session for session in sessions if session is not None and not session.expects_restart]
        return 1 + len(staying) >= self._store.datastore.quorum.needed(len(voters))

    def _voters(self) -> dict[Member, bool]:
        """Returns the voting managers, each mapped to whether this manager can reach it."""
        status = self._store.datastore.status()
        reachable = {status.member_id, *(peer.raft_id for peer in status.peers if peer.reachable)}
        return {each: each.raft_id in reachable for each in status.members if each.suffrage is Suffrage.VOTER}

    async def answer(self, session: AgentSession, request: LeaseRequest) -> LeaseAnswer:
        """Handles a node's lease request, and returns which of its leases are renewed, lifted or replaced.

        It answers only after a quorum has confirmed that this manager is still the leader. That wait has no timeout,
        because it is cancelled when the session ends.
        """
        node_id = session.node_id
        eligible = set() if request.is_restarting else await self._eligible(node_id)
        unleased = await self._record(session, request, eligible)
        while not await self._confirm_leadership():  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        # Nothing is awaited from here on, so a concurrent `end` either prevents this renewal or sees its time.
        wanted = self._wanted(self._store, node_id, eligible)
        answer = LeaseAnswer(duration_ms=configured_lease_ms(self._store))
        # Limit the new leases: the node lists all its marked volumes in each request, and an oversized request would
        # end its session.
        room = defaults.FOUND_VOLUME_COPIES - len(request.marked)
        new = sorted(wanted.difference(request.marked))[:room]
        for volume in sorted({*request.marked, *new}):
            copy = copy_on(self._store, volume, node_id) or VolumeCopy()
            may_go = volume in unleased and volume not in wanted
            if volume in self._stopped or copy.lock.is_failover:
                continue
            if known_state(copy) == CURRENT and may_go:
                answer.lifted.append(volume)
            elif known_state(copy) == CURRENT:
                answer.renewed.append(volume)
                # A longer setting takes effect only once it is on record, where the next leader finds it.
                answer.duration_ms = min(answer.duration_ms, _longest_lease_ms(copy))
            elif may_go:
                answer.replaced.append(volume)
        self._note_expiry(node_id, answer)
        if not answer.renewed and not answer.lifted:
            self._unlifted.discard(node_id)
            self._lifted.set()
        return answer

    def _note_expiry(self, node_id: str, answer: LeaseAnswer) -> None:
        """Remembers when the leases in an answer expire, and forgets the volumes that the node no longer has.

        The time is kept even for a replaced copy, since its lease may still matter.
        """
        earlier = self._expiry_s.pop(node_id, {})
        expiry_s = {volume: at_s for volume, at_s in earlier.items() if copy_on(self._store, volume, node_id)}
        until_s = self._clock.monotonic_s() + answer.duration_ms / 1000
        for volume in answer.renewed:
            # If this answer is lost, the node keeps its earlier lease, which may be longer.
            expiry_s[volume] = max(until_s, expiry_s.get(volume, until_s))
        if expiry_s:
            self._expiry_s[node_id] = expiry_s

    async def _confirm_leadership(self) -> bool:
        """Returns whether a quorum confirms that this manager is still the leader, in the same term.

        Both datastores let concurrent calls share one round trip to the quorum, which begins after all of those calls.
        """
        term = self._term
        try:
            await self._store.read_barrier()
        except ConsensusError:
            return False
        return self._still_leads(term)  # a read barrier also succeeds on a follower

    async def _record(self, session: AgentSession, request: LeaseRequest, eligible: set[str]) -> set[str]:
        """Stores `is_leased` and `lease_ms` for a node's volume copies, given the fences that the node reports.

        Returns the volumes that the node has marked for fencing, but whose fences are now safe to lift, because no
        leader can rely on them. If the write fails, the error is logged and the result is empty.
        """
        edits, unleased = self._edits(self._store, session.node_id, request, eligible)
        if not edits and not unleased:
            return set()
        # Use a transaction even if there is nothing to edit: only a transaction is ordered after every earlier write
        # whose outcome was unknown.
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
            return set()  # a later session may have lifted the fences that this session reports
        edits, unleased = self._edits(transaction, session.node_id, request, eligible)
        for copy in edits:
            transaction.update(copy)
        return unleased

    def _edits(
        self, reader: StoreReader, node_id: str, request: LeaseRequest, eligible: set[str]
    ) -> tuple[list[VolumeCopy], set[str]]:
        wanted = self._wanted(reader, node_id, eligible)
        leased = wanted.intersection(request.fenced)
        setting_ms = configured_lease_ms(reader)
        edits = []
        for stored in reader.find(VolumeCopy, node_id=node_id):
            is_leased = stored.volume in leased
            lease_ms = self._lease_to_record_ms(stored, setting_ms) if stored.volume in wanted else stored.lease_ms
            if (stored.is_leased, stored.lease_ms) != (is_leased, lease_ms) and stored.volume not in self._stopped:
                edited = copy_of(stored)
                edited.is_leased, edited.lease_ms = is_leased, lease_ms
                edits.append(edited)
        return edits, set(request.marked) - wanted - self._stopped.keys()

    def _lease_to_record_ms(self, copy: VolumeCopy, setting_ms: int) -> int:
        """Returns a copy's new `lease_ms`: the cluster's setting, unless the node may still hold a longer lease."""
        now_s = self._clock.monotonic_s()
        may_hold_longer = self._inherited_expiry_s(copy) > now_s or self.ends_s(copy) > now_s + setting_ms / 1000
        return max(copy.lease_ms, setting_ms) if may_hold_longer else setting_ms

    # ---- the end of a lease --------------------------------------------------------------------------

    def ends_s(self, copy: VolumeCopy) -> float:
        """Returns the latest time at which a leased volume copy's lease can expire, on the monotonic clock."""
        own_s = self._expiry_s.get(copy.node_id, {}).get(copy.volume, -math.inf)
        return max(own_s, self._inherited_expiry_s(copy))

    def _inherited_expiry_s(self, copy: VolumeCopy) -> float:
        """Returns when a lease from the previous leader expires, which may have renewed it until the election."""
        return self._elected_s + _longest_lease_ms(copy) / 1000

    def wait_s(self, copies: Iterable[VolumeCopy]) -> float:
        """Returns the seconds until the leases of all these copies have expired and a safety margin has passed.

        The result is 0 if that time is over. It assumes that no lease is renewed in the meantime.
        """
        margin_s = defaults.LEASE_MARGIN_MS / 1000
        now_s = self._clock.monotonic_s()
        return max([0.0, *(self.ends_s(copy) + margin_s - now_s for copy in copies)])

    @asynccontextmanager
    async def end(self, volumes: Collection[str]) -> AsyncIterator[None]:
        """Stops renewing the leases of volumes for a failover, and enters the `with` block once they have expired.

        By then, every task that mounts a leased copy is fenced. The block must write a volume lock with `is_failover`
        before it switches to another copy. Renewals resume when the block has ended and that lock is gone.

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
            for node_id in {copy.node_id for copy in copies}:
                self.on_end(node_id)
            yield
        finally:
            self._stopped -= Counter(volumes)
            self._resumed_s.update(dict.fromkeys(volumes, self._clock.monotonic_s()))

    def was_withheld(self, volume: str) -> bool:
        """Returns whether a failover is withholding a volume's lease, or did so less than half a lease ago.

        After a failover has failed or was cancelled, the node needs that time to renew its lease.
        """
        since_s = self._clock.monotonic_s() - self._resumed_s.get(volume, -math.inf)
        return volume in self._stopped or since_s < configured_lease_ms(self._store) / 1000 / 2

    # ---- planned losses of the quorum ----------------------------------------------------------------

    @asynccontextmanager
    async def paused(self, what: str) -> AsyncIterator[None]:
        """Pauses all leases during a `with` block that deliberately takes the managers' quorum away.

        Before the block is entered, all nodes that are up lift their fences, so that volumes with `failover` keep
        serving. The pause is not stored, so leases resume when the block ends or a new leader is elected. `what` is the
        first part of the error message.

        Raises:
            Unavailable: a node has not confirmed in time that it has lifted its fences.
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
        """Pauses all leases if a manager's daemon is about to stop or restart, and the quorum depends on that manager.

        The other nodes lift their fences, so that volumes with `failover` keep serving without a quorum. The pause
        lasts for the duration of one lease.
        """
        voters = self._voters()
        members = [MemberStatus(each.raft_id, votes=True, reachable=answers) for each, answers in voters.items()]
        is_counted = any(each.node_id == node_id and answers for each, answers in voters.items())
        if is_counted and not self._store.datastore.quorum.failure_tolerance(members):
            self._paused_until_s = self._clock.monotonic_s() + configured_lease_ms(self._store) / 1000
            await self._lift_all(but=node_id)

    async def _lift_all(self, *, but: str = "") -> list[str]:
        """Asks the nodes that may have fences, except `but`, to lift them, and waits for their confirmations.

        Leases must already be paused. Returns the names of the nodes that have not confirmed in time.
        """
        nodes = await self._store.read_in_thread("", partial(_nodes_with_fences, self._store)) - {but}
        self._unlifted |= nodes
        for node_id in nodes:
            self.prompt(node_id)
        with suppress(TimeoutError):
            async with asyncio.timeout(defaults.LEASE_PAUSE_WAIT_MS / 1000):
                await wait_until(lambda: nodes.isdisjoint(self._unlifted), self._lifted)
        return sorted(node_name(self._store, node_id) for node_id in nodes & self._unlifted)
