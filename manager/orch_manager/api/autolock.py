"""Autolock: changes the cluster's unlock key, and keeps this manager's key file encrypted with it."""

import asyncio
from contextlib import closing
from typing import Final

from orch_consensus.datastore import Member
from orch_consensus.errors import ConsensusError
from orch_manager import datastores
from orch_manager.members.peers import Peers
from orch_manager.state.autolock import change_key, current_key, format_key
from orch_manager.store.store import Store
from orch_proto.control_pb2 import UnlockKeyAction, UnlockKeyResponse
from orch_proto.objects_pb2 import Cluster, Node
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.waiting import wait_until

_log = loggers.get("manager")
_CHECK_S: Final = 30.0
_RETRY_S: Final = 1.0
_CONFIRM_S: Final = 5.0


class Autolock:
    """Keeps this manager's key file encrypted with the cluster's unlock key, and changes that key.

    Args:
        store: the cluster's state.
        node_id: the ID of this manager's node.
        encrypted_with: the unlock key that the key file is encrypted with at startup, or None if it was not locked.
        datastore_lock: held while the datastore is replaced, so that the key file is not rewritten at the same time.
        peers: a client for the other managers, or None for a standalone manager.
    """

    def __init__(
        self,
        store: Store,
        node_id: str,
        encrypted_with: bytes | None,
        datastore_lock: asyncio.Lock,
        peers: Peers | None,
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._encrypted_with = encrypted_with
        self._datastore_lock = datastore_lock
        self._peers = peers
        self._key_changed = asyncio.Event()

    async def change(self, action: UnlockKeyAction.ValueType) -> UnlockKeyResponse:
        """Rotates the unlock key or turns autolock on or off, and waits for the managers to confirm.

        A manager confirms once it has rewritten its key file, so that it would need the new key after a restart. A
        manager that does not confirm in time is named in the response instead of causing an error, because the caller
        must learn the new key in any case.

        Raises:
            InvalidArgument: the request names no action.
            FailedPrecondition: there is no key to rotate.
        """
        key = await change_key(self._store, action)
        response = UnlockKeyResponse(unlock_key=format_key(key))
        members = self._store.datastore.members
        confirmations = await asyncio.gather(*(self._confirms(member) for member in members))
        for member, has_confirmed in zip(members, confirmations, strict=True):
            if not has_confirmed:
                node = self._store.get(Node, member.node_id) or Node()
                response.unconfirmed_managers.append(node.description.hostname or member.node_id)
        return response

    async def wait_encrypted(self) -> None:
        """Waits until this manager's key file is encrypted with the unlock key in the cluster's state.

        If autolock is off, it waits until the key file is no longer locked.
        """
        await wait_until(lambda: self._encrypted_with == self._desired(), self._key_changed)

    async def keep_encrypted(self) -> None:
        """Re-encrypts this manager's key file whenever the cluster's unlock key changes. Runs until cancelled."""
        with closing(self._store.signal(Cluster)) as signal:
            while True:
                if self._encrypted_with and self._is_outdated():
                    # Catch up first. A manager that is still loading its state may see a state from before the cluster
                    # was locked with this key.
                    try:
                        await self._store.read_barrier()
                    except ConsensusError:
                        await asyncio.sleep(_RETRY_S)
                        continue
                if self._is_outdated():
                    await self._encrypt_with(self._desired())
                await signal.wait(_CHECK_S)

    def _desired(self) -> bytes | None:
        return current_key(self._store.all(Cluster)) or None

    def _is_outdated(self) -> bool:
        return bool(self._store.all(Cluster)) and self._desired() != self._encrypted_with

    async def _encrypt_with(self, key: bytes | None) -> None:
        async with self._datastore_lock:
            await self._store.datastore.set_unlock_key(key)
            previous, self._encrypted_with = self._encrypted_with, key
            self._key_changed.set()
            _log.info("encryption_keys.locked" if key else "encryption_keys.unlocked", node=self._node_id)
            # Rotate the data encryption key too, because the old unlock key and a copy of the disk would reveal it.
            if key and previous and await datastores.rotate_encryption_key(self._store.datastore):
                _log.info("encryption_keys.rotated", node=self._node_id)

    async def _confirms(self, member: Member) -> bool:
        try:
            async with asyncio.timeout(_CONFIRM_S):
                if self._peers is None or member.node_id == self._node_id:
                    await self.wait_encrypted()
                else:
                    await self._peers.wait_encrypted(member.address)
        except OrchError, TimeoutError:
            return False
        return True
