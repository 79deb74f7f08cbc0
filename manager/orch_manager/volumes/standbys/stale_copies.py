"""Removes the stale copy after a volume with a standby has moved, because it would occupy disk space for ever."""

from collections.abc import Iterable
from functools import partial

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.state.volumes.copies import STALE, actual_state, copies_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.node_pb2 import NodeCall, VolumeListCall, VolumeRemoveCall
from orch_proto.objects_pb2 import VolumeCopy
from orch_rpc.errors import OrchError
from orch_support import loggers

_log = loggers.get("standbys")


async def remove_stale_copies(store: Store, calls: NodeCallClient, volumes: Iterable[str]) -> None:
    """Removes the volumes' stale copies on btrfs. Errors are only logged, because the next snapshot retries.

    The caller must hold the volumes' snapshot lock, and have just recorded a snapshot. That proves that both the
    current copy and its standby have the data.
    """
    for volume in volumes:
        for copy in copies_of(store, volume):
            if copy.state == STALE and copy.is_subvolume:
                try:
                    await _remove(store, calls, copy)
                except OrchError as error:
                    _log.debug("standby.old_copy_stays", volume=volume, node=copy.node_id, reason=error)


async def _remove(store: Store, calls: NodeCallClient, copy: VolumeCopy) -> None:
    listing = await calls.ask(copy.node_id, NodeCall(volume_list=VolumeListCall(name=copy.volume)))
    if not listing.HasField("volume_list"):
        return
    for found in (each for each in listing.volume_list.volumes if each.name == copy.volume):
        # The node's own note shows that no import or move has put other data there since.
        is_stale = found.stale_below and actual_state(store, copy.node_id, found) == STALE
        is_locked = any(other.HasField("lock") for other in copies_of(store, copy.volume))
        if not is_stale or is_locked:
            return
        result = await calls.ask(copy.node_id, NodeCall(volume_remove=VolumeRemoveCall(name=copy.volume)))
        if result.HasField("error"):
            return
    with translate_errors(f"cannot remove the old copy of {copy.volume}"):
        await store.update(partial(_forget, copy), reason="standby")


def _forget(copy: VolumeCopy, transaction: Transaction) -> None:
    if transaction.get(VolumeCopy, copy.id) == copy:
        transaction.delete(VolumeCopy, copy.id)
