"""The steps that exports, imports, moves and restores share.

A node, the leader or the client can fail at any point, and the volume must then still have its data. So new data goes
to a staging directory first, and one write to the store switches to it. Whatever can be checked while the volume's
tasks still run is checked before they are stopped.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from orch_manager.authorization.lookup import resolve
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.transfer_streams import NodeEnd, TransferStreams
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import (
    UNUSED,
    copies_of,
    copy_on,
    current_copies,
    lost_copies,
    node_name,
    require_deletable,
)
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.locks import VolumeLocks
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_model.backups.times import backup_time
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.restart import stop_wait_ms
from orch_model.services.revisions import is_waiting
from orch_model.volumes.copies import loss_advice
from orch_model.volumes.drivers import VOLUME_NAME
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import RelayCall, RelayOutput, TransferredVolume
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy
from orch_rpc.audit_wording import transfer_verb
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrchError,
    ResourceExhausted,
    Unavailable,
    from_call_error,
)
from orch_support import loggers

_log = loggers.get("volumes")
_Result = TypeVar("_Result")
_POLL_S: Final = 0.05
FORCE_ADVICE: Final = "to replace that data, add --force"


@dataclass(frozen=True, slots=True)
class LeaderParts:
    """What all transfers of a manager use."""

    registry: SessionRegistry
    broker: RelayBroker
    node_calls: NodeCallClient
    volume_locks: VolumeLocks
    snapshot_locks: SnapshotLocks
    node_id: str


class Transfer(ABC):
    """One call."""

    def __init__(self, leader: LeaderParts, streams: TransferStreams, request: VolumeTransfer) -> None:
        self._leader = leader
        self._store = leader.registry.store
        self._volume_locks = leader.volume_locks
        self._streams = streams
        self._request = request
        self._kind = request.KIND_MOVE if request.kind == request.KIND_EVACUATE else request.kind
        self._verb = transfer_verb(VolumeTransfer(kind=self._kind))
        self._what = f"cannot {self._verb} volume {request.name}"
        self._name = partial(node_name, self._store)
        #: Whether the latest write of each volume is that of a subvolume.
        self._forms: dict[str, bool] = {}

    async def run(self, context: Any) -> None:
        """Checks the request and carries it out. `context` is the client's call."""
        request = self._request
        with translate_errors(self._what):
            await self._store.read_barrier()
        source = resolve(self._store, Node, request.source).id if request.source else ""
        target = resolve(self._store, Node, request.target).id if request.target else ""
        if request.kind != request.KIND_EVACUATE:
            await self._check_name(request.name)
        await self._run(context, source, target)

    @abstractmethod
    async def _run(self, context: Any, source: str, target: str) -> None:
        """Does the work. `source` and `target` are the IDs of the nodes that the request names, or empty."""

    async def _check_name(self, name: str) -> None:
        if not VOLUME_NAME.match(name):
            advice = "use a letter or digit followed by letters, digits, _ . or -"
            raise InvalidArgument(self._what, f"{name!r} is not a valid volume name", advice)
        await self._check_access([name])

    # ---- which copy ----------------------------------------------------------------------------------

    async def _read(self, function: Callable[..., _Result], *arguments: Any) -> _Result:
        return await in_thread(self._store, lambda: function(self._store, *arguments))

    async def _check_access(self, volumes: Sequence[str], *node_ids: str) -> None:
        await self._read(planning.check_access, current_call().caller, self._kind, volumes, *node_ids)

    async def _nodes_with_data(self, name: str) -> list[str]:
        """Returns the nodes that have a volume's data. Anonymous volumes, for example, are not on record."""
        node_calls = self._leader.node_calls
        if copies_of(self._store, name):
            return [copy.node_id for copy in current_copies(self._store, name)]
        listing = calls.NodeCall(volume_list=calls.VolumeListCall(name=name))
        responses = await node_calls.call_all(node_calls.ready_nodes(), listing)
        return [each.node_id for each in responses if any(v.name == name for v in each.result.volume_list.volumes)]

    async def _listed(self, name: str, node_id: str) -> Sequence[calls.LocalVolume]:
        """Returns what a node's disk has under a name. The record may not know it yet."""
        result = await self._leader.node_calls.ask(node_id, calls.NodeCall(volume_list=calls.VolumeListCall(name=name)))
        if result.HasField("error"):
            raise from_call_error(result.error.code, result.error.message)
        return [volume for volume in result.volume_list.volumes if volume.name == name]

    async def _is_unused_and_empty(self, name: str, node_id: str) -> bool:
        copy = copy_on(self._store, name, node_id)
        if copy is None or copy.state != UNUSED:
            return False
        try:
            return all(volume.is_empty for volume in await self._listed(name, node_id))
        except OrchError:
            return False

    def _only(self, data_nodes: Sequence[str], option: str = "--from") -> str:
        if len(data_nodes) == 1:
            return data_nodes[0]
        lost = lost_copies(self._store, self._request.name)
        if lost and not data_nodes:
            advice = loss_advice(lost[0].volume, has_standby=has_standby(self._store, lost[0]))
            raise FailedPrecondition(self._what, f"it was lost with {lost[0].node_name}", advice)
        others = [copy.node_id for copy in copies_of(self._store, self._request.name)]
        if not data_nodes and not others:
            raise NotFound(self._what, "no node has it", "`orch volume ls` lists the volumes")
        nodes = ", ".join(sorted(map(self._name, data_nodes or others)))
        why = f"it has copies on {nodes}" if data_nodes else f"it has only copies that are no longer in use, on {nodes}"
        raise FailedPrecondition(self._what, why, f"choose one with {option} NODE")

    async def _warn(self, *texts: str) -> None:
        for text in texts:
            await self._streams.send(RelayOutput(warning=text))

    async def _warn_of_standbys(self, plan: Plan) -> None:
        """Says that new data ends a standby which may be all that is left of the newest."""
        for copy in (copy for name in plan.volumes for copy in copies_of(self._store, name)):
            standby = copy.standby
            if not has_standby(self._store, copy) or standby.taken_at_unix_ms <= plan.backup_time_unix_ms:
                continue
            if standby.HasField("failure") or not task_states.node_is_up(self._store.get(Node, copy.node_id)):
                await self._warn(
                    f"this gives up the standby of {copy.volume} from {backup_time(standby.taken_at_unix_ms)}; "
                    f"to continue from that instead: orch volume failover {copy.volume}"
                )

    # ---- writing a copy ------------------------------------------------------------------------------

    async def _check(self, plan: Plan) -> None:
        await self._check_access(plan.volumes, plan.source, plan.target)
        await self._read(planning.check_replaceable, plan)
        await self._read(planning.check_mounting_tasks, plan)
        await self._read(planning.check_quota, plan)
        if not plan.snapshot_id:  # a failover has no other node to choose
            await self._read(planning.check_target, plan)
            if not self._request.target:
                original = self._request.name if self._request.new_name and plan.backup_time_unix_ms else ""
                await self._read(planning.check_chosen_target, plan, original)

    async def _check_companions(self, plan: Plan) -> None:
        """Checks that new data on another node does not separate running tasks from their other volumes."""
        if plan.source == plan.target or not task_states.node_is_up(self._store.get(Node, plan.source)):
            return
        name = plan.volumes[0]
        using = await self._read(planning.mounting_tasks, [name], plan.source)
        group = await self._read(planning.volumes_to_move, name, plan.source) if using else ()
        if others := [each for each in group if each not in plan.volumes]:
            why = f"{planning.names(using)} also needs {', '.join(others)} on {self._name(plan.source)}"
            raise FailedPrecondition(plan.what, why, f"first run: orch volume move {name} {self._name(plan.target)}")

    async def _open_first(
        self,
        stack: AsyncExitStack,
        plans: Sequence[Plan],
        open_target: Callable[[AsyncExitStack, Plan], Awaitable[_Result]],
    ) -> tuple[Plan, _Result]:
        """Prepares the first target that answers and has room. If there is none, raises the error of the first."""
        errors = []
        # A node that has just lost its session still counts as ready.
        for plan in sorted(
            plans, key=lambda each: (self._leader.broker.is_awaited(each.target), self._lacks_btrfs(each))
        ):
            try:
                async with AsyncExitStack() as attempt:
                    await self._check(plan)
                    opened = await open_target(attempt, plan)
                    stack.push_async_exit(attempt.pop_all())
                    return plan, opened
            except (ResourceExhausted, FailedPrecondition, Unavailable) as error:
                errors.append(error)
        raise errors[0]

    def _lacks_btrfs(self, plan: Plan) -> bool:
        is_wanted = any(is_on_btrfs(policies_of(self._store, name)) for name in plan.volumes)
        return is_wanted and bool(pool_problem(self._store.get(Node, plan.target) or Node()))

    async def _open_writer(self, stack: AsyncExitStack, plan: Plan, call: calls.VolumeWriteCall) -> NodeEnd:
        node = self._name(plan.target)
        if not call.snapshot_id:
            # A restore must not fail because the node lacks a pool. The leader converts the copy once it has one.
            has_pool = not pool_problem(self._store.get(Node, plan.target) or Node())
            call.as_subvolume = has_pool and is_on_btrfs(policies_of(self._store, call.name))
        async with AsyncExitStack() as attempt:
            opening = self._streams.open(plan.what, plan.target, RelayCall(volume_write=call))
            writer, present = await attempt.enter_async_context(opening)
            listed = await self._listed(call.name, plan.target)
            self._require_replaceable(plan, call, listed, is_empty=present.is_empty)
            stack.push_async_exit(attempt.pop_all())
        self._forms[call.name] = call.as_subvolume or bool(call.snapshot_id)
        if not present.is_empty and not plan.force and not call.keep_as:
            self._streams.say(f"The stale copy of {call.name} on {node} is replaced once the new one is verified.")
        return writer

    def _require_replaceable(
        self, plan: Plan, call: calls.VolumeWriteCall, listed: Sequence[calls.LocalVolume], *, is_empty: bool
    ) -> None:
        if call.name not in plan.kept:
            require_deletable(self._store, plan.what, call.name, plan.target, listed)
        if not is_empty and not call.replace:
            why = f"the copy of {call.name} on {self._name(plan.target)} is not empty"
            raise FailedPrecondition(plan.what, why, FORCE_ADVICE)

    async def _stop_mounting_tasks(self, plan: Plan, operation_id: str) -> list[tuple[Task, str]]:
        """Locks the copies, and waits until no process on a reachable node has them mounted."""
        replaced = await self._volume_locks.take(plan, operation_id)
        clock = self._leader.registry.clock
        if replaced:
            self._streams.say(f"Stopping {planning.names([task for task, _ in replaced])}")
        started_s = clock.monotonic_s()
        while True:
            up = [each for each in (plan.source, plan.target) if task_states.node_is_up(self._store.get(Node, each))]
            using = await self._read(planning.mounting_tasks, plan.volumes, *up)
            if not using:
                return replaced
            if any(map(task_states.should_run, using)):  # a node has restarted it while it was disconnected
                replaced += await self._volume_locks.take(plan, operation_id)
            if clock.monotonic_s() - started_s > 2 * max(map(stop_wait_ms, using)) / 1000:
                raise FailedPrecondition(plan.what, f"{planning.names(using)} does not stop", "check it with orch ps")
            await asyncio.sleep(_POLL_S)

    async def _switch(
        self, plan: Plan, operation_id: str, writers: Sequence[NodeEnd], *, is_source_empty: bool = False
    ) -> None:
        await self._volume_locks.prepare_switch(plan, operation_id)
        for writer in writers:
            await writer.step()
        await self._volume_locks.switch(plan, operation_id, is_source_empty=is_source_empty, forms=self._forms)

    async def _finish(self, plan: Plan, sizes: dict[str, int], replaced: Sequence[tuple[Task, str]]) -> None:
        """Reports the result, and waits until the tasks that were running run again."""
        for name, size_bytes in sizes.items():
            await self._report(
                plan, TransferredVolume(name=name, size_bytes=size_bytes, kept_as=plan.kept.get(name, ""))
            )
        await self._wait_for_mounting_tasks(plan, replaced)

    def _add_nodes(self, plan: Plan, result: TransferredVolume) -> None:
        has_old_copy = plan.source != plan.target and copy_on(self._store, result.name, plan.source) is not None
        standby = (copy_on(self._store, result.name, plan.target) or VolumeCopy()).standby
        result.is_source_standby = not plan.is_import and standby.node_id == plan.source
        result.source = self._name(plan.source) if has_old_copy else ""
        result.target = self._name(plan.target)

    async def _report(self, plan: Plan, result: TransferredVolume) -> None:
        """Adds the nodes to a result, and sends it."""
        self._add_nodes(plan, result)
        source, target = result.source, result.target
        size_bytes = result.size_bytes
        _log.info("volume.switched", volume=result.name, source=source, target=target, bytes=size_bytes, by=self._verb)
        await self._streams.send(RelayOutput(transferred=result))

    async def _wait_for_mounting_tasks(self, plan: Plan, replaced: Sequence[tuple[Task, str]]) -> None:
        """Warns of the tasks that do not start. An error would suggest that the data is still where it was."""
        target = self._name(plan.target)
        awaited = [(task, new) for task, new in replaced if task.status.state == task_states.RUNNING]
        if plan.is_import:  # the tasks of a node that is down have been waiting for the data
            slots = {(task.service_id, slot_of(task)) for task, _ in awaited}
            starting = await self._read(planning.starting_tasks, plan.volumes, plan.target)
            awaited += [(task, task.id) for task in starting if (task.service_id, slot_of(task)) not in slots]
        if plan.snapshot_id:  # containers stay behind in a failover, whose plan has said so
            awaited = [(task, new) for task, new in awaited if not is_standalone(task)]
        if awaited:
            self._streams.say(f"Starting {planning.names([task for task, _ in awaited])} on {target}")
        clock = self._leader.registry.clock
        deadline_s = clock.monotonic_s() + defaults.VOLUME_TRANSFER_IDLE_MS / 1000

        def is_worth_waiting_for(task: Task) -> bool:
            is_starting = task_states.should_run(task) and not _has_run(task) and not task.status.unschedulable
            return is_starting and clock.monotonic_s() <= deadline_s

        for stopped, task_id in awaited:
            task = _replacement(self._store, stopped, task_id)
            while task and is_worth_waiting_for(task):
                await asyncio.sleep(_POLL_S)
                task = _replacement(self._store, stopped, task.id)
            if task and _has_not_started(task):
                await self._warn(_start_problem(self._store, task, target))


def _start_problem(reader: StoreReader, task: Task, node: str) -> str:
    service = reader.get(Service, task.service_id)
    if service and is_waiting(service) and task.status.unschedulable:  # the node is eligible for only its new revision
        return f"{task.service_name} has not started yet: its release {service.rollout.wait.message}"
    why = task.status.error or task.status.message
    return f"{planning.names([task])} has not started on {node}: {why}; see orch ps {task.service_name}"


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
