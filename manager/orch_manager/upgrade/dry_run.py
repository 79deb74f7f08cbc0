"""A script that opens and migrates a copy of a manager's state in memory, and fails if that manager would fail.

`orch node upgrade` runs it for each manager before it installs anything. Standard input has a line with the cluster's
unlock key, which may be empty, and then a ZIP archive of the manager's state directory. If the state is in etcd, the
archive also has the file `etcd`, a `RangeResponse` with the cluster's keys. The argument is a log index that the
manager is known to have applied, or 0. The script prints the result of `stacks_with_old_keys` as JSON.
"""

import asyncio
import io
import json
import sys
import zipfile
from bisect import bisect_left
from dataclasses import dataclass
from pathlib import Path
from typing import Final, override

from orch_consensus.applier import Applier
from orch_consensus.datastore import Observer
from orch_consensus.key_file import read_key_file
from orch_consensus.proposals import ProposalTracker
from orch_etcd.applied_state import AppliedState
from orch_etcd.client import EtcdClient
from orch_etcd.keyspace import Keyspace
from orch_etcd.shared_state import SharedState
from orch_manager.state.autolock import parse_key
from orch_manager.store.batches import finish_transaction
from orch_manager.store.changes import encode_entry
from orch_manager.store.store import Store
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade.checks import load_schema
from orch_manager.upgrade.schema_migration import migrate_schema
from orch_manager.upgrade.steps.old_keys import stacks_with_old_keys
from orch_proto import defaults
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_proto.etcd_pb2 import RangeResponse
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.storage import open_storage
from orch_support.clock import now_unix_ms

#: The name of the copied directory in error messages.
_DIRECTORY: Final = Path("manager")


class _Discarded:
    """A lock that excludes nobody, or an open file that drops what is written to it."""

    def write(self, offset_bytes: int, data: bytes) -> None: ...
    def truncate(self, size_bytes: int) -> None: ...
    def sync_data(self) -> None: ...
    def close(self) -> None: ...
    def release(self) -> None: ...


@dataclass(frozen=True, slots=True)
class _CopiedFiles:
    """`Files` in memory. Opening a log repairs its end, but reads nothing back, so such writes are dropped."""

    contents: dict[Path, bytes]

    def list(self, directory: Path) -> list[str]:
        return sorted(path.name for path in self.contents if path.parent == directory)

    def read(self, path: Path, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        if path not in self.contents:
            raise FileNotFoundError(path)
        return self.contents[path][offset_bytes : None if size_bytes is None else offset_bytes + size_bytes]

    def rename(self, source: Path, target: Path) -> None:
        self.contents[target] = self.contents.pop(source, b"")

    def remove(self, path: Path) -> None:
        self.contents.pop(path, None)

    def mode(self, path: Path) -> int:
        del path
        return 0o600

    def create(self, path: Path, preallocate_bytes: int = 0) -> _Discarded:
        del path, preallocate_bytes
        return _Discarded()

    def sync_directory(self, directory: Path) -> None: ...
    def create_directory(self, path: Path) -> None: ...

    open = lock = create


class _CopiedEtcd(EtcdClient):
    """An etcd client that reads from a copy of the keys."""

    def __init__(self, copy: RangeResponse) -> None:
        super().__init__()
        self._items = sorted(copy.kvs, key=lambda item: item.key)

    @override
    async def get(self, key: bytes, end: bytes = b"", *, limit: int = 0, attempt_s: float = 0) -> RangeResponse:
        first, last = (bisect_left(self._items, each, key=lambda item: item.key) for each in (key, end or key + b"\0"))
        return RangeResponse(kvs=self._items[first:last][: limit or None])


def _replay_log(store: Store, files: _CopiedFiles, unlock_key: bytes | None, applied_index: int) -> None:
    """Loads the embedded datastore's snapshot and its whole log, whose last entries are about to be committed."""
    _, recovered = open_storage(
        _DIRECTORY, files=files, options=RaftOptions(), observer=Observer(), unlock_key=unlock_key
    )
    if recovered.state is not None:
        store.restore(recovered.state)()
    applier = Applier(store, ProposalTracker(), index=recovered.snapshot.index, term=recovered.snapshot.term)
    applier.add(entry for entry in recovered.log.entries if entry.index > recovered.snapshot.index)
    while applier.apply_some():
        pass
    if applier.index < applied_index:
        sys.exit(
            f"its log ends at entry {applier.index}, but the running manager has reached {applied_index}, "
            "so run `orch backup save` before that manager restarts, and check its disk"
        )


async def _replay_etcd(store: Store, files: _CopiedFiles, unlock_key: bytes | None) -> None:
    access = DatastoreAccess(
        spec=DatastoreSpec(prefix=json.loads(files.read(_DIRECTORY / "datastore.json"))["prefix"]),
        state_id=json.loads(files.read(_DIRECTORY / "member.json"))["state_id"],
        encryption_key=read_key_file(files, _DIRECTORY / "data.key", unlock_key).format(),
    )
    state = SharedState(_CopiedEtcd(RangeResponse.FromString(files.read(_DIRECTORY / "etcd"))), Keyspace(access))
    await AppliedState(store, Observer()).catch_up(state, await state.view())


async def _main() -> None:
    key_text = sys.stdin.buffer.readline().decode().strip()
    unlock_key = parse_key(key_text) if key_text else None
    with zipfile.ZipFile(io.BytesIO(sys.stdin.buffer.read())) as archive:
        # The archive comes from a host, which is not trusted with this machine's memory.
        if sum(each.file_size for each in archive.infolist()) > defaults.BACKUP_BYTES:
            sys.exit(f"it exceeds the limit of {defaults.BACKUP_BYTES} bytes")
        files = _CopiedFiles({_DIRECTORY / name: archive.read(name) for name in archive.namelist()})
    # This datastore never starts, because it would wait for the other managers.
    store = Store(lambda machine: EmbeddedDatastore(_DIRECTORY, machine, files=files), load_schema=load_schema)
    if _DIRECTORY / "etcd" in files.contents:
        await _replay_etcd(store, files, unlock_key)
    else:
        _replay_log(store, files, unlock_key, int(sys.argv[1]))
    transaction = Transaction(PendingState(store), now_unix_ms())
    migrate_schema(transaction)
    entry = encode_entry([finish_transaction(transaction, reason="upgrade", author="")])
    old_keys = stacks_with_old_keys(store)
    (refusal,) = store.apply(store.index + 1, 0, entry) or (None,)
    if refusal is not None:
        raise refusal
    json.dump(old_keys, sys.stdout)


if __name__ == "__main__":
    asyncio.run(_main())
