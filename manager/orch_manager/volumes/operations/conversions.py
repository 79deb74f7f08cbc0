"""Gives a copy the form that its policy asks for: a btrfs subvolume, or a plain directory.

A conversion copies the data like a move, but on the same node. The leader retries a conversion that fails while the
tasks still run. Once it has stopped the tasks, it marks the copy, so that no leader stops them a second time. A user
must then retry it manually, by moving the volume to its own node.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from orch_manager import background
from orch_manager.authorization.lookup import resolve
from orch_manager.errors import translate_errors
from orch_manager.state import task_states
from orch_manager.state.volumes.btrfs import btrfs_copies, needs_conversion
from orch_manager.state.volumes.copies import copy_on
from orch_manager.state.volumes.copy_changes import record_form
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes import mounts
from orch_manager.volumes.operations.execution import Execution, start_operation
from orch_manager.volumes.operations.moves import check_move, copy_archives, no_current_copy, prepare_move
from orch_manager.volumes.operations.planner import LeaderParts, Planner
from orch_manager.volumes.operations.planning import Plan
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
    Operation,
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


async def plan_conversion(planner: Planner) -> Plan:
    """Plans the conversion of a copy and of those that the same tasks need, so that the tasks stop only once."""
    name, node_id = planner.request.name, planner.target
    planner.what = f"cannot convert volume {name}"
    names = await planner.read(mounts.volumes_to_move, name, node_id)
    await planner.check_access(names, node_id)
    copies = [
        copy
        for copy in _copies(planner.store, names, node_id)
        if needs_conversion(planner.store, copy) and (copy.volume == name or not _needs_manual_retry(copy))
    ]
    volumes = tuple(copy.volume for copy in copies[:_AT_ONCE])
    plan = Plan(planner.what, volumes, node_id, node_id, kind=Operation.KIND_CONVERT, force=True)
    await planner.read(_check_node, plan, copies[:_AT_ONCE])
    await check_move(planner, plan)
    return plan


async def execute_conversion(execution: Execution, plan: Plan) -> None:
    """Stops the tasks, copies each volume into its new form on the same node, and switches to the new copies."""
    planner = execution.planner
    copies = await _unconverted(execution, plan)
    if not copies:
        return
    plan = replace(plan, volumes=tuple(copy.volume for copy in copies))
    async with AsyncExitStack() as stack:
        plan, prepared = await prepare_move(execution, stack, plan)
        await planner.read(_check_before_stop, plan, copies, execution.forms)
        await execution.lock(plan)
        # The failure is recorded in advance, in case this leader does not live to record it. The switch clears it.
        interrupted = LastingFailure(why="it was interrupted", advice="its data is unchanged", code=_STOPPED_TASKS)
        await execution.write(plan, partial(_record_failure, plan.volumes, plan.source, interrupted))
        execution.streams.say(f"Converting {', '.join(plan.volumes)} on {planner.node_name(plan.source)}")
        await execution.stop_mounting_tasks(plan)
        sizes = await copy_archives(execution, plan, prepared)
        await execution.switch(plan, list(prepared.writers.values()))
    await execution.finish(plan, sizes)


def _copies(reader: StoreReader, volumes: Sequence[str], node_id: str) -> list[VolumeCopy]:
    return list(filter(None, (copy_on(reader, name, node_id) for name in volumes)))


async def _unconverted(execution: Execution, plan: Plan) -> list[VolumeCopy]:
    """Returns the copies that still have their old form on the disk, and corrects the records of the others."""
    unconverted = []
    for copy in _copies(execution.store, plan.volumes, plan.source):
        listed = await execution.planner.listed(copy.volume, plan.source)
        if not listed:
            raise no_current_copy(execution.planner, plan.source)
        if listed[0].is_subvolume == copy.is_subvolume:
            unconverted.append(copy)
        else:
            await execution.write(plan, partial(record_form, stored=copy, is_subvolume=listed[0].is_subvolume))
    return unconverted


def _check_before_stop(
    reader: StoreReader, plan: Plan, copies: Sequence[VolumeCopy], forms: Mapping[str, bool]
) -> None:
    """Checks that the conversion is still wanted and harmless, because measuring a large volume takes a while."""
    _check_node(reader, plan, copies)
    for before in copies:
        copy = copy_on(reader, before.volume, plan.source) or VolumeCopy()
        changes_form = forms[before.volume] != copy.is_subvolume
        if copy.generation != before.generation or not changes_form or not needs_conversion(reader, copy):
            raise FailedPrecondition(plan.what, "its data or its policy has changed meanwhile")
        if service := next(_releasing(reader, copy), None):
            why = f"a release of {service.spec.annotations.name} is in progress"
            raise FailedPrecondition(plan.what, why, "let it finish, or roll it back")


def _record_failure(volumes: Sequence[str], node_id: str, failure: LastingFailure, transaction: Transaction) -> None:
    """Records why copies are not converted. An earlier failure keeps its time, and its mark that tasks were stopped."""
    for stored in _copies(transaction, volumes, node_id):
        copy = copy_of(stored)
        copy.conversion_failure.CopyFrom(failure)
        copy.conversion_failure.code = failure.code or stored.conversion_failure.code
        copy.conversion_failure.since_unix_ms = stored.conversion_failure.since_unix_ms or transaction.now_unix_ms
        if copy != stored and needs_conversion(transaction, stored):
            transaction.update(copy)


async def _convert(leader: LeaderParts, copy: VolumeCopy) -> bool:
    """Converts a copy on the leader's own initiative, and records a failure. Returns whether it has succeeded."""
    planner = Planner(leader, VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=copy.volume, target=copy.node_id))
    volumes: Sequence[str] = [copy.volume]
    try:
        with CancellationGuard():
            plan = await planner.plan(plan_conversion)
            volumes = plan.volumes
            run = await start_operation(planner, plan, execute_conversion)
            await run.wait()
    except OrchError as error:
        _log.warning("volume.conversion_failed", volume=copy.volume, reason=error)
        failure = LastingFailure(why=error.why, advice=error.advice)
        with suppress(OrchError), translate_errors(planner.what):
            await planner.store.update(
                partial(_record_failure, volumes, copy.node_id, failure), reason="convert volume"
            )
        return False
    return True


def _check_node(reader: StoreReader, plan: Plan, copies: Sequence[VolumeCopy]) -> None:
    node = reader.get(Node, plan.source) or Node()
    name = node.description.hostname
    if not all(copy.is_subvolume for copy in copies) and (problem := pool_problem(node)):
        raise FailedPrecondition(plan.what, f"{name} has no btrfs: {problem}", "fix that, or move it to another node")
    reason = task_states.unschedulable_reason(node)
    if reason and mounts.mounting_tasks(reader, plan.volumes, node.id):
        why = f"the tasks that mount it could not start again, because {name} is {reason}"
        raise FailedPrecondition(plan.what, why, "let the node take tasks")


def _needs_manual_retry(copy: VolumeCopy) -> bool:
    return copy.conversion_failure.code == _STOPPED_TASKS


def _releasing(reader: StoreReader, copy: VolumeCopy) -> Iterator[Service]:
    """Yields the services whose release a stop could fail: those that mount a copy, and the rest of their stacks."""
    tasks = mounts.dependents(reader, [copy.volume], copy.node_id)
    for mounting in filter(None, (reader.get(Service, key) for key in {task.service_id for task in tasks})):
        stack = reader.find(Service, stack_id=mounting.stack_id) if mounting.stack_id else [mounting]
        for service in stack:
            if release_phase(service) in _UNFINISHED and not is_stopped(service) and not is_standalone(service):
                yield service


class Conversions:
    """The leader service that converts the copies whose form differs from their policy, one after another."""

    def __init__(self, leader: LeaderParts) -> None:
        self._leader = leader
        self._store = leader.registry.store
        #: By the ID of a copy: its failed attempts, and the time of the next one on the monotonic clock.
        self._retries: dict[str, tuple[int, float]] = {}

    async def run(self) -> None:
        """Runs while this manager leads. Without a copy to convert, it only waits for one."""
        self._retries = {}
        with closing(self._store.signal(Volume, VolumeCopy)) as signal:
            await background.repeat("volume-conversions", self._step, signal.wake, pause_s=_POLL_S)

    async def _step(self) -> float | None:
        return _POLL_S if await self._convert_due() else None

    async def _convert_due(self) -> bool:
        """Converts the copies that are due. Returns whether there is work left that no change in the store signals."""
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
            if not await _convert(self._leader, copy):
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
        elif not _needs_manual_retry(copy):
            pending.append(copy)
    return pending, settled


def _may_begin(reader: StoreReader, copy_id: str) -> bool:
    copy = reader.get(VolumeCopy, copy_id)
    if copy is None or reader.find(Operation, locks=copy.volume):
        return False
    if not needs_conversion(reader, copy) or _needs_manual_retry(copy):
        return False
    return task_states.node_is_up(reader.get(Node, copy.node_id)) and not any(_releasing(reader, copy))
