"""Turns clients' requests for volume transfers into plans and operations."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, Final

from orch_manager.authorization.lookup import resolve
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.state.volumes.copies import CURRENT, copy_on
from orch_manager.store.request_threads import in_thread
from orch_manager.volumes import mounts
from orch_manager.volumes.operations import failovers, planning, shutdowns
from orch_manager.volumes.operations.archives import execute_import, export, plan_import
from orch_manager.volumes.operations.conversions import Conversions, execute_conversion, is_conversion, plan_conversion
from orch_manager.volumes.operations.execution import Executor, describe_volume, start_operation
from orch_manager.volumes.operations.moves import execute_move, plan_move
from orch_manager.volumes.operations.planner import LeaderParts, Planner
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.restores import execute_restore, plan_restore
from orch_manager.volumes.operations.runner import OperationRunner
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_proto.control_pb2 import OperationPlan, VolumeTransfer
from orch_proto.node_pb2 import CallError, Progress, RelayOutput, RelayResult
from orch_proto.objects_pb2 import Node, Operation
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError, ResourceExhausted
from orch_rpc.servers import END_OF_STREAM

_HANG_UP_S: Final = 5.0
#: By the kind of the request.
_PLANNERS: Final[Mapping[int, Callable[[Planner], Awaitable[Plan]]]] = {
    VolumeTransfer.KIND_IMPORT: plan_import,
    VolumeTransfer.KIND_MOVE: plan_move,
    VolumeTransfer.KIND_RESTORE: plan_restore,
    VolumeTransfer.KIND_FAILOVER: failovers.plan_failover,
}
#: By the kind of the plan. An import is missing, because it also needs its client's call.
_EXECUTORS: Final[Mapping[int, Executor]] = {
    Operation.KIND_MOVE: execute_move,
    Operation.KIND_RESTORE: execute_restore,
    Operation.KIND_FAILOVER: failovers.execute_failover,
    Operation.KIND_CONVERT: execute_conversion,
}


class VolumeTransferApi:
    """Serves exports, imports, moves, restores and failovers on the leader.

    Args:
        registry: the agents' sessions, and through them the store.
        broker: opens relays to nodes.
        node_calls: asks nodes about their volumes.
        image_copies: makes nodes fetch images.
        node_id: this manager's node.
    """

    def __init__(
        self,
        registry: SessionRegistry,
        broker: RelayBroker,
        node_calls: NodeCallClient,
        image_copies: ImageCopies,
        node_id: str,
    ) -> None:
        self._store = registry.store
        self.runner = OperationRunner(registry.store, registry.ids)
        self.snapshot_locks = SnapshotLocks(registry.store)
        self._parts = LeaderParts(registry, broker, node_calls, image_copies, self.runner, self.snapshot_locks, node_id)
        self.conversions = Conversions(self._parts)
        self.fail_over = partial(failovers.fail_over, self._parts)
        self.send_last_snapshots = partial(shutdowns.send_last_snapshots, self._parts)

    async def _plan(self, request: VolumeTransfer) -> tuple[Planner, Plan]:
        if request.kind not in _PLANNERS:
            raise InvalidArgument("cannot plan the transfer", "its kind is unknown, or has no plan")
        planner = Planner(self._parts, request)
        plan_kind = plan_conversion if is_conversion(self._store, request) else _PLANNERS[request.kind]
        return planner, await planner.plan(plan_kind)

    async def preview(self, request: VolumeTransfer) -> OperationPlan:
        """Returns what a request would do, or raises the error with which it would be refused."""
        planner, plan = await self._plan(request)
        preview = OperationPlan(
            volumes=[describe_volume(self._store, plan, name) for name in plan.volumes],
            stopped=await planner.read(planning.stopped_services, plan),
            warnings=plan.warnings,
            backup_times_unix_ms=plan.backup_times_unix_ms,
            snapshot_id=plan.snapshot_id if plan.loses_writes else "",
            summary=plan.summary,
        )
        for volume, write in zip(preview.volumes, plan.writes, strict=False):
            volume.size_bytes = write.needed_bytes
        return preview

    async def serve(self, context: Any) -> AsyncGenerator[RelayOutput]:
        """Handles `Control.TransferVolume`, whose first message is the request."""
        first = await context.read()
        if first is END_OF_STREAM or not first.HasField("start"):
            raise InvalidArgument("cannot transfer a volume", "the first message must be `start`")
        is_uploading = False
        try:
            async with aclosing(self.transfer(first.start, context)) as outputs:
                async for output in outputs:
                    is_uploading |= output.ready
                    yield output
        except OrchError as error:
            if not is_uploading:
                raise
            # If the call ended while the client is sending, gRPC would report an internal error instead.
            yield RelayOutput(error=CallError(code=error.code.name, message=error.to_details()))
            await asyncio.sleep(_HANG_UP_S)
        else:
            yield RelayOutput(result=RelayResult())

    def transfer(self, request: VolumeTransfer, context: Any = None) -> AsyncGenerator[RelayOutput]:
        """Carries out a request, and yields its output. An import reads its archive from the call `context`."""
        if request.kind == request.KIND_EXPORT:
            streams = self._parts.new_streams()
            return streams.run(export(Planner(self._parts, request), streams))
        if request.kind == request.KIND_EVACUATE:
            return self._evacuate(request)
        return self._start_and_follow(request, context)

    async def _start_and_follow(self, request: VolumeTransfer, context: Any = None) -> AsyncGenerator[RelayOutput]:
        planner, plan = await self._plan(request)
        if not plan.volumes:
            yield RelayOutput(progress=Progress(text=plan.summary))
            return
        is_import = plan.kind == Operation.KIND_IMPORT
        execute = partial(execute_import, context=context) if is_import else _EXECUTORS[plan.kind]
        run = await start_operation(planner, plan, execute)
        try:
            if not is_import:
                yield RelayOutput(operation_id=run.id)
            if not request.confirmed_volumes:
                for warning in plan.warnings:
                    yield RelayOutput(warning=warning)
            async for output in run.follow():
                yield output
        finally:
            if is_import:
                run.cancel()

    async def _evacuate(self, request: VolumeTransfer) -> AsyncGenerator[RelayOutput]:
        """Moves a node's volumes away, with one operation for each group. No more start once the client has left."""
        with translate_errors(f"cannot move the volumes of {request.source}"):
            await self._store.read_barrier()
        source = resolve(self._store, Node, request.source).id
        for name in await in_thread(self._store, partial(mounts.movable_volumes, self._store, source)):
            copy = copy_on(self._store, name, source)
            if copy is None or copy.state != CURRENT:  # It has moved together with an earlier volume.
                continue
            move = VolumeTransfer(kind=request.KIND_MOVE, name=name, source=source, avoided=request.avoided)
            try:
                async for output in self._start_and_follow(move):
                    yield output
            except (FailedPrecondition, ResourceExhausted) as error:
                if not request.force:
                    raise
                yield RelayOutput(warning=f"{error.what}: {error.why}")
