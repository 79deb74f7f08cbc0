"""Names snapshots, and decides which of them are outdated."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from orch_manager.backups.groups import usable_copies
from orch_manager.state.volume_copies import REPLACED, copies_of, copy_on
from orch_manager.store.tables import StoreReader

_ID: Final = re.compile(r"(\d{13})-[0-9a-z]{1,8}-([0-9A-Za-z_-]{1,40})")


class Origin(NamedTuple):
    """When and where a snapshot was taken."""

    taken_at_unix_ms: int
    node_id: str


def new_snapshot_id(origin: Origin, unique: str) -> str:
    """Returns an ID that states a snapshot's origin and sorts by its time. `unique` is a new object ID."""
    return f"{origin.taken_at_unix_ms:013d}-{re.sub('[^0-9a-z]', '', unique)[-8:]}-{origin.node_id}"


def origin_of(snapshot_id: str) -> Origin | None:
    """Returns what an ID states, or None if `new_snapshot_id` has not made it."""
    match = _ID.fullmatch(snapshot_id)
    return Origin(int(match[1]), match[2]) if match else None


def outdated(reader: StoreReader, volume: str, snapshot_ids: Iterable[str]) -> list[str]:
    """Returns the snapshots that are earlier states of a volume's usable copy, other than its standby.

    Managers that were restored from a backup may not know of a failover. The snapshots since then come from a node
    whose copy they never saw replaced, and may be all that is left of the newest data.
    """
    current = usable_copies(reader, volume)
    recorded = {copy.standby.snapshot_id for copy in copies_of(reader, volume)}
    if len(current) != 1:
        return []

    def is_earlier(origin: Origin | None) -> bool:
        if origin is None:
            return False
        if origin.node_id == current[0].node_id or origin.taken_at_unix_ms <= current[0].meta.created_at_unix_ms:
            return True
        old = copy_on(reader, volume, origin.node_id)
        return old is not None and old.state in REPLACED and origin.taken_at_unix_ms <= old.meta.updated_at_unix_ms

    return [each for each in snapshot_ids if each not in recorded and is_earlier(origin_of(each))]
