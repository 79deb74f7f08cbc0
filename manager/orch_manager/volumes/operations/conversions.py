"""Gives a copy the form that its policy asks for: a btrfs subvolume, or a plain directory.

A conversion is a move to the same node. The leader retries one that fails while the tasks still run. One that has
stopped them is marked on the copy, so that not even another leader stops them again: a person has to ask for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, closing, suppress
from functools import partial
from typing import Any, Final

from orch_manager.authorization.lookup import resolve
from orch_manager.errors import translate_errors
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state import task_states
from orch_manager.state.volumes.btrfs import btrfs_copies, needs_conversion
from orch_manager.state.volumes.copies import DIVERGED, actual_state, copy_on, record_form
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.moves import Move
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.transfer import LeaderParts
from orch_model.services.modes import is_standalone, is_stopped
from orch_model.services.rollouts import release_phase
from orch_model.volumes.protection import pool_problem
from orch_proto import defaults
from orch_proto.backups_pb2 import LastingFailure
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_CANARY,
    ROLLOUT_PHASE_IN_PROGRESS,
    ROLLOUT_PHASE_MONITORING,
    Node,
    Service,
    Volume,
    VolumeCopy,
)
from orch_rpc.errors import FailedPrecondition, OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

_log = loggers.get("volumes")
#: The code of a failure after the tasks were stopped. The value is stored, so it keeps its older wording.
_STOPPED_TASKS: Final = "STOPPED_USERS"
#: Each volume takes two of its node's transfers, and no caller gets all of those.
_AT_ONCE: Final = defaults.VOLUME_TRANSFERS // 4
_POLL_S: Final = 1.0
_UNFINISHED: Final = (ROLLOUT_PHASE_IN_PROGRESS, ROLLOUT_PHASE_MONITORING, ROLLOUT_PHASE_CANARY)


def is_conversion(reader: StoreReader, request: VolumeTransfer) -> bool:
    """Returns whether a request moves a copy that needs a conversion to its own node."""
    if request.kind != request.KIND_MOVE or not request.target:
        return False
    node_ids = {resolve(reader, Node, reference).id for reference in (request.source, request.target) if reference}
    copy = copy_on(reader, request.name, min(node_ids))
    return len(node_ids) == 1 and copy is not None and needs_conversion(reader, copy)


class Conversion(Move):
    """Converts a copy, and those that the same tasks need, so that they stop only once."""

    #: The volumes for which it has stopped the tasks.
    _marked: Sequence[str] = ()

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context, source
        name, node_id = self._request.name, target
        self._what = f"cannot convert volume {name}"
        copies = await self._pending(name, node_id)
        if not copies:
            return
        plan = Plan(self._what, tuple(copy.volume for copy in copies), node_id, node_id, force=True)
        await self._read(_check_node, plan, copies)
        with self._volume_locks.operation() as operation_id:
            async with AsyncExitStack() as stack:
                plan, ends = await self._open_move(stack, plan, [node_id])  # it checks the room
                await self._read(self._check_moment, plan, copies)  # measuring a large volume takes a while
                replaced = await self._volume_locks.take(plan, operation_id)
                self._marked = plan.volumes
                interrupted = LastingFailure(why="it was interrupted", advice="its data is unchanged")
                await self._record_failure(interrupted)
                self._streams.say(f"Converting {', '.join(plan.volumes)} on {self._name(node_id)}")
                replaced += await self._stop_mounting_tasks(plan, operation_id)
                sizes = {copy.volume: await self._copy(plan, copy) for copy in ends.copies}
                await self._switch(plan, operation_id, [copy.writer for copy in ends.copies])
        await self._finish(plan, sizes, replaced)

    async def _pending(self, name: str, node_id: str) -> list[VolumeCopy]:
        """Returns the copies to convert. One that its node has converted already only needs its record."""
        names = await self._read(planning.volumes_to_move, name, node_id)
        await self._check_access(names, node_id)
        pending = []
        for copy in filter(None, (copy_on(self._store, each, node_id) for each in names)):
            if not needs_conversion(self._store, copy) or (copy.volume != name and _awaits_person(copy)):
                continue
            listed = await self._listed(copy.volume, node_id)
            if not listed or actual_state(self._store, node_id, listed[0]) == DIVERGED:
                raise self._no_current_copy(node_id)
            if listed[0].is_subvolume == copy.is_subvolume:
                pending.append(copy)
                continue
            write = partial(record_form, stored=copy, is_subvolume=listed[0].is_subvolume)
            with translate_errors(self._what):
                await self._store.update(write, reason="convert volume")
        return pending[:_AT_ONCE]

    def _check_moment(self, reader: StoreReader, plan: Plan, copies: Sequence[VolumeCopy]) -> None:
        """Checks once more, just before the tasks stop."""
        _check_node(reader, plan, copies)
        for before in copies:
            copy = copy_on(reader, before.volume, plan.source) or VolumeCopy()
            changes_form = self._forms[before.volume] != copy.is_subvolume
            if copy.generation != before.generation or not changes_form or not needs_conversion(reader, copy):
                raise FailedPrecondition(plan.what, "its data or its policy has changed meanwhile")
            if service := next(_releasing(reader, copy), None):
                why = f"a release of {service.spec.annotations.name} is in progress"
                raise FailedPrecondition(plan.what, why, "let it finish, or roll it back")

    async def _record_failure(self, failure: LastingFailure) -> None:
        failure.code = _STOPPED_TASKS if self._marked else ""
        node_id = resolve(self._store, Node, self._request.target).id

        def write(transaction: Transaction) -> None:
            for name in self._marked or [self._request.name]:
                stored = copy_on(transaction, name, node_id)
                if stored is None or not needs_conversion(transaction, stored):
                    continue
                copy = copy_of(stored)
                copy.conversion_failure.CopyFrom(failure)
                copy.conversion_failure.code = failure.code or stored.conversion_failure.code
                since_ms = stored.conversion_failure.since_unix_ms
                copy.conversion_failure.since_unix_ms = since_ms or transaction.now_unix_ms
                if copy != stored:
                    transaction.update(copy)

        with translate_errors(self._what):
            await self._store.update(write, reason="convert volume")

    async def run_for_leader(self) -> bool:
        """Converts without a client, and records a failure. Returns whether it has succeeded."""
        try:
            with CancellationGuard():
                async with aclosing(self._streams.run(self.run(None))) as outputs:
                    async for output in outputs:
                        if output.warning:
                            _log.warning("volume.conversion_warning", volume=self._request.name, reason=output.warning)
        except OrchError as error:
            _log.warning("volume.conversion_failed", volume=self._request.name, reason=error)
            with suppress(OrchError):
                await self._record_failure(LastingFailure(why=error.why, advice=error.advice))
            return False
        return True


def _check_node(reader: StoreReader, plan: Plan, copies: Sequence[VolumeCopy]) -> None:
    node = reader.get(Node, plan.source) or Node()
    name = node.description.hostname
    if not all(copy.is_subvolume for copy in copies) and (problem := pool_problem(node)):
        raise FailedPrecondition(plan.what, f"{name} has no btrfs: {problem}", "fix that, or move it to another node")
    reason = task_states.unschedulable_reason(node)
    if reason and planning.mounting_tasks(reader, plan.volumes, node.id):
        why = f"the tasks that mount it could not start again, because {name} is {reason}"
        raise FailedPrecondition(plan.what, why, "let the node take tasks")


def _awaits_person(copy: VolumeCopy) -> bool:
    return copy.conversion_failure.code == _STOPPED_TASKS


def _releasing(reader: StoreReader, copy: VolumeCopy) -> Iterator[Service]:
    """Yields the services whose release a stop could fail: those that mount a copy, and the rest of their stacks."""
    tasks = planning.dependents(reader, [copy.volume], copy.node_id)
    for mounting in filter(None, (reader.get(Service, key) for key in {task.service_id for task in tasks})):
        stack = reader.find(Service, stack_id=mounting.stack_id) if mounting.stack_id else [mounting]
        for service in stack:
            if release_phase(service) in _UNFINISHED and not is_stopped(service) and not is_standalone(service):
                yield service


class Conversions:
    """The leader's loop. It converts one copy at a time."""

    def __init__(self, leader: LeaderParts) -> None:
        self._leader = leader
        self._store = leader.registry.store
        #: By the ID of a copy: its failed attempts, and the time of the next one on the monotonic clock.
        self._retries: dict[str, tuple[int, float]] = {}

    async def run(self) -> None:
        """Runs while this manager leads. Without a copy to convert, it only waits for one."""
        self._retries = {}
        with closing(self._store.signal(Volume, VolumeCopy)) as signal:
            while not signal.closed:
                try:
                    with CancellationGuard():
                        if not await self._convert_due():
                            await signal.wait()
                except Exception as error:  # one volume must not stop the leader
                    _log.exception("volume.conversions_failed", error)
                    await asyncio.sleep(defaults.CONVERSION_RETRY_MS / 1000)
                await asyncio.sleep(_POLL_S)

    async def _convert_due(self) -> bool:
        """Returns whether any copy may become due without a change to a volume."""
        store, clock = self._store, self._leader.registry.clock
        pending, settled = await store.read_in_thread("", partial(_survey, store))
        self._retries = {copy.id: self._retries[copy.id] for copy in pending if copy.id in self._retries}
        for copy in settled:
            with suppress(OrchError), translate_errors("cannot record a volume"):
                write = partial(record_form, stored=copy, is_subvolume=copy.is_subvolume)
                await store.update(write, reason="convert volume")
        for copy in pending:
            failures, due_s = self._retries.get(copy.id, (0, 0.0))
            may_begin = partial(_may_begin, store, copy.id)
            if clock.monotonic_s() < due_s or not await store.read_in_thread("", may_begin):
                continue
            request = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=copy.volume, target=copy.node_id)
            streams = TransferStreams(self._leader.registry, self._leader.broker)
            if not await Conversion(self._leader, streams, request).run_for_leader():
                delay_s = min(5 * 2 ** min(failures, 16), defaults.CONVERSION_RETRY_MS / 1000)
                self._retries[copy.id] = failures + 1, clock.monotonic_s() + delay_s
        return bool(pending or settled)


def _survey(reader: StoreReader) -> tuple[list[VolumeCopy], list[VolumeCopy]]:
    """Returns the copies that the leader should convert, and those whose failure no longer matters."""
    pending, settled = [], []
    for copy in btrfs_copies(reader):
        if not needs_conversion(reader, copy):
            if copy.HasField("conversion_failure"):
                settled.append(copy)
        elif not _awaits_person(copy):
            pending.append(copy)
    return pending, settled


def _may_begin(reader: StoreReader, copy_id: str) -> bool:
    copy = reader.get(VolumeCopy, copy_id)
    if copy is None or copy.HasField("lock") or not needs_conversion(reader, copy) or _awaits_person(copy):
        return False
    return task_states.node_is_up(reader.get(Node, copy.node_id)) and not any(_releasing(reader, copy))
