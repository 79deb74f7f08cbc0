"""The main loop of a manager on etcd, which follows the log, stands for election and leads.

A leader applies an entry when etcd confirms its write, whereas a follower applies the entries that it reads from the
log. A confirmation can arrive after the leadership has ended, so two independent asyncio tasks could apply the same
entry twice. A single task therefore either follows or leads, and stops the writer before it follows again.

Watches can miss changes or hang, so the task decides who leads only from linearizable reads of the meta keys (a
`View`).
"""

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import Coroutine
from typing import Any

from orch_consensus.datastore import LeadershipChange, Member, Observer, Suffrage, term_after_restore
from orch_consensus.errors import DatastoreFull, ExternalDatastoreError, FatalError, NotLeader, Removed
from orch_consensus.exit_watch import wait_for_exit
from orch_consensus.leadership import LeadershipFeed
from orch_etcd.applied_state import AppliedState
from orch_etcd.connection import EtcdConnection
from orch_etcd.errors import LeadershipLost, LogRewound
from orch_etcd.isolation import wait_for_isolation
from orch_etcd.keyspace import end_of
from orch_etcd.lease import Lease
from orch_etcd.shared_state import Leader, View
from orch_etcd.writer import EtcdOptions, Writer
from orch_proto import defaults
from orch_proto import etcd_pb2 as etcd
from orch_rpc.addresses import parse_address
from orch_support import loggers

_log = loggers.get("etcd")
#: How often the meta keys are polled, in case the watch misses a change.
_POLL_S = 1.0
_RETRY_S = 0.25
#: How long a leader has to answer a probe if its host refuses connections from most managers.
_PROBE_S = 0.02
#: How long a leader has to answer a probe if its host refuses only a minority, which suggests a firewall. The embedded
#: datastore tolerates a stall of the same length.
_MINORITY_PROBE_S = defaults.RAFT_ELECTION_MS / 1000
_SNAPSHOT_RETRY_S = 10.0
#: A snapshot is due at the latest when the entries since the last snapshot take up etcd's quota divided by this.
_QUOTA_SHARE = 8
#: How many records from the watch are buffered. If more arrive, the dropped records are read from etcd instead.
_WATCHED_RECORDS = 64


class Coordinator:
    """Runs this manager's role on etcd: it follows the log, stands for election and leads if elected.

    It also announces leadership changes and resolves read barriers.
    """

    def __init__(
        self,
        connection: EtcdConnection,
        local: AppliedState,
        feed: LeadershipFeed,
        options: EtcdOptions,
        observer: Observer,
    ) -> None:
        self._connection = connection
        self._local = local
        self._options = options
        self._observer = observer
        self.lease = Lease(connection.client, options.lease_s)
        self._feed = feed
        self.leadership = LeadershipChange(0, is_leader=False, leader_id=None)
        feed.publish(self.leadership)
        #: The latest meta keys, or None while etcd cannot be read.
        self.view: View | None = None
        self.problem: ExternalDatastoreError | None = None
        #: The writer of the current term while this manager leads, and None otherwise.
        self.writer: Writer | None = None
        #: Set once this manager is leading or following, or has found that it cannot use etcd.
        self.has_started = asyncio.Event()
        self._wake = asyncio.Event()
        self._applied = asyncio.Event()
        self._refresh_at_s = 0.0
        self._readers: list[asyncio.Future[int]] = []
        self._is_first_view = True
        self._led_term = 0
        self._snapshot_index = 0

    async def run(self) -> None:
        """Follows and leads until cancelled. While etcd is unusable, it sets `problem` and keeps retrying.

        Raises:
            FatalError: The process must exit.
        """
        while True:
            try:
                keys = (await self._connection.open()).keys
                watch = self._connection.client.watch(keys.meta, keys.written, lambda _: self.refresh())
                await run_together(watch, self._follow_and_lead())
            except ExternalDatastoreError as error:
                if self.problem is None or self.problem.reason != error.reason:
                    _log.error("etcd.unusable", reason=error)
                self.problem = error
                self.view = None
                self._announce(None)
                self.fail_readers(error)
                self.has_started.set()
                await asyncio.sleep(_RETRY_S)

    def refresh(self) -> None:
        """Makes the main loop read the meta keys from etcd now, instead of at its next poll."""
        self._refresh_at_s = 0.0
        self._wake.set()

    def request_read(self) -> asyncio.Future[int]:
        """Starts a read barrier, and returns a future for its result.

        The future resolves to the applied index once this manager has applied everything that was committed before the
        call.
        """
        self._readers.append(asyncio.get_running_loop().create_future())
        self.refresh()
        return self._readers[-1]

    def fail_readers(self, error: Exception) -> None:
        """Fails all pending read barriers with this error."""
        readers, self._readers = self._readers, []
        for reader in readers:
            if not reader.done():
                reader.set_exception(error)

    async def _follow_and_lead(self) -> None:
        while True:
            leader = await self._follow()
            with contextlib.suppress(LeadershipLost):
                await self._lead(leader)

    # ---- following -------------------------------------------------------------------------------

    async def _follow(self) -> Leader:
        """Follows the log until this manager has been elected and has caught up, and returns it as the leader."""
        state = self._connection.state
        records = deque[etcd.KeyValue](maxlen=_WATCHED_RECORDS)

        def watched(items: list[etcd.KeyValue]) -> None:
            records.extend(item for item in items if item.value)
            self._wake.set()
            if not items:  # An empty list means that the watch has just started, and may have missed changes.
                self.refresh()

        async def follow() -> Leader:
            self.refresh()
            while True:
                await self._wait_for_work()
                items = [records.popleft() for _ in range(len(records))]
                await self._local.apply_encrypted(state, items)
                self._check_membership()
                has_gap = bool(items) and items[-1].key > state.keys.record(self._local.applied.index)
                if has_gap or self._is_refresh_due():
                    leader = await self._follow_once()
                    if leader is not None:
                        return leader

        watch = state.client.watch(state.keys.log, end_of(state.keys.log), watched)
        leader: Leader = await run_together(watch, self._watch_leader(), follow())
        return leader

    async def _follow_once(self) -> Leader | None:
        """Runs one iteration as a follower: catches up with etcd, and stands for election if necessary.

        Returns the leader if that is this manager and it may start to lead, and None otherwise.
        """
        readers = len(self._readers)
        view = await self._read_view()
        await self._local.catch_up(self._connection.state, view)
        self._check_membership()
        former_lease_id = view.alive.get(self._connection.member.raft_id) if self._is_first_view else None
        self._is_first_view = False
        if former_lease_id:
            # This lease belongs to this manager's previous process. We hold the lock on the state directory, so that
            # process has exited.
            await self._connection.client.revoke_lease(former_lease_id)
            self.refresh()
            return None
        await self._register(view)
        self.problem = None
        leader = view.leader
        is_own = leader is not None and leader.raft_id == self._connection.member.raft_id
        # etcd's term goes back when etcd is restored from a backup. Agents reject that older term, so an election must
        # replace even a live leader.
        is_rewound = view.term < self._connection.member.term
        holds_lease = leader is not None and leader.lease_id == self.lease.id
        if holds_lease and not self._is_voter():
            await self.lease.revoke()  # This member may not lead, so it frees the leader's key for a voter.
            self.refresh()
            return None
        # Never lead the same term twice, because a delayed write from the first time may still reach etcd.
        is_fresh_term = not is_rewound and view.term > self._led_term
        if holds_lease and is_fresh_term and self._may_lead():
            return leader
        self._announce(None if is_own else leader)
        self._release_readers(readers)
        needs_election = leader is None or holds_lease or is_rewound
        if needs_election and self._may_lead():
            with contextlib.suppress(DatastoreFull):
                await self.elect(view, self._connection.member.raft_id, self.lease.id)
                return None
        self.has_started.set()
        return None

    async def _register(self, view: View) -> None:
        """Obtains a lease for this manager and lists it as alive in etcd, if either is missing.

        Nothing is done while etcd is full.
        """
        raft_id = self._connection.member.raft_id
        with contextlib.suppress(DatastoreFull):
            if not self.lease.id:
                await self.lease.grant()
            if raft_id not in view.alive:
                await self._connection.state.register(raft_id, self.lease.id)

    async def elect(self, view: View, raft_id: int, lease_id: int, *conditions: etcd.Compare) -> None:
        """Makes a manager the leader in a new term, unless there has been an election since `view` was read.

        The leader's key is attached to `lease_id`, which is that manager's lease. Any extra `conditions` must hold too.
        The next view shows whether the election succeeded.
        """
        seen = self._connection.member.term
        term = view.term + 1 if view.term >= seen else term_after_restore(seen, time.time())
        self._observer.election_started()
        await self._connection.state.elect(view, Leader(raft_id, term, lease_id), *conditions)
        self.refresh()

    async def _watch_leader(self) -> None:
        """Watches the current leader's address, and tries to take over as soon as its process has exited."""
        while True:
            announced = self.leadership
            leader = self.view.leader if self.view is not None and announced.leader_id else None
            member = self._local.membership.find(leader.raft_id) if leader is not None else None
            changed = self._wait_for_change(announced)
            if leader is None or member is None:
                await changed
            elif member.address:
                replaced = self._replace_after_exit(leader, member.address)
                await run_together(changed, self._wait_for_new_address(member), replaced)
            else:
                await run_together(changed, self._wait_for_new_address(member))

    async def _wait_for_new_address(self, member: Member) -> None:
        while self._local.membership.find(member.raft_id) == member:  # noqa: ASYNC110  # too rare for an event
            await asyncio.sleep(_POLL_S)

    async def _wait_for_change(self, announced: LeadershipChange) -> None:
        async for change in self._feed.watch():
            if change is not announced:
                return

    async def _replace_after_exit(self, leader: Leader, address: str) -> None:
        location = parse_address(address)
        await wait_for_exit(location.host, location.port)
        _log.info("etcd.leader_refuses_connections", leader=f"{leader.raft_id:x}")
        view = self.view
        raft_id = self._connection.member.raft_id
        if view is not None and view.leader == leader and self._may_lead():
            with contextlib.suppress(ExternalDatastoreError):
                # A firewall can refuse connections too, so first write a probe key, which a live leader answers by
                # deleting it.
                no_answer_condition = await self._connection.state.probe(leader, raft_id)
                for _ in range(math.ceil(_MINORITY_PROBE_S / _PROBE_S)):
                    await asyncio.sleep(_PROBE_S)
                    if self._is_suspected_by_majority():
                        break
                # etcd checks the condition in the transaction of the election, which fails if the leader has answered.
                await self.elect(view, raft_id, self.lease.id, no_answer_condition)

    def _is_suspected_by_majority(self) -> bool:
        """Returns whether a majority of the running voters suspect that the leader has exited.

        A voter counts as suspecting if its probe is unanswered. The total of running voters includes the leader.
        """
        if self.view is None:
            return False
        running = {voter.raft_id for voter in self._local.membership.voters} & self.view.alive.keys()
        return 2 * len(running & self.view.prober_ids) > len(running)

    # ---- leading ---------------------------------------------------------------------------------

    async def _lead(self, leader: Leader) -> None:
        """Acts as the leader for one term.

        This never returns normally: it raises `LeadershipLost` or `ExternalDatastoreError` when the term ends.
        """
        self._led_term = leader.term
        writer = self.writer = Writer(self._connection.state, self._local, leader, self._observer, self._on_applied)
        self._announce(leader)
        self.has_started.set()
        reason = "this manager lost its leadership"
        try:
            await run_together(
                writer.run(self._options.max_proposal_bytes),
                self._confirm_leadership(writer),
                self._save_snapshots(writer),
                self._wait_for_lease_end(),
                self._transfer_leadership_when_isolated(leader),
            )
        except ExternalDatastoreError as error:
            reason = error.reason
            raise
        except LeadershipLost:
            if not self.lease.remaining_s:
                reason = "this manager could not renew its lease in etcd (see orch doctor etcd)"
            raise
        finally:
            self.writer = None
            self._announce(None)
            self._local.proposals.drop_in_flight(reason)
            self._local.proposals.refuse_waiting(NotLeader(None, leader.raft_id))

    async def _confirm_leadership(self, writer: Writer) -> None:
        """Keeps checking in etcd that this manager is still the leader, and raises `LeadershipLost` if not.

        After each successful check, it answers the followers' probes and resolves the pending read barriers.
        """
        state, leader = self._connection.state, writer.leader
        if self._readers:
            self.refresh()
        while True:
            await self._wait_for_work()
            readers = len(self._readers)
            view = await self._read_view()
            if view.leader != leader or not self._is_voter():
                await writer.wait_idle()
                raise LeadershipLost
            if view.prober_ids:
                await state.answer_probes()
            await self._register(view)
            # After a timeout, try again with the next view, in which the log may end at a different index.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    while readers and self._local.applied.index < view.last_index:
                        self._applied.clear()  # The last write is committed, but its confirmation has not arrived yet.
                        await self._applied.wait()
                self._release_readers(readers)

    async def _transfer_leadership_when_isolated(self, leader: Leader) -> None:
        def followers() -> list[Member]:
            alive = self.view.alive if self.view is not None else {}
            other_ids = alive.keys() - {leader.raft_id}
            return [voter for voter in self._local.membership.voters if voter.raft_id in other_ids]

        while True:
            successor = (await wait_for_isolation(followers)).raft_id
            _log.warning("etcd.leader_isolated", successor=f"{successor:x}")
            if self.view is not None and self.view.leader == leader:
                with contextlib.suppress(DatastoreFull):
                    await self.elect(self.view, successor, self.view.alive[successor])

    async def _wait_for_lease_end(self) -> None:
        while remaining_s := self.lease.remaining_s:  # noqa: ASYNC110  # each renewal moves the deadline
            await asyncio.sleep(remaining_s)
        raise LeadershipLost

    async def _save_snapshots(self, writer: Writer) -> None:
        applied, options = self._local.applied, self._options
        while True:
            self._applied.clear()
            await self._applied.wait()
            limit_bytes = options.snapshot_every_bytes
            if quota_share := self._connection.monitor.quota_bytes // _QUOTA_SHARE:  # 0 if the quota is unknown
                limit_bytes = min(limit_bytes, quota_share)
            is_due = applied.bytes_since_snapshot >= limit_bytes
            if is_due or applied.index - self._snapshot_index >= options.snapshot_every_entries:
                self._snapshot_index = applied.index
                applied.bytes_since_snapshot = 0
                if not await writer.save_snapshot(compact=not self._connection.access.spec.skip_compaction):
                    # Make a snapshot due again as soon as an entry is applied after the pause.
                    self._snapshot_index = -options.snapshot_every_entries
                    await asyncio.sleep(_SNAPSHOT_RETRY_S)

    def _on_applied(self) -> None:
        self._applied.set()
        self._check_membership()
        if not self._is_voter():
            self.refresh()

    # ---- both roles ------------------------------------------------------------------------------

    async def _wait_for_work(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self._refresh_at_s):
                await self._wake.wait()
        self._wake.clear()

    def _is_refresh_due(self) -> bool:
        return asyncio.get_running_loop().time() >= self._refresh_at_s

    async def _read_view(self) -> View:
        self._refresh_at_s = asyncio.get_running_loop().time() + _POLL_S
        applied = self._local.applied
        applied_before = applied.index
        view = await self._connection.state.view()
        if view.last_index < applied_before:
            raise LogRewound
        if self.writer is None:
            # A follower counts entries and bytes from the leader's last snapshot, so that the next snapshot is on time
            # if the follower takes over.
            if self.view is not None and view.snapshot != self.view.snapshot:
                applied.bytes_since_snapshot = 0
            self._snapshot_index = view.snapshot.meta.index
        self.view = view
        self._connection.saw_term(view.term)
        return view

    def _release_readers(self, count: int) -> None:
        """Resolves the oldest `count` read barriers with the applied index.

        The caller passes the number of barriers that were pending before it read its last view, because later barriers
        need a newer view.
        """
        for reader in self._readers[:count]:
            if not reader.done():
                reader.set_result(self._local.applied.index)
        del self._readers[:count]

    def _check_membership(self) -> None:
        if self._connection.member.raft_id in self._local.membership.removed_ids:
            raise Removed(self._connection.member.raft_id)

    def _is_voter(self) -> bool:
        member = self._local.membership.find(self._connection.member.raft_id)
        return member is not None and member.suffrage is Suffrage.VOTER

    def _may_lead(self) -> bool:
        return self._is_voter() and bool(self.lease.remaining_s)

    def _announce(self, leader: Leader | None) -> None:
        term = self.view.term if self.view is not None else self.leadership.term
        change = LeadershipChange(term, is_leader=self.writer is not None, leader_id=leader.raft_id if leader else None)
        if change != self.leadership:
            _log.info("etcd.leader_changed", term=term, leader=f"{leader.raft_id:x}" if leader else "none")
            self.leadership = change
            self._feed.publish(change)


async def run_together(*coroutines: Coroutine[Any, Any, Any]) -> Any:
    """Runs coroutines concurrently until the first one ends, and then cancels the rest.

    Returns the result of that first coroutine, or raises its exception. A `FatalError` from any of the coroutines takes
    precedence.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    # A fatal error must not be lost because another coroutine ended at the same time.
    for outcome in outcomes:
        if isinstance(outcome, FatalError):
            raise outcome
    return done.pop().result()
