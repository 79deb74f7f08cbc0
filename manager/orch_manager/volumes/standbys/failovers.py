"""The leader service that switches a volume to its standby when its lease has ended. See decision 108."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.dispatcher.leases import Leases, has_failover
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.backups import volumes_of_records
from orch_manager.state.volumes.copies import copies_of, node_name
from orch_manager.state.volumes.fencing import unfenceable_volumes
from orch_manager.state.volumes.protection import configured_lease_ms, has_enough_managers, has_standby
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.placement import failover_obstacle
from orch_manager.volumes.standbys.groups import group_of
from orch_proto import defaults
from orch_proto.control_pb2 import FailoverTrouble
from orch_proto.objects_pb2 import Node, Volume, VolumeCopy
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup
from orch_support.units import format_duration_ms

_log = loggers.get("leases")
#: How often the leases are checked, which is several times between two renewals.
_CHECK_S: Final = defaults.LEASE_MS / defaults.LEASE_RENEWALS / 2 / 1000
#: How often the checks of a failover run for healthy nodes. With very many volumes, the pause grows to this multiple of
#: the time that the checks took.
_PREDICTION_PERIOD_S: Final = 5.0
_PREDICTION_REST: Final = 20


def refusal_reason(reader: StoreReader, group: VolumeGroup, ended_unix_ms: int) -> str:
    """Returns why a group must not fail over automatically if its leases end at a time, or an empty string."""
    for copy in group.copies:
        if not has_failover(reader, copy):
            return f"{copy.volume} is in the same group, and has no failover"
    standby = group.standby
    target = reader.get(Node, standby.node_id)
    if not standby.snapshot_id or target is None:
        return "it has no standby"
    if not node_is_up(target):
        return f"its standby is on {node_name(reader, target.id)}, which is down"
    allowed_ms = min(each.failover.max_loss_ms for each in group.policies)
    loss_ms = ended_unix_ms - standby.taken_at_unix_ms
    if loss_ms > allowed_ms and not standby.is_final:
        return (
            f"the writes of up to {format_duration_ms(loss_ms - loss_ms % 1000 + 1000)} would be missing, "
            f"and max_loss is {format_duration_ms(allowed_ms)}"
        )
    return ""


class AutomaticFailovers:
    """Fails volumes over when their leases have expired, and reports those that could not fail over.

    Args:
        store: the cluster state.
        leases: knows when each lease ends.
        fail_over: switches a volume's group to a snapshot, given the volume's name and the snapshot's ID.
        cancel_operations: cancels the operations that have locked some volumes.
        clock: the time source.
    """

    def __init__(
        self,
        store: Store,
        leases: Leases,
        fail_over: Callable[[str, str], Awaitable[object]],
        cancel_operations: Callable[[Sequence[str]], Awaitable[object]],
        clock: Clock,
    ) -> None:
        self._store = store
        self._leases = leases
        self._fail_over = fail_over
        self._cancel_operations = cancel_operations
        self._clock = clock
        #: The volumes that would not fail over now. It is replaced, never changed, so threads may read it.
        self.troubles: Sequence[FailoverTrouble] = ()
        self._running: set[str] = set()
        #: Why the last attempt failed, and since when each copy has lacked a lease, by the copy's ID.
        self._failures: dict[str, str] = {}
        self._unleased_since_s: dict[str, float] = {}
        #: What would prevent each volume's failover if its node died now, and when to work that out again.
        self._predicted: dict[str, str] = {}
        self._prediction_due_s = 0.0
        self._step_due_s = math.inf

    async def run(self) -> None:
        """Checks the leases periodically until it is cancelled. It sleeps while no volume has `failover`."""
        try:
            with closing(self._store.signal(Volume)) as signal:
                async with TaskGroup() as tasks:
                    await background.repeat("failovers", partial(self._step, tasks), signal.wake, pause_s=_CHECK_S)
        finally:
            self.troubles = ()
            self._running.clear()
            self._failures.clear()
            self._unleased_since_s.clear()
            self._predicted, self._prediction_due_s = {}, 0.0
            self._step_due_s = math.inf

    async def _step(self, tasks: TaskGroup) -> float | None:
        late_s = self._clock.monotonic_s() - self._step_due_s
        self._step_due_s = math.inf
        if late_s > configured_lease_ms(self._store) / 1000 / 2:
            self._leases.restart_waits()  # This process was suspended, so the nodes could not renew their leases.
        on_btrfs = self._store.find(Volume, btrfs=True)  # `failover` requires `standby`
        records = [each for each in on_btrfs if each.spec.HasField("failover")]
        await self._examine(records, tasks)
        if not records:
            return None
        self._step_due_s = self._clock.monotonic_s() + _CHECK_S
        return _CHECK_S

    def _copies(self, records: Sequence[Volume]) -> list[VolumeCopy]:
        volumes = volumes_of_records(self._store, *records)
        return [copy for name in volumes for copy in copies_of(self._store, name) if has_failover(self._store, copy)]

    async def _examine(self, records: Sequence[Volume], tasks: TaskGroup) -> None:
        """Offers missing leases, starts the failovers that are due, and updates `troubles`.

        There can be thousands of copies, so it yields to the event loop between them. A copy may change meanwhile,
        which is why `_is_silent` reads it again.
        """
        copies = await self._store.read_in_thread("", partial(self._copies, records)) if records else []
        if copies and self._prediction_due_s <= self._clock.monotonic_s():
            self._leases.unfenceable = await self._store.read_in_thread("", partial(unfenceable_volumes, self._store))
            self._prediction_due_s = math.inf
            tasks.create_task(self._predict([copy.volume for copy in copies]), name="failover-checks")
        now_s = self._clock.monotonic_s()
        since_s = self._unleased_since_s
        self._unleased_since_s = {copy.id: since_s.get(copy.id, now_s) for copy in copies if not copy.is_leased}
        ended = {copy.id for copy in copies if copy.is_leased and not self._leases.wait_s([copy])}
        self._failures = {key: why for key, why in self._failures.items() if key in ended}
        for copy in {copy.node_id: copy for copy in copies if self._awaits_lease(copy)}.values():
            self._leases.offer(copy)  # one prompt covers all copies of a node
        troubles = []
        decided: dict[str, str] = {}
        for copy in copies:
            await asyncio.sleep(0)
            is_silent = copy.id in ended or (not copy.is_leased and not self._is_up(copy))
            why = self._leases.fencing_problem(copy.volume)
            if not why and is_silent:
                why = await self._start_failover(copy, tasks, decided)
            elif not why:
                why = self._why_unleased(copy, now_s) or self._predicted.get(copy.volume, "")
            if why:
                trouble = FailoverTrouble(volume=copy.volume, node_id=copy.node_id, why=why, is_due=is_silent)
                trouble.has_lease_ended = copy.id in ended
                trouble.standby_node_id = copy.standby.node_id if has_standby(self._store, copy) else ""
                troubles.append(trouble)
        self.troubles = troubles

    async def _predict(self, volumes: Sequence[str]) -> None:
        """Runs the checks of a failover for each group, so that status can warn while the node is still healthy."""
        started_s = self._clock.monotonic_s()
        predicted: dict[str, str] = {}
        try:
            for volume in volumes:
                if volume not in predicted:
                    with suppress(OrchError), CancellationGuard():  # The volume has changed since it was listed.
                        predicted |= await self._predict_group(volume)
        except Exception as error:  # A faulty check must not stop the real failovers.
            background.report_error("failovers", error)
        self._predicted = predicted
        now_s = self._clock.monotonic_s()
        self._prediction_due_s = now_s + max(_PREDICTION_PERIOD_S, _PREDICTION_REST * (now_s - started_s))

    async def _predict_group(self, volume: str) -> dict[str, str]:
        group = await self._store.read_in_thread("failover checks", partial(group_of, self._store, volume))
        if not group.standby.snapshot_id:
            return dict.fromkeys(group.volumes, "")  # Status reports a missing standby as a problem of its own.
        why = self._refusal(group)
        if not why:
            check = partial(failover_obstacle, self._store, group.volumes, group.node_id, group.standby.node_id)
            why = await self._store.read_in_thread("failover checks", check)
        return dict.fromkeys(group.volumes, why)

    def _refusal(self, group: VolumeGroup) -> str:
        """Returns why a group must not fail over automatically if its leases are not renewed again."""
        now_s = self._clock.monotonic_s()
        ended_s = max((self._leases.ends_s(copy) for copy in group.copies if copy.is_leased), default=now_s)
        return refusal_reason(self._store, group, self._clock.unix_ms() - round(1000 * (now_s - ended_s)))

    def _awaits_lease(self, copy: VolumeCopy) -> bool:
        return not copy.is_leased and not self._leases.fencing_problem(copy.volume)

    def _is_up(self, copy: VolumeCopy) -> bool:
        return node_is_up(self._store.get(Node, copy.node_id))

    def _why_unleased(self, copy: VolumeCopy, now_s: float) -> str:
        """Returns why a copy on a working node has no lease, or an empty string.

        A short time without a lease is normal while orchd restarts or the managers migrate, and is not reported.
        """
        if not has_enough_managers(self._store):
            return f"the cluster has fewer than {defaults.FAILOVER_MANAGERS} managers"
        if now_s - self._unleased_since_s.get(copy.id, now_s) > defaults.LEASE_MS / 1000:
            return f"{node_name(self._store, copy.node_id)} has not set up its lease"
        return ""

    async def _start_failover(self, copy: VolumeCopy, tasks: TaskGroup, decided: dict[str, str]) -> str:
        """Starts the failover of a copy's group if it is due, and returns what prevents it or an empty string.

        `decided` collects this round's reasons by volume, so that each group is searched once.
        """
        if copy.volume in self._running or copy.lock.is_failover or self._leases.was_withheld(copy.volume):
            return self._failures.get(copy.id, "")
        if copy.volume not in decided:
            try:
                group = await self._store.read_in_thread("", partial(group_of, self._store, copy.volume))
            except OrchError as error:
                return error.why
            is_silent = self._is_silent(group)
            why = (self._lease_refusal(group) or self._refusal(group)) if is_silent else ""
            decided.update(dict.fromkeys(group.volumes, why))
            if is_silent and not why and self._running.isdisjoint(group.volumes):
                self._running.update(group.volumes)
                tasks.create_task(self._attempt(copy, group), name="failover")
        return decided[copy.volume] or self._failures.get(copy.id, "")

    def _is_silent(self, group: VolumeGroup) -> bool:
        """Returns whether a group has no valid lease. If it has changed since the search, the next round decides."""
        copies = [self._store.get(VolumeCopy, copy.id) or VolumeCopy() for copy in group.copies]
        is_unchanged = VolumeGroup.from_copies(self._store, copies) == group
        return is_unchanged and not self._leases.wait_s(copy for copy in copies if copy.is_leased)

    def _lease_refusal(self, group: VolumeGroup) -> str:
        """Returns why the tasks of a group on a silent node cannot be assumed to be fenced, or an empty string."""
        for copy in group.copies:
            if has_failover(self._store, copy) and not copy.is_leased:
                why = f"{node_name(self._store, copy.node_id)} had no lease for {copy.volume} when it was last heard"
                return f"{why}, so its tasks may still be serving"
        return ""

    async def _attempt(self, copy: VolumeCopy, group: VolumeGroup) -> None:
        try:
            # A renewal may have come since this task was created. From this check to `end`, nothing is awaited.
            if self._is_silent(group) and not self._refusal(group):
                with CancellationGuard():
                    async with self._leases.end(group.volumes):
                        _log.warning("volume.failing_over", volumes=list(group.volumes), node=group.node_id)
                        # Once a failover has failed, a restore may be the only way out, so a retry cancels nothing.
                        if not any(each.id in self._failures for each in group.copies):
                            await self._cancel_operations(group.volumes)
                        await self._fail_over(copy.volume, group.standby.snapshot_id)
        except Exception as error:
            if isinstance(error, OrchError):
                _log.warning("volume.failover_failed", volume=copy.volume, reason=error)
            else:
                background.report_error("failovers", error)
            self._failures[copy.id] = error.why if isinstance(error, OrchError) else "see the leader's log"
        finally:
            self._running.difference_update(group.volumes)
