"""Rules, names and messages for the copies of a volume. A copy is one node's data for a named local volume."""

import re
import shlex
import time
from typing import Final

from orch_model.enums import enum_word
from orch_model.volumes.anonymous import creator_key
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_ORPHANED, VolumeCopyState

_BEFORE_RESTORE: Final = re.compile(r"-before-restore-\d{8}-\d{6}\Z")
#: The most characters of the original name to keep. This leaves room for the suffix and for a team's name.
_STEM_LENGTH: Final = 150


def name_before_restore(volume: str, now_ms: int) -> str:
    """Returns the name under which a volume's current data is set aside when a restore replaces it.

    The name ends with ``-before-restore-`` and a timestamp.
    """
    return volume[-_STEM_LENGTH:].lstrip("_.-") + time.strftime(
        "-before-restore-%Y%m%d-%H%M%S", time.gmtime(now_ms // 1000)
    )


def is_from_before_restore(volume: str) -> bool:
    """Returns whether a volume's name marks it as data that a restore has replaced (see `name_before_restore`)."""
    return bool(_BEFORE_RESTORE.search(volume))


def restored_name(volume: str) -> str:
    """Returns the original name of a volume that a restore has set aside, by removing ``-before-restore-TIME``."""
    return _BEFORE_RESTORE.sub("", volume)


def must_keep(state: VolumeCopyState.ValueType) -> bool:
    """Returns whether a volume copy in this state is protected from deletion, because it is diverged or orphaned.

    Such a copy is not in use, but may have newer data than the current copy. Only `orch volume rm --node` may delete
    it.
    """
    return state in (VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_ORPHANED)


def export_command(volume: str, node: str) -> str:
    """Returns the `orch volume export` command that saves one node's copy of a volume to a tar file.

    The file's name includes the node's name, so that the export does not overwrite a backup.
    """
    return shlex.join(["orch", "volume", "export", "--from", node, volume, f"{volume}-{node}.tar"])


def keep_refusal(volume: str, node: str, state: VolumeCopyState.ValueType) -> tuple[str, str]:
    """Returns (reason, advice) for refusing to delete a diverged or orphaned copy of a volume."""
    history = "has diverged" if state == VOLUME_COPY_STATE_DIVERGED else "is orphaned"
    return (
        f"the copy of {volume} on {node} {history}, and may have data that no other has",
        f"save it: {export_command(volume, node)}; then remove it: orch volume rm --node {node} {volume}",
    )


def unconfirmed_reason(volume: str, node: str) -> str:
    """Returns the message that explains why an unconfirmed copy of a volume is not used.

    A copy is unconfirmed if it is known only from its node's report, and no task has started with it.
    """
    return f"{volume} was found on {node}, and no task has started with it since"


def confirm_command(volume: str, node: str) -> str:
    """Returns the command with which a user confirms that a node's unconfirmed copy has the volume's real data."""
    return shlex.join(["orch", "volume", "create", "--node", node, volume])


def loss_advice(volume: str, *, has_standby: bool) -> str:
    """Returns advice on how to recover a lost volume: fail over, restore, import, or start empty."""
    failover = f"`orch volume failover {volume}` (from its standby), " if has_standby else ""
    restore = "" if creator_key(volume) else f"`orch volume restore {volume}` (if it has a backup) or "
    return (
        f"bring it back with {failover}{restore}`orch volume import {volume} FILE`, "
        f"or start empty with `orch volume rm {volume}`"
    )


def copy_state(volume: LocalVolume) -> str:
    """Returns the state of a node's copy of a volume for display, such as "current" or "missing".

    The result is "-" if the volume ties no task to its node. docs/reference/volumes.md lists the states.
    """
    if volume.is_missing:
        return "missing"
    if volume.is_locked:
        return "locked"
    return enum_word(VolumeCopyState, volume.state).replace("_", "-") if volume.state else "-"
