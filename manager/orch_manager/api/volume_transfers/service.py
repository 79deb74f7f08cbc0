"""The handler of `Control.TransferVolume`.

A node, the leader or the client can fail at any point, and the volume must then still have its data. So new data goes
to a staging directory first, and one write to the store switches to it. Whatever can be checked while the volume's
users still run is checked before they are stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeVar

from orch_manager.api.threads import in_thread
from orch_manager.api.volume_transfers import planning
from orch_manager.api.volume_transfers.holds import Holds
from orch_manager.api.volume_transfers.planning import Plan
from orch_manager.api.volume_transfers.streams import NodeEnd, TransferStreams
from orch_manager.authorization.lookup import resolve
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.session import END_OF_STREAM
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.state import task_states
from orch_manager.state.volume_copies import (
    CURRENT,
    DIVERGED,
    REPLACED,
    SUPERSEDED,
    UNUSED,
    actual_state,
    copies_of,
    copy_on,
    current_copies,
    node_name,
    require_deletable,
)
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import slot_of
from orch_model.services.restart import stop_wait_ms
from orch_model.volumes.copies import must_keep
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import ImageTransfer, RelayCall, RelayOutput, TransferredVolume, VolumeReport
from orch_proto.objects_pb2 import Node, Task
from orch_rpc.audit_wording import transfer_name
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    Cancelled,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrchError,
    ResourceExhausted,
    from_call_error,
)
from orch_support import loggers

_log = loggers.get("volumes")
_Result = TypeVar("_Result")
_POLL_S: Final = 0.05
_HANG_UP_S: Final = 5.0
_FORCE: Final = "to replace that data, add --force"


class VolumeTransferApi:
    """Serves exports, imports and moves on the leader.

    Args:
        registry: the agents' sessions, and through them the store.
        broker: opens relays to nodes.
        node_calls: finds volumes that are not on record.
        node_id: this manager's node.
    """

    def __init__(
        self, registry: SessionRegistry, broker: RelayBroker, node_calls: NodeCallClient, node_id: str
    ) -> None:
        self.registry = registry
        self.broker = broker
        self.node_calls = node_calls
        self.node_id = node_id
        self.holds = Holds(registry.store, registry.ids)

    async def serve(self, context: Any) -> AsyncGenerator[RelayOutput]:
        """Runs the transfer that the first message describes."""
        first = await context.read()
        if first is END_OF_STREAM or not first.HasField("start"):
            raise InvalidArgument("cannot transfer a volume", "the first message must be `start`")
        streams = TransferStreams(self.registry, self.broker)
        is_uploading = False
        try:
            async with aclosing(streams.run(_Transfer(self, streams, first.start).run(context))) as outputs:
                async for output in outputs:
                    is_uploading |= output.ready
                    yield output
        except OrchError as error:
            if not is_uploading:
                raise
            # If the call ended while the client is sending, gRPC would report an internal error instead.
            yield RelayOutput(error=calls.CallError(code=error.code.name, message=error.to_details()))
            await asyncio.sleep(_HANG_UP_S)
        else:
            yield RelayOutput(result=calls.RelayResult())


@dataclass(frozen=True, slots=True)
class _Copy:
    """One volume of a move, ready at both ends."""

    volume: str
    reader: NodeEnd
    writer: NodeEnd
    size_bytes: int


class _Transfer:
    """One call."""

    def __init__(self, api: VolumeTransferApi, streams: TransferStreams, request: VolumeTransfer) -> None:
        self._api = api
        self._store = api.registry.store
        self._holds = api.holds
        self._streams = streams
        self._request = request
        self._kind = request.KIND_MOVE if request.kind == request.KIND_EVACUATE else request.kind
        self._verb = transfer_name(VolumeTransfer(kind=self._kind))
        self._what = f"cannot {self._verb} volume {request.name}"
        self._name = partial(node_name, self._store)

    async def run(self, context: Any) -> None:
        request = self._request
        with translate_errors(self._what):
            await self._store.read_barrier()
        source = resolve(self._store, Node, request.source).id if request.source else ""
        target = resolve(self._store, Node, request.target).id if request.target else ""
        if request.kind == request.KIND_EVACUATE:
            await self._evacuate(source)
            return
        if not VOLUME_NAME.match(request.name):
            advice = "use a letter or digit followed by letters, digits, _ . or -"
            raise InvalidArgument(self._what, "it is not a valid volume name", advice)
        await self._check_access([request.name])
        if request.kind == request.KIND_IMPORT:
            await self._import(context, source, target)
        elif request.kind == request.KIND_EXPORT:
            await self._export(source or self._only(await self._holders()))
        else:
            await self._move(request.name, source or self._only(await self._holders()), target, force=request.force)

    # ---- which copy ----------------------------------------------------------------------------------

    async def _read(self, function: Callable[..., _Result], *arguments: Any) -> _Result:
        return await in_thread(self._store, lambda: function(self._store, *arguments))

    async def _check_access(self, volumes: Sequence[str], *node_ids: str) -> None:
        await self._read(planning.check_access, current_call().caller, self._kind, volumes, *node_ids)

    async def _holders(self) -> list[str]:
        """Returns the nodes that have the volume's data. Anonymous volumes, for example, are not on record."""
        name = self._request.name
        node_calls = self._api.node_calls
        if copies_of(self._store, name):
            return [copy.node_id for copy in current_copies(self._store, name)]
        listing = calls.NodeCall(volume_list=calls.VolumeListCall(name=name))
        responses = await node_calls.call_all(node_calls.ready_nodes(), listing)
        return [each.node_id for each in responses if any(v.name == name for v in each.result.volume_list.volumes)]

    async def _listed(self, name: str, node_id: str) -> Sequence[calls.LocalVolume]:
        """Returns what a node's disk has under a name. The record may not know it yet."""
        result = await self._api.node_calls.ask(node_id, calls.NodeCall(volume_list=calls.VolumeListCall(name=name)))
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

    def _no_current_copy(self, source: str) -> FailedPrecondition:
        advice = f"to return to its data, export it with --from {self._name(source)}, and import that"
        return FailedPrecondition(self._what, f"node {self._name(source)} has no current copy", advice)

    def _only(self, holders: Sequence[str], option: str = "--from") -> str:
        if len(holders) == 1:
            return holders[0]
        others = [copy.node_id for copy in copies_of(self._store, self._request.name)]
        if not holders and not others:
            raise NotFound(self._what, "no node has it", "`orch volume ls` lists the volumes")
        nodes = ", ".join(sorted(map(self._name, holders or others)))
        why = f"it has copies on {nodes}" if holders else f"it has only copies that are no longer in use, on {nodes}"
        raise FailedPrecondition(self._what, why, f"choose one with {option} NODE")

    async def _warn(self, *texts: str) -> None:
        for text in texts:
            await self._streams.send(RelayOutput(warning=text))

    # ---- export --------------------------------------------------------------------------------------

    async def _export(self, source: str) -> None:
        name = self._request.name
        node = self._name(source)
        await self._check_access([name], source)
        call = RelayCall(volume_read=calls.VolumeReadCall(name=name))
        async with self._streams.open(self._what, source, call) as (reader, found):
            copy = copy_on(self._store, name, source)
            if copy and must_keep(copy.state):
                await self._warn(f"the copy of {name} on {node} is not in use, but may have data that no other has")
            elif copy and copy.state == SUPERSEDED:
                await self._warn(f"the copy of {name} on {node} is no longer in use, and may be out of date")
            if found.is_empty:
                await self._warn(f"volume {name} on {node} is empty")
            if writers := await self._read(planning.writers, name, source):
                await self._warn(
                    f"{planning.names(writers)} can write to {name} during the export, so the archive may be "
                    "inconsistent; stop it first, or use the database's own backup tool"
                )
            reader.shown = ImageTransfer(volume=name, total_bytes=found.size_bytes)
            reader.on_data = lambda data: self._streams.send(RelayOutput(data=data))
            packed = await reader.step()
            await reader.reports.get()
        await self._warn(*packed.warnings)
        result = TransferredVolume(name=name, source=node, size_bytes=packed.size_bytes)
        await self._streams.send(RelayOutput(transferred=result))

    # ---- import --------------------------------------------------------------------------------------

    async def _plan_import(self, source: str, target: str) -> Plan:
        name = self._request.name
        holders = await self._holders()
        if source and source not in holders:
            raise NotFound(self._what, f"node {self._name(source)} has no current copy", "see `orch volume ls`")
        if not source and holders:
            option = "--replaces" if target else "--node"
            source = target if target in holders else self._only(holders, option)
        if not source and not target:
            suitable = await self._read(planning.suitable_targets, self._what, [name], "")
            own = self._own_node()
            target = own if own in suitable else suitable[0]
        plan = Plan(self._what, (name,), source or target, target or source, self._request.force, is_import=True)
        await self._read(planning.check_replaceable, plan)  # before any advice to add --force
        if not target:
            await self._read(planning.check_default_target, plan)
        copy = copy_on(self._store, name, plan.source)
        is_unused = copy is not None and copy.state == UNUSED
        replaces_other_data = plan.source != plan.target and not is_unused
        if replaces_other_data and not plan.force:
            why = f"its data is on {self._name(plan.source)}, and the import would replace that copy"
            raise FailedPrecondition(self._what, why, _FORCE)
        if not task_states.node_is_up(self._store.get(Node, plan.target)):
            advice = "to restore the volume on another node, add --node NODE --force"
            raise FailedPrecondition(self._what, f"node {self._name(plan.target)} is down", advice)
        await self._check(plan)
        if plan.source != plan.target and task_states.node_is_up(self._store.get(Node, plan.source)):
            using = await self._read(planning.users, [name], plan.source)
            group = await self._read(planning.with_companions, name, plan.source) if using else ()
            if others := group[1:]:
                why = f"{planning.names(using)} also needs {', '.join(others)} on {self._name(plan.source)}"
                raise FailedPrecondition(self._what, why, f"first run: orch volume move {name} {self._name(target)}")
        return plan

    def _own_node(self) -> str:
        return current_call().caller.forwarded_by or self._api.node_id

    async def _import(self, context: Any, source: str, target: str) -> None:
        plan = await self._plan_import(source, target)
        (name,) = plan.volumes
        with self._holds.operation() as operation_id:
            async with AsyncExitStack() as stack:
                writer = await self._open_writer(stack, plan, calls.VolumeWriteCall(name=name, replace=plan.force))
                if not plan.force:  # nothing uses it, and nothing should begin to
                    await self._holds.take(plan, operation_id)
                writer.shown = ImageTransfer(volume=name, peer=self._name(plan.target))
                await self._streams.send(RelayOutput(ready=True))
                while (message := await context.read()) is not END_OF_STREAM and not message.input.end_of_data:
                    await writer.write(message.input.data)
                if message is END_OF_STREAM:
                    raise Cancelled(self._what, "the client disconnected during the upload")
                staged = await writer.step(end_of_data=True)
                # The users have run until now, so a bad archive has cost no downtime.
                await self._check(plan)
                replaced = await self._stop_users(plan, operation_id)
                is_empty = plan.source != plan.target and await self._is_unused_and_empty(name, plan.source)
                await self._switch(plan, operation_id, [writer], is_source_empty=is_empty)
        await self._finish(plan, {name: staged.size_bytes}, replaced)

    # ---- move ----------------------------------------------------------------------------------------

    async def _evacuate(self, source: str) -> None:
        for name in await self._read(planning.movable_volumes, source):
            self._what = f"cannot move volume {name}"
            copy = copy_on(self._store, name, source)
            if copy and copy.state == CURRENT:  # or it moved with another
                try:
                    await self._move(name, source, "", force=False)
                except (FailedPrecondition, ResourceExhausted) as error:
                    if not self._request.force:
                        raise
                    await self._warn(f"{error.what}: {error.why}")

    async def _move(self, name: str, source: str, target: str, *, force: bool) -> None:
        old, new = copy_on(self._store, name, source), copy_on(self._store, name, target)
        is_superseded = old is not None and old.state == SUPERSEDED
        is_replaced = old is not None and old.state in REPLACED
        is_in_place = source == target and not is_replaced and source in await self._holders()
        has_moved = is_superseded and new is not None and new.state == CURRENT
        if is_in_place or has_moved:
            self._streams.say(f"Volume {name} is already on {self._name(target)}.")
            return
        if is_replaced or source == target:
            raise self._no_current_copy(source)
        if await self._read(planning.is_bound_to_node, name, source):
            why = "it belongs to a global service, which has a separate copy on each node"
            raise FailedPrecondition(self._what, why, "export it, and import it with --node NODE --force")
        volumes = await self._read(planning.with_companions, name, source)
        await self._check_access(volumes, source)
        targets = [target] if target else await self._read(self._suitable_targets, volumes, source)
        with self._holds.operation() as operation_id:
            async with AsyncExitStack() as stack:
                plan, copies = await self._open_move(stack, Plan(self._what, volumes, source, "", force), targets)
                if others := ", ".join(volumes[1:]):
                    self._streams.say(f"Moving {others} too, because the same tasks need it.")
                replaced = await self._stop_users(plan, operation_id)
                sizes = {copy.volume: await self._copy(plan, copy) for copy in copies}
                await self._switch(plan, operation_id, [copy.writer for copy in copies])
        await self._finish(plan, sizes, replaced)

    def _suitable_targets(self, reader: StoreReader, volumes: Sequence[str], source: str) -> list[str]:
        avoided = {resolve(reader, Node, reference).id for reference in self._request.avoided}
        return planning.suitable_targets(reader, self._what, volumes, source, avoided)

    async def _open_move(self, stack: AsyncExitStack, plan: Plan, targets: Sequence[str]) -> tuple[Plan, list[_Copy]]:
        """Measures the volumes and prepares the first target that has room, while the users still run."""
        await self._check(replace(plan, target=targets[0]))
        sources: dict[str, tuple[NodeEnd, VolumeReport]] = {}
        for name in plan.volumes:
            call = RelayCall(volume_read=calls.VolumeReadCall(name=name, exact=True))
            sources[name] = await stack.enter_async_context(self._streams.open(plan.what, plan.source, call))
            listed = await self._listed(name, plan.source)
            if any(actual_state(self._store, plan.source, volume) == DIVERGED for volume in listed):
                raise self._no_current_copy(plan.source)
        needed_bytes = min(sum(found.size_bytes for _, found in sources.values()), defaults.SIZE_MAX_BYTES)
        for target in targets:
            plan = replace(plan, target=target)
            copies = []
            try:
                for name, (reader, found) in sources.items():
                    # An empty volume is never worth more than old data.
                    there = copy_on(self._store, name, target)
                    is_superseded = there is not None and there.state == SUPERSEDED
                    may_replace = plan.force or (is_superseded and not found.is_empty)
                    write = calls.VolumeWriteCall(
                        name=name, exact=True, replace=may_replace, needed_bytes=needed_bytes, labels=found.labels
                    )
                    copies.append(_Copy(name, reader, await self._open_writer(stack, plan, write), found.size_bytes))
                break
            except (ResourceExhausted, FailedPrecondition):
                if target == targets[-1]:
                    raise
        return plan, copies

    async def _copy(self, plan: Plan, copy: _Copy) -> int:
        """Copies a volume to the target's staging directory, verifies it there, and returns its size."""
        copy.writer.shown = ImageTransfer(volume=copy.volume, peer=self._name(plan.target), total_bytes=copy.size_bytes)
        copy.reader.on_data = copy.writer.write
        await copy.reader.step()
        written = await copy.writer.step(end_of_data=True)
        original = await copy.reader.reports.get()
        await copy.reader.reports.get()  # the empty report that ends the call
        if not original.fingerprint or written.fingerprint != original.fingerprint:
            why = f"the copy on {self._name(plan.target)} differs from the original, so it was discarded"
            raise FailedPrecondition(plan.what, why, "check both disks, and that no other program writes to the volume")
        return written.size_bytes

    # ---- the steps of both ---------------------------------------------------------------------------

    async def _check(self, plan: Plan) -> None:
        await self._check_access(plan.volumes, plan.source, plan.target)
        await self._read(planning.check_replaceable, plan)
        await self._read(planning.check_users, plan)
        await self._read(planning.check_quota, plan)
        await self._read(planning.check_target, plan)

    async def _open_writer(self, stack: AsyncExitStack, plan: Plan, call: calls.VolumeWriteCall) -> NodeEnd:
        node = self._name(plan.target)
        async with AsyncExitStack() as attempt:
            opening = self._streams.open(plan.what, plan.target, RelayCall(volume_write=call))
            writer, present = await attempt.enter_async_context(opening)
            require_deletable(
                self._store, plan.what, call.name, plan.target, await self._listed(call.name, plan.target)
            )
            if not present.is_empty and not call.replace:
                raise FailedPrecondition(plan.what, f"the copy of {call.name} on {node} is not empty", _FORCE)
            stack.push_async_exit(attempt.pop_all())
        if not present.is_empty and not plan.force:
            self._streams.say(f"The superseded copy of {call.name} on {node} is replaced once the new one is verified.")
        return writer

    async def _stop_users(self, plan: Plan, operation_id: str) -> list[tuple[Task, str]]:
        """Holds the copies, and waits until no program on a reachable node has them mounted."""
        replaced = await self._holds.take(plan, operation_id)
        clock = self._api.registry.clock
        if replaced:
            self._streams.say(f"Stopping {planning.names([task for task, _ in replaced])}")
        started_s = clock.monotonic_s()
        while True:
            up = [each for each in (plan.source, plan.target) if task_states.node_is_up(self._store.get(Node, each))]
            using = await self._read(planning.users, plan.volumes, *up)
            if not using:
                return replaced
            if any(map(task_states.should_run, using)):  # a node has restarted it while it was disconnected
                replaced += await self._holds.take(plan, operation_id)
            if clock.monotonic_s() - started_s > 2 * max(map(stop_wait_ms, using)) / 1000:
                raise FailedPrecondition(plan.what, f"{planning.names(using)} does not stop", "check it with orch ps")
            await asyncio.sleep(_POLL_S)

    async def _switch(
        self, plan: Plan, operation_id: str, writers: Sequence[NodeEnd], *, is_source_empty: bool = False
    ) -> None:
        await self._holds.prepare_switch(plan, operation_id)
        for writer in writers:
            await writer.step()
        await self._holds.switch(plan, operation_id, is_source_empty=is_source_empty)

    async def _finish(self, plan: Plan, sizes: dict[str, int], replaced: Sequence[tuple[Task, str]]) -> None:
        """Reports the result, and waits until the tasks that were running run again."""
        source = self._name(plan.source) if plan.source != plan.target else ""
        target = self._name(plan.target)
        for name, size_bytes in sizes.items():
            _log.info("volume.switched", volume=name, source=source, target=target, bytes=size_bytes, by=self._verb)
            result = TransferredVolume(name=name, source=source, target=target, size_bytes=size_bytes)
            await self._streams.send(RelayOutput(transferred=result))
        awaited = [(task, new) for task, new in replaced if task.status.state == task_states.RUNNING]
        if awaited:
            self._streams.say(f"Starting {planning.names([task for task, _ in awaited])} on {target}")
        clock = self._api.registry.clock
        deadline_s = clock.monotonic_s() + defaults.VOLUME_TRANSFER_IDLE_MS / 1000
        for stopped, task_id in awaited:
            task = _replacement(self._store, stopped, task_id)
            while task and _is_starting(task) and clock.monotonic_s() <= deadline_s:
                await asyncio.sleep(_POLL_S)
                task = _replacement(self._store, stopped, task.id)
            if task and _has_not_started(task):
                problem = f"{planning.names([task])} has not started: {task.status.error or task.status.message}"
                if not task.slot:  # the task of a global service, whose copy was replaced
                    await self._warn(problem)
                    continue
                what = f"volume {', '.join(sizes)} is now on {target}, but its users are not running"
                raise FailedPrecondition(what, problem, f"see orch ps {task.service_name}")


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


def _is_starting(task: Task) -> bool:
    return task_states.should_run(task) and not _has_run(task) and not task.status.unschedulable
