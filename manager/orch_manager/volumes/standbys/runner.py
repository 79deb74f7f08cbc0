"""The leader service that sends each group's snapshots to its standby node, as often as `standby` asks."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from orch_manager import background
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.task_states import unschedulable_reason
from orch_manager.state.volumes.copies import CURRENT, copy_on, node_name, usable_copies, volume_sources
from orch_manager.store.changes import Event
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.placement import suitable_targets
from orch_manager.volumes.standbys import schedule
from orch_manager.volumes.standbys.cleaner import SnapshotCleaner
from orch_manager.volumes.standbys.groups import group_of, record_failure, record_standby
from orch_manager.volumes.standbys.images import StandbyImages, UsedImage, images_of
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_manager.volumes.standbys.schedule import Attempts
from orch_manager.volumes.standbys.sending import send_snapshot
from orch_manager.volumes.standbys.stale_copies import remove_stale_copies
from orch_model.volumes.protection import pool_problem
from orch_proto import defaults
from orch_proto.backups_pb2 import LastingFailure
from orch_proto.node_pb2 import NodeCall, VolumeListCall
from orch_proto.objects_pb2 import Node, Service, Volume, VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup

_log = loggers.get("standbys")
#: The shortest time between two surveys of the copies.
_PAUSE_S: Final = 0.2
#: The longest time between two surveys, in case the system clock is changed.
_IDLE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class StandbyParts:
    """The parts of the leader that the standby service depends on."""

    registry: SessionRegistry
    broker: RelayBroker
    calls: NodeCallClient
    locks: SnapshotLocks
    cleaner: SnapshotCleaner
    image_copies: ImageCopies


@dataclass(frozen=True, slots=True)
class _Plan:
    """A group whose snapshot is due, with the nodes that could receive it."""

    group: VolumeGroup
    #: The nodes that could have its standby, or why there is none.
    suitable: list[str] | OrchError
    #: The node that has the newest standby of any of the group's volumes.
    current: str
    images: frozenset[UsedImage]
    is_on_btrfs: bool
    #: Why the tasks could not start on any of the suitable nodes now.
    placement_failure: LastingFailure | None


async def keep_standbys(parts: StandbyParts) -> None:
    """Keeps the standbys up to date while this manager leads. A new leader finds what is due in the store."""
    async with TaskGroup() as tasks:
        tasks.create_task(parts.cleaner.run(), name="snapshot-cleaner")
        await _Runner(parts, tasks).run()


class _Runner:
    def __init__(self, parts: StandbyParts, tasks: TaskGroup) -> None:
        self._parts = parts
        self._store = parts.registry.store
        self._clock = parts.registry.clock
        self._tasks = tasks
        self._images = StandbyImages(parts.registry, parts.image_copies, tasks)
        #: Full copies have their own concurrency limits, so that they never delay an increment.
        self._first_copy_limits, self._increment_limits = _ConcurrencyLimits(), _ConcurrencyLimits()
        #: The IDs of the copies on btrfs or with a standby.
        self._copy_ids: set[str] = set()
        #: The attempts by volume. The volumes of a group share one object.
        self._attempts: dict[str, Attempts] = {}
        #: The volumes whose services or nodes have changed, so that the standby's node may no longer be eligible.
        self._changed: set[str] = set()
        #: The input of `_note_changes`: the volume names of changed services up to any placeholder, and node IDs.
        self._changed_sources: set[str] = set()
        self._changed_nodes: set[str] = set()
        #: The nodes that `_clear` is asking.
        self._clearing: set[str] = set()
        self._wake = asyncio.Event()

    async def run(self) -> None:
        with self._store.watch(VolumeCopy, Volume, Node, Service, predicate=self._matters) as watch:
            self._on_event(Resync(0))

            async def follow() -> None:
                async for event in watch:
                    self._on_event(event)

            self._tasks.create_task(follow(), name="standby-changes")
            await background.repeat("standbys", self._step, self._wake, pause_s=_PAUSE_S)

    async def _step(self) -> float | None:
        return await self._start_due() if self._copy_ids else None

    # ---- what is due -------------------------------------------------------------------------------

    def _matters(self, event: Event) -> bool:
        old, new = event.old, event.new
        if event.kind is VolumeCopy:
            return _is_followed(old) or _is_followed(new)
        if not self._copy_ids:
            return False
        if isinstance(new, Service):
            return bool(new.spec.task.container.mounts) and (not isinstance(old, Service) or old.spec != new.spec)
        if isinstance(old, Node) and isinstance(new, Node):
            return _suitability(old) != _suitability(new)
        return event.kind is not Service

    def _on_event(self, event: Event | Resync) -> None:
        self._wake.set()
        if isinstance(event, Resync):
            self._copy_ids = {copy.id for copy in self._store.find(VolumeCopy, btrfs=True)}
            self._changed.update(map(_volume_of, self._copy_ids))
        elif event.kind is VolumeCopy:
            self._copy_ids.discard(event.object_id)
            if _is_followed(event.new):
                self._copy_ids.add(event.object_id)
            volume = _volume_of(event.object_id)
            if _ends_current_copy(event):
                self._parts.locks.interrupt([volume])
                self._attempts.pop(volume, None)
            self._parts.cleaner.review(volume)
        elif isinstance(event.new, Service):
            self._changed_sources.update(source.partition("{{")[0] for source in volume_sources(event.new.spec.task))
        elif event.kind is Node:
            self._changed_nodes.add(event.object_id)

    def _note_changes(self) -> None:
        """Marks the volumes whose standby node must be chosen again, because services or nodes have changed."""
        prefixes, nodes = tuple(self._changed_sources), self._changed_nodes
        self._changed_sources, self._changed_nodes = set(), set()
        if not prefixes and not nodes:
            return
        for copy in filter(None, (self._store.get(VolumeCopy, each) for each in self._copy_ids)):
            if copy.volume.startswith(prefixes) or copy.standby.node_id in nodes or copy.standby.HasField("failure"):
                self._changed.add(copy.volume)

    async def _start_due(self) -> float:
        """Starts the snapshots that are due, and returns the seconds until the next one is."""
        self._note_changes()
        leads_ms = {volume: attempts.duration_ms for volume, attempts in self._attempts.items()}
        due_ms, unwanted = await self._store.read_in_thread("", partial(self._survey, list(self._copy_ids), leads_ms))
        self._start_clearing(unwanted)
        self._attempts = {volume: each for volume, each in self._attempts.items() if volume in due_ms}
        self._changed &= due_ms.keys()
        wait_s = _IDLE_S
        seen: set[str] = set()
        for volume in sorted(due_ms, key=due_ms.__getitem__):
            attempts = self._attempts.get(volume) or Attempts()
            until_due_s = (due_ms[volume] - self._clock.unix_ms()) / 1000
            until_retry_s = attempts.retry_at_s - self._clock.monotonic_s()
            left_s = until_retry_s if attempts.failures else until_due_s
            if left_s > 0 and volume not in self._changed:
                wait_s = min(wait_s, left_s)
            elif not self._parts.locks.are_free([volume]):
                wait_s = min(wait_s, 1)
            elif volume not in seen:
                seen.update(await self._start(volume, is_due=left_s <= 0))
                wait_s = min(wait_s, max(left_s, 1))
        return wait_s

    def _start_clearing(self, copy_ids: Collection[str]) -> None:
        """Starts to drop the standbys of some copies. Each node has its own task, so a hang delays no snapshot."""
        by_node = defaultdict(list)
        for copy_id in copy_ids:
            by_node[copy_id.partition("/")[0]].append(copy_id)
        for node_id in by_node.keys() - self._clearing:
            self._clearing.add(node_id)
            self._tasks.create_task(self._clear(node_id, by_node[node_id]), name="standby-removal")

    async def _clear(self, node_id: str, copy_ids: Collection[str]) -> None:
        """Removes the standbys of a node's copies from the store. After an error, the next survey retries."""
        try:
            with CancellationGuard():
                if on_disk := [copy_id for copy_id in copy_ids if await self._is_on_disk(copy_id)]:
                    await self._write("cannot remove a standby", partial(_clear_standbys, on_disk))
        except OrchError as error:
            _log.warning("standby.planning_failed", reason=error)
        except Exception as error:  # the next leader would fail on the same state
            background.report_error("standbys", error)
        self._clearing.discard(node_id)

    async def _is_on_disk(self, copy_id: str) -> bool:
        """Returns whether a copy's node still finds its data.

        A node that is up may have lost its pool, and the standby is then the only data left.
        """
        node_id, _, volume = copy_id.partition("/")
        try:
            listing = await self._parts.calls.ask(node_id, NodeCall(volume_list=VolumeListCall(name=volume)))
        except OrchError:
            return False
        return any(each.name == volume and not each.is_missing for each in listing.volume_list.volumes)

    def _survey(self, copy_ids: list[str], leads_ms: dict[str, int]) -> tuple[dict[str, int], list[str]]:
        """Returns when each volume is due, and the IDs of the copies whose standby is no longer wanted."""
        now_ms = self._clock.unix_ms()
        copies = list(filter(None, (self._store.get(VolumeCopy, each) for each in copy_ids)))
        times = ((copy, schedule.due_ms(self._store, copy, now_ms, leads_ms.get(copy.volume, 0))) for copy in copies)
        unwanted = [copy.id for copy in copies if schedule.is_standby_unwanted(self._store, copy)]
        return {copy.volume: due_ms for copy, due_ms in times if due_ms is not None}, unwanted

    def _plan(self, volume: str) -> _Plan:
        reader = self._store
        group = group_of(reader, volume)
        copies = [copy for each in group.volumes for copy in usable_copies(reader, each)]
        standby = max((copy.standby for copy in copies), key=lambda each: each.snapshot_id, default=VolumeStandby())
        suitable: list[str] | OrchError
        placement_failure = None
        try:
            schedule.require_no_outage(reader, _what(group), standby, self._clock.unix_ms())
            suitable, placement_failure = self._suitable_nodes(group)
        except OrchError as error:
            suitable = error
        is_on_btrfs = all(copy.is_subvolume for copy in copies)
        images = images_of(reader, group.volumes, group.node_id)
        return _Plan(group, suitable, standby.node_id, images, is_on_btrfs, placement_failure)

    def _suitable_nodes(self, group: VolumeGroup) -> tuple[list[str], LastingFailure | None]:
        """Returns the nodes that could have a group's standby, and a warning if none has room for the tasks.

        A node without room is better than none: room can still be made after an outage, but a standby cannot.
        """
        find = partial(suitable_targets, self._store, _what(group), group.volumes, group.node_id, for_standby=True)
        try:
            return find(needs_room=True), None
        except FailedPrecondition as error:
            advice = "the snapshots continue, but after a failover the tasks would wait; make room there, or add a node"
            return find(needs_room=False), LastingFailure(why=error.why[: defaults.EVENT_OUTPUT_BYTES], advice=advice)

    async def _start(self, volume: str, *, is_due: bool) -> Collection[str]:
        """Starts a snapshot if a volume's group is due or needs another standby node. Returns the group's volumes."""
        self._changed.discard(volume)
        try:
            plan = await self._store.read_in_thread("", partial(self._plan, volume))
        except OrchError:  # it has changed since the survey
            return ()
        group = plan.group
        # A move, or the conversion of another volume of the group, comes first.
        if not plan.is_on_btrfs or not group.is_current(self._store) or not self._parts.locks.are_free(group.volumes):
            return group.volumes
        self._changed.difference_update(group.volumes)
        attempts = self._attempts.get(volume) or Attempts()
        self._attempts.update(dict.fromkeys(group.volumes, attempts))
        target = ""
        if not isinstance(plan.suitable, OrchError):
            given_up = attempts.given_up(self._clock.unix_ms())
            # A standby gets all the data, so a node must not attract it by merely claiming to have snapshots.
            copies = filter(
                None, (copy_on(self._store, volume, each) for each in self._parts.cleaner.nodes_with_snapshots(volume))
            )
            nodes_with_snapshots = [copy.node_id for copy in copies if not copy.is_unconfirmed]
            target = schedule.choose_node(plan.suitable, plan.current, nodes_with_snapshots, given_up)
            if target in given_up:  # all have failed, so each gets another chance
                attempts.failing_since_ms.clear()
            self._images.request(target, plan.images)
        if is_due or target != (attempts.target if attempts.failures else group.standby.node_id):
            attempts.target = target
            task = self._tasks.create_task(self._attempt(plan, target, attempts), name="standby")
            self._parts.locks.give_to(task, group.volumes)
        return group.volumes

    # ---- one attempt -------------------------------------------------------------------------------

    async def _attempt(self, plan: _Plan, target: str, attempts: Attempts) -> None:
        try:
            with CancellationGuard():
                if isinstance(plan.suitable, OrchError):
                    await self._record_failure(plan.group, plan.suitable, attempts)
                elif failure := await self._send(plan, target, attempts):
                    await self._record_failure(plan.group, failure, attempts)
        except Exception as error:  # nothing is on record, so the snapshot is still due
            attempts.add_failure(self._clock.monotonic_s(), plan.group.standby_period_ms)
            background.report_error("standbys", error)
        self._wake.set()

    async def _send(self, plan: _Plan, target: str, attempts: Attempts) -> OrchError | None:
        """Sends a snapshot and stores it as the standby. Returns the error if a node has failed."""
        group = plan.group
        is_first = target != group.standby.node_id or attempts.in_full
        streams = TransferStreams(self._parts.registry, self._parts.broker)
        async with (self._first_copy_limits if is_first else self._increment_limits).take(group.node_id, target):
            if not group.is_current(self._store):
                return None
            self._parts.cleaner.note(group.node_id, group.volumes)
            self._parts.cleaner.note(target, group.volumes)
            try:
                standby = await streams.run_unattended(send_snapshot(streams, group, target, in_full=attempts.in_full))
            except OrchError as error:
                if streams.failed_node == node_name(self._store, target):
                    attempts.add_refusal(target, error, self._clock.unix_ms())
                return error
        if failure := plan.placement_failure or self._images.failure(target, plan.images):
            standby.failure.CopyFrom(failure)
            standby.failure.since_unix_ms = group.standby.failure.since_unix_ms or standby.taken_at_unix_ms
        await self._write(_what(group), partial(record_standby, group=group, standby=standby))
        duration_ms = self._clock.unix_ms() - standby.taken_at_unix_ms
        following = Attempts(duration_ms=0 if is_first else duration_ms)
        if failure is not None:
            following.target, following.failures = target, attempts.failures
            following.add_failure(self._clock.monotonic_s(), group.standby_period_ms)
        self._attempts.update(dict.fromkeys(group.volumes, following))
        _log.debug("standby.sent", volumes=list(group.volumes), node=target, ms=duration_ms)
        await remove_stale_copies(self._store, self._parts.calls, group.volumes)
        return None

    async def _record_failure(self, group: VolumeGroup, error: OrchError, attempts: Attempts) -> None:
        _log.warning("standby.failed", volumes=list(group.volumes), reason=error)
        limit = defaults.EVENT_OUTPUT_BYTES
        # The advice for a lost connection is to repeat a command.
        advice = (
            "orch tries again when the node is ready: orch node ls" if isinstance(error, Unavailable) else error.advice
        )
        failure = LastingFailure(why=(error.why or error.what)[:limit], advice=advice[:limit])
        await self._write(_what(group), partial(record_failure, group=group, failure=failure))
        attempts.add_failure(self._clock.monotonic_s(), group.standby_period_ms)

    async def _write(self, what: str, write: Callable[[Transaction], None]) -> None:
        with translate_errors(what):
            await self._store.update(write, reason="standby")


class _ConcurrencyLimits:
    """Limits the concurrent transfers of snapshots, so that one slow node cannot use up the permits of the others."""

    def __init__(self) -> None:
        per_node = defaults.STANDBY_SENDS_PER_NODE
        self._between: dict[tuple[str, str], asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, per_node))
        self._sending: dict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, per_node + 1))
        self._receiving: dict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, 2 * per_node))
        self._all = asyncio.Semaphore(defaults.STANDBY_SENDS)

    @asynccontextmanager
    async def take(self, source: str, target: str) -> AsyncIterator[None]:
        async with self._between[source, target], self._sending[source], self._receiving[target], self._all:
            yield


def _is_followed(item: object) -> bool:
    return isinstance(item, VolumeCopy) and (item.is_subvolume or item.HasField("standby"))


def _ends_current_copy(event: Event) -> bool:
    """Returns whether an event removes, loses or replaces a current copy, so that its transfer is pointless."""
    old, new = event.old, event.new
    if not isinstance(old, VolumeCopy) or old.state != CURRENT:
        return False
    return not isinstance(new, VolumeCopy) or (new.state, new.generation) != (old.state, old.generation)


def _volume_of(copy_id: str) -> str:
    return copy_id.partition("/")[2]


def _suitability(node: Node) -> tuple[object, ...]:
    return node.spec, unschedulable_reason(node), pool_problem(node), node.description.engine


def _what(group: VolumeGroup) -> str:
    return f"cannot update the standby of {', '.join(group.volumes)}"


def _clear_standbys(copy_ids: Collection[str], transaction: Transaction) -> None:
    for stored in filter(None, (transaction.get(VolumeCopy, each) for each in copy_ids)):
        if transaction.has_room() and schedule.is_standby_unwanted(transaction, stored):
            copy = copy_of(stored)
            copy.ClearField("standby")
            transaction.update(copy)
