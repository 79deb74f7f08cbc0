"""The steps that all operations share when they put new data in place.

A node or the leader can fail at any point, and the volume must then still have its data. So new data goes to a staging
directory first, and one write to the store switches to it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Any, Final

from orch_manager.errors import translate_errors
from orch_manager.relay.transfer_streams import NodeEnd
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import copy_on, node_name
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes import mounts
from orch_manager.volumes.operations import locks
from orch_manager.volumes.operations.planner import TARGET_ERRORS, Planner
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.runner import OperationRun
from orch_model.backups.times import backup_time
from orch_model.enums import enum_word
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.restart import stop_wait_ms
from orch_model.services.revisions import is_waiting
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto.node_pb2 import RelayCall, RelayOutput, TransferredVolume, VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, Service, Task
from orch_rpc.errors import FailedPrecondition, OrchError, ResourceExhausted, SourceUnreadable, Unavailable
from orch_support import loggers

_log = loggers.get("volumes")
_POLL_S: Final = 0.05
#: One of the `execute_*` functions.
type Executor = Callable[["Execution", Plan], Coroutine[Any, Any, None]]


async def start_operation(planner: Planner, plan: Plan, execute: Executor) -> OperationRun:
    """Starts the operation that carries out a plan.

    Raises:
        OrchError: the request has not confirmed what the plan would do, or the operation cannot start.
    """
    confirmed = planner.request.confirmed_volumes
    others = [name for name in plan.volumes if name not in confirmed]
    if confirmed and others:
        why = f"it would also change {', '.join(others)}, and that has not been confirmed"
        advice = "repeat the command to see the details"
        if plan.kind == Operation.KIND_RESTORE:  # The request may come from `orch cluster restore`, which never asks.
            advice = f"to see the details and confirm them, run orch volume restore {planner.request.name}"
        raise FailedPrecondition(plan.what, why, advice)
    if plan.loses_writes:
        require_consent(planner, plan)

    async def work(run: OperationRun) -> None:
        execution = Execution(planner, run)
        try:
            async with aclosing(execution.streams.run(execute(execution, plan))) as outputs:
                async for output in outputs:
                    run.report(output)
        except Unavailable, ResourceExhausted:
            raise  # Another attempt may succeed, which is better than a standby's older data.
        except OrchError as error:
            is_source_at_fault = execution.streams.failed_node == planner.node_name(plan.source)
            copy = copy_on(planner.store, plan.volumes[0], plan.source)
            if plan.kind == Operation.KIND_MOVE and is_source_at_fault and copy and has_standby(planner.store, copy):
                advice = f"if its disk has failed, continue from the standby: orch volume failover {copy.volume}"
                raise SourceUnreadable(error.what, error.why, advice) from error
            raise

    record = Operation(kind=plan.kind, volumes=plan.volumes)
    return await planner.leader.runner.start(plan.what, record, work)


def require_consent(planner: Planner, plan: Plan) -> None:
    """Raises `FailedPrecondition` unless the request accepts the loss of the writes after a failover's snapshot."""
    if not planner.request.force and planner.request.snapshot_id != plan.snapshot_id:
        moment = backup_time(plan.backup_time_unix_ms)
        why = f"what was written after {moment} would be missing, and that has not been confirmed"
        raise FailedPrecondition(plan.what, why, "repeat the command to see the details")


def is_leased(reader: StoreReader, plan: Plan) -> bool:
    """Returns whether all of the source's copies have a lease, so that a failover can fence their tasks."""
    copies = (copy_on(reader, name, plan.source) for name in plan.volumes)
    return all(copy and copy.is_leased for copy in copies)


def describe_volume(reader: StoreReader, plan: Plan, name: str) -> TransferredVolume:
    """Returns what a plan does to one of its volumes, for the client. It serves both before and after the switch."""
    result = TransferredVolume(
        name=name,
        target=node_name(reader, plan.target),
        backup_time_unix_ms=plan.backup_time_unix_ms,
        kept_as=plan.kept.get(name, ""),
    )
    # The switch deletes the record of a copy whose node has been removed.
    if plan.source != plan.target and copy_on(reader, name, plan.source) and reader.get(Node, plan.source):
        result.source = node_name(reader, plan.source)
    if plan.kind == Operation.KIND_MOVE and (copy := copy_on(reader, name, plan.target)):
        result.is_source_standby = copy.standby.node_id == plan.source
    return result


class Execution:
    """The state of one running operation, and its steps. Each step raises `OrchError`."""

    def __init__(self, planner: Planner, run: OperationRun) -> None:
        #: Repeats checks, because copying may take hours.
        self.planner = planner
        self.store = planner.store
        self.streams = planner.leader.new_streams()
        self.operation_id = run.id
        #: Whether each volume's new data is a subvolume.
        self.forms: dict[str, bool] = {}
        self._has_author = bool(run.author)
        self._registry = planner.leader.registry
        #: The tasks that this operation has stopped, each with the ID of its replacement.
        self._replaced: list[tuple[Task, str]] = []

    async def warn(self, *texts: str) -> None:
        """Sends warnings to the operation's followers."""
        for text in texts:
            await self.streams.send(RelayOutput(warning=text))

    async def write[Result](self, plan: Plan, change: Callable[[Transaction], Result]) -> Result:
        """Runs a transaction on the store."""
        with translate_errors(plan.what):
            return await self.store.update(change, reason="transfer volume")

    async def open_first_target[Result](
        self, stack: AsyncExitStack, plan: Plan, open_target: Callable[[AsyncExitStack, Plan], Awaitable[Result]]
    ) -> tuple[Plan, Result]:
        """Prepares the plan's target or else the first alternative that works. If none does, raises the first error."""
        errors = []
        for each in (plan, *plan.alternatives):
            try:
                async with AsyncExitStack() as attempt:
                    opened = await open_target(attempt, each)
                    stack.push_async_exit(attempt.pop_all())
                    return each, opened
            except TARGET_ERRORS as error:
                errors.append(error)
        raise errors[0]

    async def open_writer(self, stack: AsyncExitStack, plan: Plan, call: VolumeWriteCall) -> NodeEnd:
        """Has the target prepare a staging directory for a volume. Closing `stack` discards it."""
        if not call.snapshot_id:
            # A restore must not fail because the node lacks a pool. The leader converts the copy once it has one.
            has_pool = not pool_problem(self.store.get(Node, plan.target) or Node())
            call.as_subvolume = has_pool and (call.as_subvolume or is_on_btrfs(policies_of(self.store, call.name)))
        async with AsyncExitStack() as attempt:
            opening = self.streams.open(plan.what, plan.target, RelayCall(volume_write=call))
            writer, present = await attempt.enter_async_context(opening)
            listed = await self.planner.listed(call.name, plan.target)
            self.planner.check_overwrite(plan, call, listed, is_empty=present.is_empty)
            stack.push_async_exit(attempt.pop_all())
        self.forms[call.name] = call.as_subvolume
        if not present.is_empty and not plan.force and not call.keep_as:
            node = self.planner.node_name(plan.target)
            self.streams.say(f"The stale copy of {call.name} on {node} is replaced once the new one is verified.")
        return writer

    async def stage_snapshot(
        self, stack: AsyncExitStack, plan: Plan, writes: Mapping[str, VolumeWriteCall], snapshot_id: str
    ) -> list[NodeEnd]:
        """Has the target make writable copies of a snapshot that it has, ready for the switch."""
        writers = []
        for name, options in writes.items():
            write = VolumeWriteCall(name=name, keep_as=plan.kept.get(name, ""), group_id=self.operation_id)
            write.group_size = len(writes)
            write.as_subvolume, write.snapshot_id = True, snapshot_id
            write.MergeFrom(options)
            writers.append(await self.open_writer(stack, plan, write))
        for writer in writers:
            await writer.step(end_of_data=True)
        return writers

    async def lock(self, plan: Plan) -> None:
        """Locks the copies, so that their tasks stop and none starts."""
        take = partial(locks.take, plan=plan, operation_id=self.operation_id, ids=self._registry.ids)
        self._replaced += await self.write(plan, take)

    async def stop_mounting_tasks(self, plan: Plan) -> None:
        """Locks the copies, and waits until no process on a reachable node has them mounted.

        A failed disk can keep its tasks alive for ever. A failover does not wait for those at all if they are fenced,
        and otherwise goes ahead with a warning when the time is up.
        """
        await self.lock(plan)
        if self._replaced:
            self.streams.say(f"Stopping {mounts.names([task for task, _ in self._replaced])}")
        clock = self._registry.clock
        started_s = clock.monotonic_s()
        while True:
            up = filter(self.planner.is_up, (plan.source, plan.target))
            using = await self.planner.read(mounts.mounting_tasks, plan.volumes, *up)
            source = self.store.get(Node, plan.source)
            may_be_stuck = plan.kind == Operation.KIND_FAILOVER and all(
                task.node_id == plan.source and task_states.is_on_failed_pool(task, source) for task in using
            )
            if not using or (may_be_stuck and is_leased(self.store, plan)):
                return
            if any(map(task_states.should_run, using)):  # A node has restarted a task while it was disconnected.
                await self.lock(plan)
            if clock.monotonic_s() - started_s > 2 * max(map(stop_wait_ms, using)) / 1000:
                why = f"{mounts.names(using)} does not stop"
                if not may_be_stuck:
                    raise FailedPrecondition(plan.what, why, "check it with orch ps")
                node = self.planner.node_name(plan.source)
                await self.warn(f"{why}, and may still be serving the old data: switch {node} off")
                return
            await asyncio.sleep(_POLL_S)

    async def switch(self, plan: Plan, writers: Sequence[NodeEnd], *, is_source_empty: bool = False) -> None:
        """Has the target put the staged data in place, and then makes its copies the current ones."""
        await self.write(plan, partial(locks.prepare_switch, plan=plan, operation_id=self.operation_id))
        for writer in writers:
            await writer.step()
        switch = partial(locks.switch, is_source_empty=is_source_empty, forms=self.forms)
        await self.write(plan, partial(switch, plan=plan, operation_id=self.operation_id))

    async def finish(self, plan: Plan, sizes: Mapping[str, int]) -> None:
        """Reports the result. If a user has asked for the operation, also waits until its tasks run again."""
        kind = enum_word(Operation.Kind, plan.kind)
        for name in plan.volumes:
            result = describe_volume(self.store, plan, name)
            result.size_bytes = size = sizes.get(name, 0)
            _log.info("volume.switched", volume=name, source=result.source, target=result.target, bytes=size, by=kind)
            await self.streams.send(RelayOutput(transferred=result))
        # The leader converts one volume after another, and waits so that only one service is down at a time.
        if self._has_author or plan.kind == Operation.KIND_CONVERT:
            await self._wait_for_mounting_tasks(plan)

    async def _wait_for_mounting_tasks(self, plan: Plan) -> None:
        """Waits for the replacements, and warns of those that do not start.

        This raises no error, because an error would suggest that the data is still where it was.
        """
        target = self.planner.node_name(plan.target)
        awaited = [(task, new) for task, new in self._replaced if task.status.state == task_states.RUNNING]
        if plan.replaces_data:  # The tasks of a node that is down have been waiting for the data.
            slots = {(task.service_id, slot_of(task)) for task, _ in awaited}
            starting = await self.planner.read(mounts.starting_tasks, plan.volumes, plan.target)
            awaited += [(task, task.id) for task in starting if (task.service_id, slot_of(task)) not in slots]
        if plan.kind == Operation.KIND_FAILOVER:  # Containers stay behind, as the plan has said.
            awaited = [(task, new) for task, new in awaited if not is_standalone(task)]
        if awaited:
            self.streams.say(f"Starting {mounts.names([task for task, _ in awaited])} on {target}")
        clock = self._registry.clock
        deadline_s = clock.monotonic_s() + defaults.VOLUME_TRANSFER_IDLE_MS / 1000

        def is_worth_waiting_for(task: Task) -> bool:
            is_starting = task_states.should_run(task) and not _has_run(task) and not task.status.unschedulable
            return is_starting and clock.monotonic_s() <= deadline_s

        for stopped, task_id in awaited:
            task = _replacement(self.store, stopped, task_id)
            while task and is_worth_waiting_for(task):
                await asyncio.sleep(_POLL_S)
                task = _replacement(self.store, stopped, task.id)
            if task and _has_not_started(task):
                await self.warn(_start_problem(self.store, task, target))


def _start_problem(reader: StoreReader, task: Task, node: str) -> str:
    service = reader.get(Service, task.service_id)
    if service and is_waiting(service) and task.status.unschedulable:  # Only its new revision may use the node.
        return f"{task.service_name} has not started yet: its release {service.rollout.wait.message}"
    why = task.status.error or task.status.message
    return f"{mounts.names([task])} has not started on {node}: {why}; see orch ps {task.service_name}"


def _replacement(reader: StoreReader, stopped: Task, task_id: str) -> Task | None:
    """Returns the task that replaces a stopped one. A pod that follows the data discards it, and creates another."""
    task = reader.get(Task, task_id)
    if task and (task_states.should_run(task) or task_states.has_failed(task)):
        return task
    in_slot = reader.find(Task, slot=(stopped.service_id, slot_of(stopped)))
    return next(filter(task_states.should_run, in_slot), None)


def _has_run(task: Task) -> bool:
    return task.status.state >= task_states.RUNNING


def _has_not_started(task: Task) -> bool:
    return task_states.has_failed(task) or (task_states.should_run(task) and not _has_run(task))
