"""The leader service that deletes the snapshots that are no longer needed."""

import asyncio
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from orch_manager import background
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_manager.volumes.standbys.sending import delete_snapshots, list_snapshots
from orch_manager.volumes.standbys.snapshots import is_safe_without_old_snapshots, origin_of, unneeded
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall, VolumeListCall
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup

_log = loggers.get("standbys")
_PAUSE_S: Final = 0.2
#: How often to retry the snapshots that cannot be deleted yet, for example because a node is down.
_POLL_S: Final = 10.0


class SnapshotCleaner:
    """Deletes old snapshots from the nodes.

    The store records only the standby's snapshot. The cleaner learns of the others from the inventory that each node
    sends when it connects, and from the transfers of this leader.
    """

    def __init__(
        self, registry: SessionRegistry, broker: RelayBroker, calls: NodeCallClient, locks: SnapshotLocks
    ) -> None:
        self._registry = registry
        self._store = registry.store
        self._broker = broker
        self._calls = calls
        self._locks = locks
        #: The IDs of the nodes that may have snapshots, by volume.
        self._nodes_by_volume: dict[str, set[str]] = {}
        #: The volumes that await a cleanup, by node ID.
        self._due: dict[str, set[str]] = {}
        #: When a user removed each volume, by node ID and volume.
        self._removed_at_ms: dict[tuple[str, str], int] = {}
        #: The volumes of moves and failovers that have ended. A failed one can leave a snapshot on any node.
        self._transferred: set[str] = set()
        self._busy_nodes: set[str] = set()
        self._wake = asyncio.Event()
        locks.on_release = self._note_transfer

    def nodes_with_snapshots(self, volume: str) -> Collection[str]:
        """Returns the nodes that may have snapshots of a volume."""
        return self._nodes_by_volume.get(volume, ())

    def note(self, node_id: str, volumes: Iterable[str]) -> None:
        """Records that a node may have snapshots of some volumes, and schedules their cleanup."""
        for volume in volumes:
            self._nodes_by_volume.setdefault(volume, set()).add(node_id)
            self._due.setdefault(node_id, set()).add(volume)
            self._wake.set()

    def note_listed(self, node_id: str, volumes: Collection[str]) -> None:
        """Calls `note` for the volumes that a node reports, up to a limit that protects the leader's memory."""
        if volumes:
            known = sum(node_id in nodes for nodes in self._nodes_by_volume.values())
            self.note(node_id, [volume for volume in volumes if node_id in self.nodes_with_snapshots(volume)])
            self.note(node_id, sorted(volumes)[: max(defaults.FOUND_VOLUME_COPIES - known, 0)])

    def _note_transfer(self, volumes: Collection[str]) -> None:
        self._transferred.update(volumes)
        self._wake.set()

    def review(self, volume: str) -> None:
        """Schedules a cleanup on every node that may have snapshots of a volume."""
        for node_id in list(self.nodes_with_snapshots(volume)):
            self.note(node_id, [volume])

    def delete_all(self, volume: str, node_ids: Iterable[str]) -> None:
        """Schedules the deletion of a removed volume's snapshots on some nodes. Later snapshots are kept."""
        for node_id in list(node_ids):
            self._removed_at_ms[node_id, volume] = self._registry.clock.unix_ms()
            self.note(node_id, [volume])

    async def run(self) -> None:
        """Runs while this manager leads."""
        try:
            async with TaskGroup() as tasks:
                await background.repeat("snapshot-cleaner", partial(self._step, tasks), self._wake, pause_s=_PAUSE_S)
        finally:
            for memory in (self._nodes_by_volume, self._due, self._removed_at_ms, self._transferred, self._busy_nodes):
                memory.clear()

    async def _step(self, tasks: TaskGroup) -> float | None:
        """Starts the searches and cleanups that are due. A node that is not connected stays due."""
        if self._transferred:
            tasks.create_task(self._find(sorted(self._transferred)), name="snapshot-search")
            self._transferred.clear()
        for node_id in self._due.keys() - self._busy_nodes:
            if self._store.get(Node, node_id) is None:
                for volume in list(self._nodes_by_volume):
                    self._forget(node_id, volume)
                del self._due[node_id]
            elif node_id in self._registry.sessions:
                self._busy_nodes.add(node_id)
                tasks.create_task(self._clean_node(node_id), name="snapshot-cleanup")
        return _POLL_S if self._due else None

    async def _find(self, volumes: Collection[str]) -> None:
        for volume in volumes:
            call = NodeCall(volume_list=VolumeListCall(name=volume))
            for response in await self._calls.call_all(self._calls.ready_nodes(), call):
                if volume in response.result.volume_list.with_snapshots:
                    self.note(response.node_id, [volume])

    async def _clean_node(self, node_id: str) -> None:
        """Cleans up the volumes that are due on one node. Each node has its own task, so a hang delays no other."""
        due = self._due[node_id]
        seen: set[str] = set()
        while volumes := due - seen:
            seen |= volumes
            for volume in sorted(volumes):
                await asyncio.sleep(0)
                is_ready = (node_id, volume) in self._removed_at_ms or is_safe_without_old_snapshots(
                    self._store, volume
                )
                if is_ready and self._locks.are_free([volume]):
                    due.discard(volume)
                    task = asyncio.create_task(self._clean(node_id, volume), name="snapshot-deletion")
                    self._locks.give_to(task, [volume])
                    await asyncio.gather(task, return_exceptions=True)  # A move may cancel it, and reschedules it.
                    self._wake.set()  # another node may wait for the lock
        if not due:
            del self._due[node_id]
        self._busy_nodes.discard(node_id)

    async def _clean(self, node_id: str, volume: str) -> None:
        """Deletes a volume's old snapshots on one node.

        Errors are only logged, because the next snapshot or reconnect retries.
        """
        streams = TransferStreams(self._registry, self._broker)
        try:
            with CancellationGuard():
                async with asyncio.timeout(defaults.SNAPSHOT_DELETION_MS / 1000):
                    await streams.run_unattended(self._delete(streams, node_id, volume))
        except (OrchError, TimeoutError) as error:
            _log.warning("standby.deletion_failed", volume=volume, node=node_id, reason=str(error) or "timed out")
        except Exception as error:  # a snapshot must not stop the leader
            background.report_error("snapshot-cleaner", error)

    async def _delete(self, streams: TransferStreams, node_id: str, volume: str) -> None:
        what = f"cannot delete old snapshots of {volume}"
        listed = (await list_snapshots(streams, what, node_id, [volume]))[volume]
        with translate_errors(what):
            await self._store.read_barrier()  # a later leader may have recorded one of them
        doomed = set(unneeded(self._store, volume, node_id, listed))
        removed_at_ms = self._removed_at_ms.get((node_id, volume), -1)
        doomed.update(each for each in listed if (taken := origin_of(each)) and taken.taken_at_unix_ms <= removed_at_ms)
        await delete_snapshots(streams, what, node_id, {volume: doomed})
        if doomed == listed:
            self._forget(node_id, volume)

    def _forget(self, node_id: str, volume: str) -> None:
        self._nodes_by_volume.get(volume, set()).discard(node_id)
        if not self.nodes_with_snapshots(volume):
            self._nodes_by_volume.pop(volume, None)
        self._removed_at_ms.pop((node_id, volume), None)
