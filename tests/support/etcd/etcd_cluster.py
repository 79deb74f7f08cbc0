"""A cluster of the etcd datastore, in which each member reaches a real etcd through proxies of its own."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from orch_consensus.datastore import Observer
from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.membership import Membership
from orch_etcd import provisioning
from orch_etcd.client import EtcdClient
from orch_etcd.datastore import EtcdDatastore
from orch_etcd.directory import write_directory
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import Keyspace, end_of, put
from orch_etcd.provisioning import create_state, new_access
from orch_etcd.shared_state import SharedState
from orch_etcd.writer import EtcdOptions
from orch_model.datastore import checked_spec
from orch_proto.datastore_pb2 import DatastoreAccess
from support.consensus.clusters import DatastoreCluster, member
from support.etcd_server import EtcdServer, Proxy
from support.polling import until

QUOTA_BYTES = 4 << 20


class EtcdCluster(DatastoreCluster[EtcdDatastore]):
    """See `DatastoreCluster`. Leases are long, so that a busy machine causes no election; `expire` ends one early."""

    def __init__(self, directory: Path, etcd: EtcdServer, prefix: str = "") -> None:
        super().__init__(directory)
        self.etcd = etcd
        self.options = EtcdOptions(lease_s=120)
        self.access = new_access(checked_spec(etcd.spec(prefix)))
        self.keys = Keyspace(self.access)
        #: Each member's proxies, one for each member of etcd.
        self.proxies: dict[int, list[Proxy]] = {}
        self._resources = ExitStack()
        self._expires_when_cut = False

    def configure(self, **options: Any) -> None:
        options.pop("keep_entries", None)  # the log is kept back to the previous snapshot
        self.options = replace(self.options, **options)

    def detect_failures_quickly(self) -> None:
        self._expires_when_cut = True

    async def bootstrap(self, **state: Any) -> None:
        self.prepare_joiner(1)
        await create_state(self.access, Membership((member(1),)), **state)

    def prepare_joiner(self, raft_id: int) -> None:
        self.proxies[raft_id] = [self._resources.enter_context(Proxy(url)) for url in self.etcd.endpoints]
        access = DatastoreAccess()
        access.CopyFrom(self.access)
        access.spec.endpoints[:] = [proxy.url for proxy in self.proxies[raft_id]]
        write_directory(self.path(raft_id), access, raft_id)

    def _new_datastore(self, raft_id: int, observer: Observer, unlock_key: bytes | None) -> EtcdDatastore:
        return EtcdDatastore(
            self.path(raft_id), self.machines[raft_id], options=self.options, observer=observer, unlock_key=unlock_key
        )

    def cut(self, raft_id: int) -> None:
        self.isolated.add(raft_id)
        for proxy in self.proxies[raft_id]:
            proxy.cut()
        if self._expires_when_cut:
            self.expire(raft_id)

    def hold_writes(self, raft_id: int, *, answers: bool = False) -> None:
        """Holds all of a member's requests, or only the answers to them."""
        for proxy in self.proxies[raft_id]:
            proxy.hold(requests=not answers, answers=answers)

    async def write_is_held(self, raft_id: int) -> None:
        proposals = self.datastores[raft_id]._local.proposals
        await until(lambda: len(proposals) and not proposals.waiting)
        await until(lambda: any(any(proxy.held_bytes.values()) for proxy in self.proxies[raft_id]))

    def heal(self, *, loses_history: bool = False) -> None:
        if loses_history:
            self.etcd.compact()
        self.isolated.clear()
        for proxies in self.proxies.values():
            for proxy in proxies:
                proxy.heal()

    async def close(self) -> None:
        with self._resources:
            await self.stop()

    def expire(self, raft_id: int) -> None:
        """Ends a member's lease in etcd without its knowledge."""
        self.etcd.ctl("lease", "revoke", f"{self.datastores[raft_id]._coordinator.lease.id:x}")

    async def problem(self, raft_id: int, text: str) -> ExternalDatastoreError:
        """Waits until a member reports a problem that contains a text, and returns it."""
        status = self.datastores[raft_id].status
        try:
            await until(lambda: text in str(status().problem))
        except TimeoutError:
            raise AssertionError(f"expected {text!r}, but the status is {status()}") from None
        problem = status().problem
        assert problem is not None
        return problem

    @asynccontextmanager
    async def direct(self) -> AsyncIterator[SharedState]:
        """Yields the cluster's state, reached without a proxy."""
        client = EtcdClient()
        client.configure(self.access.spec, await asyncio.to_thread(read_tls_files, self.access.spec))
        try:
            yield SharedState(client, self.keys)
        finally:
            await client.close()

    async def read(self, prefix: bytes) -> dict[bytes, bytes]:
        """Returns the keys with a prefix, and their values."""
        async with self.direct() as state:
            return {item.key: item.value for item in (await state.client.get(prefix, end_of(prefix))).kvs}

    async def put(self, values: dict[bytes, bytes]) -> None:
        """Writes keys behind the datastores' backs."""
        async with self.direct() as state:
            await state.client.transact([], [put(key, value) for key, value in values.items()])


async def check_access(access: DatastoreAccess) -> None:
    """Raises `ExternalDatastoreError` unless the state can be read."""
    async with provisioning._connected(access) as state:
        await state.view()
