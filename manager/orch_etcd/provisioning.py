"""Creates, checks and erases a cluster's state in etcd.

All coroutines raise `ExternalDatastoreError` on failure.
"""

import asyncio
import io
import json
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from orch_consensus.datastore import SnapshotWriter
from orch_consensus.errors import DatastoreFull, ExternalDatastoreError
from orch_consensus.keys import Keyring
from orch_consensus.membership import Membership, SnapshotMeta
from orch_etcd.client import EtcdClient
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import Keyspace, damaged, delete, end_of, is_unchanged, put
from orch_etcd.shared_state import FORMAT, SharedState, describe
from orch_proto import defaults
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_proto.etcd_pb2 import KeyValue

_OTHER_PREFIX = "give this cluster a prefix of its own with --datastore-prefix"
_POLL_S = 0.2


def new_access(spec: DatastoreSpec) -> DatastoreAccess:
    """Returns the access data for a new state in etcd, with a random state ID and a new encryption key.

    The settings in `spec` must already be validated. The result includes them, with the contents of the CA file.

    Raises:
        ExternalDatastoreError: The TLS files cannot be used.
    """
    access = DatastoreAccess(spec=spec, state_id=secrets.token_hex(16), encryption_key=Keyring.generate().format())
    access.spec.ca_pem = read_tls_files(spec).ca.decode()
    return access


@asynccontextmanager
async def _connected(access: DatastoreAccess) -> AsyncIterator[SharedState]:
    client = EtcdClient()
    client.configure(access.spec, await asyncio.to_thread(read_tls_files, access.spec))
    try:
        yield SharedState(client, Keyspace(access))
    finally:
        await client.close()


async def check_spec(spec: DatastoreSpec, *, index: int = 0) -> str:
    """Checks that all etcd endpoints answer, and returns the ID of the state stored under the prefix.

    Returns "" if there is no state. It also returns "" if the state's log ends before `index`, because such a state is
    an outdated copy, for example in an etcd that was restored from a backup.
    """
    async with _connected(new_access(spec)) as state:
        await state.client.check_endpoints(state.keys.state)
        found = (await state.client.get(state.keys.state)).kvs
        written = (await state.client.get(state.keys.written)).kvs
        if not found or not written:
            return ""
        return describe(found[0])["id"] if _number(written[0]) >= index else ""


def _number(item: KeyValue) -> int:
    """Returns the index or term at the start of a signed value, without verifying the signature."""
    if (digits := re.match(rb"\d{1,20}", item.value)) is None:
        raise damaged(item.key)
    return int(digits[0])


async def create_state(
    access: DatastoreAccess,
    membership: Membership,
    *,
    write_state: SnapshotWriter | None = None,
    index: int = 1,
    term: int = 1,
    cluster_id: str = "",
    overwrite: bool = False,
) -> None:
    """Writes the initial state of a cluster to etcd, and activates it in one transaction.

    Args:
        access: The result of `new_access`.
        membership: The first managers.
        write_state: Writes the store's initial contents, as the function from `StateMachine.snapshot` does. None for a
            new cluster, which starts empty.
        index: The log index of the initial contents. The log continues from there.
        term: The initial term. The first leader gets a higher term.
        cluster_id: The ID of the cluster that the contents belong to.
        overwrite: Whether to replace another state under the prefix, provided that its managers have stopped. A state
            left by an interrupted attempt of the same cluster is always replaced, unless it is newer than `index`.
    """
    stream = io.BytesIO()
    if write_state is not None:
        await asyncio.to_thread(write_state, stream)
    async with _connected(access) as state:
        keys = state.keys
        await state.client.check_endpoints(keys.state)
        term_revision = await _check_vacant(state, cluster_id, index, overwrite=overwrite)
        manifest = await state.write_parts(SnapshotMeta(index, term, membership), stream.getvalue())
        description = json.dumps({"format": FORMAT, "id": access.state_id, "cluster": cluster_id}).encode()
        await state.client.transact(
            [is_unchanged(keys.term, term_revision)],
            [
                put(keys.state, description),
                put(keys.term, keys.sign(keys.term, term)),
                put(keys.written, keys.sign(keys.written, index, term)),
                delete(keys.leader),
                delete(keys.log, end_of(keys.log)),
                *state.switch_to(manifest),
            ],
        )
        # Read the key back, because the transaction's result is unreliable: a retry fails if the first attempt
        # succeeded.
        if [item.value for item in (await state.client.get(keys.state)).kvs] != [description]:
            await state.discard_parts(manifest)
            raise ExternalDatastoreError(
                f"another cluster has just taken the prefix {keys.prefix} in etcd", _OTHER_PREFIX
            )


async def _check_vacant(state: SharedState, cluster_id: str, index: int, *, overwrite: bool) -> int:
    """Raises `ExternalDatastoreError` unless a new state may be created under the prefix.

    An existing state may be replaced if `overwrite` is set or it is left over from an interrupted attempt, but only
    once its managers' leases have expired. This waits a few seconds for that.

    Returns:
        The etcd revision at which the term key was last written, or 0 if that key does not exist.
    """
    keys = state.keys
    loop = asyncio.get_running_loop()
    # A manager that was just killed still holds its lease, so wait for the lease to expire.
    until_s = loop.time() + 1.5 * defaults.ETCD_LEASE_MS / 1000
    while True:
        found = {item.key: item for item in (await state.client.get(keys.meta, end_of(keys.meta))).kvs}
        term_revision = found[keys.term].mod_revision if keys.term in found else 0
        if keys.state not in found:
            return term_revision
        is_leftover = (
            term_revision == found[keys.state].mod_revision  # The state has never had a leader.
            and describe(found[keys.state])["cluster"] in ("", cluster_id)
            and (keys.written not in found or _number(found[keys.written]) <= index)
        )
        if not overwrite and not is_leftover:
            raise ExternalDatastoreError(
                f"etcd already holds a cluster under {keys.prefix}",
                f"join it with `orch cluster join`, {_OTHER_PREFIX}, or erase it with --datastore-overwrite",
            )
        if not any(key.startswith(keys.alive) for key in found):
            return term_revision
        if loop.time() >= until_s:
            reason = f"the cluster under {keys.prefix} in etcd still has running managers"
            raise ExternalDatastoreError(reason, f"stop them first, or {_OTHER_PREFIX}")
        await asyncio.sleep(_POLL_S)


async def erase_state(access: DatastoreAccess, *, last_member: int = 0) -> None:
    """Deletes a cluster's state from etcd, unless it is already gone or another state has replaced it.

    Args:
        access: Identifies the state. Its encryption key is not used. If its `known_term` is set, the deletion is
            refused if there has been an election after that term.
        last_member: The Raft ID of the caller, if it is a manager of this state. The deletion is refused if any other
            manager is running.
    """
    async with _connected(access) as state:
        keys = state.keys
        found = {item.key: item for item in (await state.client.get(keys.meta, end_of(keys.meta))).kvs}
        if keys.state not in found or describe(found[keys.state])["id"] != access.state_id:
            return
        if any(key.startswith(keys.alive) for key in found.keys() - {keys.alive_key(last_member)}):
            raise ExternalDatastoreError("another manager is still using it", "make that manager leave first")
        if keys.term in found and 0 < access.known_term < _number(found[keys.term]):
            raise ExternalDatastoreError(
                "another manager has led it since", "check whether that manager still needs it"
            )
        try:
            is_same_state = is_unchanged(keys.state, found[keys.state].mod_revision)
            await state.client.transact([is_same_state], [delete(keys.root, end_of(keys.root))])
        except DatastoreFull:
            # An unconditional delete is safe here, because no other state can be created in a full etcd either.
            await state.client.delete(keys.root, end_of(keys.root))
