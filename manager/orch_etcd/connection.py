"""Connects a manager to etcd using the files in its state directory, and reloads them when they change."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

from orch_consensus.datastore import EndpointStatus, ExternalDatastoreStatus
from orch_consensus.errors import (
    DirectoryInUse,
    DurabilityLost,
    ExternalDatastoreError,
    NotInitialised,
    StateLocked,
    StorageError,
)
from orch_consensus.files import OsFiles
from orch_etcd import directory as files
from orch_etcd.client import EtcdClient
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import Keyspace
from orch_etcd.monitor import Monitor
from orch_etcd.shared_state import SharedState
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_support import loggers
from orch_support.state_files import remove_temporary_files

_log = loggers.get("etcd")
_MONITOR_S = 2.0


class EtcdConnection:
    """A manager's connection to etcd, together with the state directory that configures it.

    The constructor locks the directory, which holds the endpoints, the encryption key and the member's ID. The
    connection owns the etcd client and the monitor of etcd's health.

    Raises:
        StorageError: The directory is empty, is in use by another process, or needs an unlock key.
    """

    #: The cluster's state in etcd. Set by `open`.
    state: SharedState

    def __init__(self, directory: Path, unlock_key: bytes | None) -> None:
        if not files.is_initialised(directory):
            raise NotInitialised(directory)
        self._directory = directory
        self._unlock_key = unlock_key
        self.member = files.read_member(directory)
        self.access = DatastoreAccess()
        with contextlib.suppress(ExternalDatastoreError):  # `open` reads the files again and reports the error.
            self.access = files.read_access(directory, unlock_key)
        lock = OsFiles().lock(directory / files.LOCK)
        if lock is None:
            raise DirectoryInUse(directory)
        self._lock = lock
        remove_temporary_files(directory)
        self.client = EtcdClient()
        self.monitor = Monitor(self.client)
        self.file_problem: ExternalDatastoreError | None = None
        self._key_file = asyncio.Lock()
        self._is_open = asyncio.Event()
        self._term_changed = asyncio.Event()

    async def open(self) -> SharedState:
        """Reloads the settings and the encryption key, and returns the object for accessing the state in etcd.

        The encryption key is only ever reloaded here. The next read of the meta keys (`SharedState.view`) verifies the
        key before anything is written with it.

        Raises:
            ExternalDatastoreError: A file cannot be used.
            StateLocked: The key file was replaced by an encrypted one. The process must exit, so that it can be
                unlocked.
        """
        # Show a placeholder status until the first health check, which can only run once all the files have been read.
        if not self._is_open.is_set():
            spec = await asyncio.to_thread(files.read_spec, self._directory)
            unasked = tuple(EndpointStatus(url, "has not been asked yet") for url in spec.endpoints)
            self.monitor.status = ExternalDatastoreStatus(spec.prefix, unasked)
        try:
            async with self._key_file:
                access = await asyncio.to_thread(files.read_access, self._directory, self._unlock_key)
        except StateLocked:
            raise
        except StorageError as error:
            raise ExternalDatastoreError("the state directory cannot be read", str(error)) from error
        await self._configure(access.spec)
        self.access = access
        self.state = SharedState(self.client, Keyspace(self.access))
        if not self._is_open.is_set():
            self.monitor.status = ExternalDatastoreStatus(access.spec.prefix, ())
        self._is_open.set()
        return self.state

    async def _configure(self, spec: DatastoreSpec) -> None:
        tls_files = await asyncio.to_thread(read_tls_files, spec)
        self.client.configure(spec, tls_files)
        spec.ca_pem = tls_files.ca.decode()  # A joining manager must get the CA that is in use now.

    async def close(self) -> None:
        """Closes the connections to etcd and releases the lock on the state directory."""
        self._lock.release()
        await self.client.close()

    async def maintain(self) -> None:
        """Runs the periodic upkeep of the connection until cancelled.

        Every few seconds, it checks etcd's health, frees space if etcd has just become full, and reloads the endpoints
        and certificates from disk.
        """
        await self._is_open.wait()
        while True:
            was_full = self.monitor.status.is_full
            await self.monitor.measure(self.state.keys)
            if self.monitor.status.is_full and not was_full:
                with contextlib.suppress(ExternalDatastoreError):
                    await self._make_room()
            try:
                spec = await asyncio.to_thread(files.read_spec, self._directory)
                if spec.prefix == self.access.spec.prefix:
                    await self._configure(spec)
                    self.access = DatastoreAccess(
                        spec=spec, state_id=self.access.state_id, encryption_key=self.access.encryption_key
                    )
                self.file_problem = None
            except ExternalDatastoreError as error:  # Keep using the existing connections.
                self.file_problem = error
            await asyncio.sleep(_MONITOR_S)

    async def _make_room(self) -> None:
        """Frees space in a full etcd by trimming the log and, if enabled, compacting etcd's history.

        Neither step needs free space. They give the operator's defragmentation something to reclaim.
        """
        _log.error("etcd.full")
        await self.state.trim(await self.state.view())
        if not self.access.spec.skip_compaction:
            await self.client.compact((await self.state.view()).revision)

    def saw_term(self, term: int) -> None:
        """Remembers a term if it is the highest that this manager has seen, for `save_terms` to persist."""
        if term > self.member.term:
            self.member = replace(self.member, term=term)
            self._term_changed.set()

    async def save_terms(self) -> None:
        """Writes the highest term that this manager has seen to disk whenever it changes, until cancelled.

        Elections do not wait for this write, and a failure is only logged.
        """
        while True:
            await self._term_changed.wait()
            self._term_changed.clear()
            try:
                await asyncio.to_thread(files.write_member, self._directory, self.member)
            except OSError as error:
                _log.warning("etcd.term_not_saved", reason=error)

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """Rewrites the key file, encrypted with the unlock key, or in plaintext if the unlock key is None.

        Raises:
            DurabilityLost: The file could not be written.
        """
        try:
            async with self._key_file:
                await asyncio.to_thread(files.write_key, self._directory, self.access, unlock_key)
                self._unlock_key = unlock_key
        except OSError as error:
            raise DurabilityLost(f"write the key file in {self._directory}", error) from error
