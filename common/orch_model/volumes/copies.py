"""Which copies of a volume must be kept, and how copies are shown."""

from __future__ import annotations

import re
import shlex
import time
from typing import Final

from orch_model.enums import enum_word
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_ORPHANED, VolumeCopyState

_BEFORE_RESTORE: Final = re.compile(r"-before-restore-\d{8}-\d{6}\Z")
#: Leaves room in a volume's name for that suffix, and for a team's name.
_STEM_LENGTH: Final = 150


def name_before_restore(volume: str, now_ms: int) -> str:
    """Returns the name of the volume that keeps the data which a restore replaces."""
    return volume[-_STEM_LENGTH:].lstrip("_.-") + time.strftime(
        "-before-restore-%Y%m%d-%H%M%S", time.gmtime(now_ms // 1000)
    )


def is_from_before_restore(volume: str) -> bool:
    """Returns whether a name comes from `name_before_restore`."""
    return bool(_BEFORE_RESTORE.search(volume))


def restored_name(volume: str) -> str:
    """Returns a name without the suffix of `name_before_restore`."""
    return _BEFORE_RESTORE.sub("", volume)


def must_keep(state: VolumeCopyState.ValueType) -> bool:
    """Returns whether only `orch volume rm --node` may delete a copy: it is out of use, but may have newer data."""
    return state in (VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_ORPHANED)


def export_command(volume: str, node: str) -> str:
    """Returns the command that saves a copy. The file has the node's name, so that it replaces no backup."""
    return shlex.join(["orch", "volume", "export", "--from", node, volume, f"{volume}-{node}.tar"])


def keep_refusal(volume: str, node: str, state: VolumeCopyState.ValueType) -> tuple[str, str]:
    """Returns why a copy that must be kept is not deleted, and what to do."""
    history = "has diverged" if state == VOLUME_COPY_STATE_DIVERGED else "is orphaned"
    return (
        f"the copy of {volume} on {node} {history}, and may have data that no other has",
        f"save it: {export_command(volume, node)}; then remove it: orch volume rm --node {node} {volume}",
    )


def unconfirmed_reason(volume: str, node: str) -> str:
    """Returns why a copy that only its node has reported is not used."""
    return f"{volume} was found on {node}, and no task has started with it since"


def confirm_command(volume: str, node: str) -> str:
    """Returns the command that confirms such a copy."""
    return shlex.join(["orch", "volume", "create", "--node", node, volume])


def loss_advice(volume: str, *, has_standby: bool) -> str:
    """Returns how to end the loss of a volume."""
    failover = f"`orch volume failover {volume}` (from its standby), " if has_standby else ""
    return (
        f"bring it back with {failover}`orch volume restore {volume}` (if it has a backup) "
        f"or `orch volume import {volume} FILE`, or start empty with `orch volume rm {volume}`"
    )


def copy_state(volume: LocalVolume) -> str:
    """Returns the state of a copy (docs/reference/volumes.md), or "-" if the volume ties no task to its node."""
    if volume.is_missing:
        return "missing"
    if volume.is_locked:
        return "locked"
    return enum_word(VolumeCopyState, volume.state).replace("_", "-") if volume.state else "-"
