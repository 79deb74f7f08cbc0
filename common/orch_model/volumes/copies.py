"""How the copies of a volume are shown."""

from __future__ import annotations

from orch_model.enums import enum_word
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import VolumeCopyState


def copy_state(volume: LocalVolume) -> str:
    """Returns the state of a copy as in docs/volumes.md, or "-" for a volume that ties no task to its node."""
    if volume.is_missing:
        return "missing"
    if volume.is_held:
        return "held"
    return enum_word(VolumeCopyState, volume.state).replace("_", "-") if volume.state else "-"
