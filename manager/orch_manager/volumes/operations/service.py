"""The handler of `Control.TransferVolume`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any, Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.volumes.operations import shutdowns
from orch_manager.volumes.operations.archives import Export, Import
from orch_manager.volumes.operations.conversions import Conversion, Conversions, is_conversion
from orch_manager.volumes.operations.failovers import Failover, FailoverDryRun, fail_over
from orch_manager.volumes.operations.locks import VolumeLocks
from orch_manager.volumes.operations.moves import Move
from orch_manager.volumes.operations.restores import Restore, RestoreDryRun
from orch_manager.volumes.operations.transfer import LeaderParts, Transfer
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import RestorePlan, VolumeTransfer
from orch_proto.node_pb2 import RelayOutput
from orch_rpc.errors import (
    InvalidArgument,
    OrchError,
)
from orch_rpc.servers import END_OF_STREAM

_HANG_UP_S: Final = 5.0
_KINDS: Final[Mapping[int, type[Transfer]]] = {
    VolumeTransfer.KIND_EXPORT: Export,
    VolumeTransfer.KIND_IMPORT: Import,
    VolumeTransfer.KIND_MOVE: Move,
    VolumeTransfer.KIND_EVACUATE: Move,
    VolumeTransfer.KIND_RESTORE: Restore,
    VolumeTransfer.KIND_FAILOVER: Failover,
}


class VolumeTransferApi:
    """Serves exports, imports, moves, restores and failovers on the leader.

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
        self.volume_locks = VolumeLocks(registry.store, registry.ids)
        self.snapshot_locks = SnapshotLocks()
        self._parts = LeaderParts(registry, broker, node_calls, self.volume_locks, self.snapshot_locks, node_id)
        self.conversions = Conversions(self._parts)

    def transfer(self, streams: TransferStreams, request: VolumeTransfer) -> Transfer:
        """Returns the transfer that a request describes.

        Raises:
            InvalidArgument: its kind is unknown.
        """
        if request.kind not in _KINDS:
            raise InvalidArgument("cannot transfer a volume", "this kind of transfer is unknown")
        if is_conversion(self.registry.store, request):
            return Conversion(self._parts, streams, request)
        return _KINDS[request.kind](self._parts, streams, request)

    async def fail_over(self, volume: str, snapshot_id: str) -> None:
        """Switches a volume's group to a snapshot on its standby, without a client. Raises OrchError."""
        await fail_over(self._parts, volume, snapshot_id=snapshot_id)

    async def plan_restore(self, request: VolumeTransfer) -> RestorePlan:
        """Returns what a restore or a failover would do, and raises its errors."""
        if request.kind not in (request.KIND_RESTORE, request.KIND_FAILOVER):
            raise InvalidArgument("cannot plan the transfer", "only a restore and a failover have a plan")
        dry_run = RestoreDryRun if request.kind == request.KIND_RESTORE else FailoverDryRun
        return await dry_run(self._parts, TransferStreams(self.registry, self.broker), request).plan()

    async def send_last_snapshots(self, node_id: str) -> list[str]:
        """See `shutdowns.send_last_snapshots`."""
        return await shutdowns.send_last_snapshots(self._parts, node_id)

    async def serve(self, context: Any) -> AsyncGenerator[RelayOutput]:
        """Runs the transfer that the first message describes."""
        first = await context.read()
        if first is END_OF_STREAM or not first.HasField("start"):
            raise InvalidArgument("cannot transfer a volume", "the first message must be `start`")
        streams = TransferStreams(self.registry, self.broker)
        is_uploading = False
        try:
            async with aclosing(streams.run(self.transfer(streams, first.start).run(context))) as outputs:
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
