"""A cluster of the embedded datastore, with real disks and an in-memory network."""

import random
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

from orch_consensus.datastore import Observer
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, prepare_joiner
from support.consensus.clusters import DatastoreCluster, member
from support.raft.datastore_harness import HeldFiles
from support.raft.memory_network import MemoryNetwork, MemoryTransport


class RaftCluster(DatastoreCluster[EmbeddedDatastore]):
    """See `DatastoreCluster`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.options = RaftOptions(heartbeat_ms=20, election_ms=60_000)
        self._network = MemoryNetwork()
        self.isolated = self._network.cut
        self._files: defaultdict[int, HeldFiles] = defaultdict(HeldFiles)

    def configure(self, **options: Any) -> None:
        self.options = replace(self.options, **options)

    def detect_failures_quickly(self) -> None:
        self.configure(election_ms=150)

    async def bootstrap(self, **state: Any) -> None:
        bootstrap_cluster(self.path(1), member(1), **state)

    def prepare_joiner(self, raft_id: int) -> None:
        prepare_joiner(self.path(raft_id), raft_id)

    def _new_datastore(self, raft_id: int, observer: Observer, unlock_key: bytes | None) -> EmbeddedDatastore:
        return EmbeddedDatastore(
            self.path(raft_id),
            self.machines[raft_id],
            transport=MemoryTransport(self._network),
            options=self.options,
            observer=observer,
            files=self._files[raft_id],
            unlock_key=unlock_key,
            rng=random.Random(raft_id),
        )

    def cut(self, raft_id: int) -> None:
        self.isolated.add(raft_id)

    def hold_writes(self, raft_id: int) -> None:
        self._files[raft_id].hold()

    async def write_is_held(self, raft_id: int) -> None:
        await self._files[raft_id].wait_syncing()

    def heal(self, *, loses_history: bool = False) -> None:
        self._network.fail_snapshots = int(loses_history)
        self.isolated.clear()
        for files in self._files.values():
            files.gate.set()
