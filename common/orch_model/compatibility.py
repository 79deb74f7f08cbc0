"""Rules for clusters whose nodes run different versions: no node may silently ignore part of a task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import Message

from orch_proto.objects_pb2 import EngineDescription, Task

#: The format version of snapshots and log entries. A manager rejects newer versions.
SCHEMA_VERSION: Final = 1
#: The version that agents report when they connect. Increase it when their session or `_FEATURES` changes.
AGENT_PROTOCOL_VERSION: Final = 2
#: The first protocol version that implements a feature, the feature's name, and whether a task uses it. Newest first.
_FEATURES: Final[tuple[tuple[int, str, Callable[[Task], bool]], ...]] = ()


def required_protocol(task: Task) -> tuple[int, str]:
    """Returns the lowest agent protocol version that can run a task, and the feature that requires it."""
    return next(((version, name) for version, name, is_used in _FEATURES if is_used(task)), (0, ""))


def is_older_than(engine: EngineDescription, protocol_version: int) -> bool:
    """Returns whether a node reports an agent that predates a protocol version."""
    return bool(engine.version) and engine.protocol_version < protocol_version


def has_unknown_fields(message: Message) -> bool:
    """Returns whether a message has fields, at any depth, that this version does not recognise."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    return known.ByteSize() != message.ByteSize()
