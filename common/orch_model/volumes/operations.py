"""What the record of an `Operation` means."""

from typing import Final

from orch_proto.objects_pb2 import Operation

#: The kinds of operation that lock their volumes, each with the word for what it does to them. Backups and checks only
#: read, so they lock nothing.
ACTIVITIES: Final = {
    Operation.KIND_MOVE: "moving",
    Operation.KIND_RESTORE: "restoring",
    Operation.KIND_FAILOVER: "failing over",
    Operation.KIND_CONVERT: "converting",
    Operation.KIND_IMPORT: "importing",
    Operation.KIND_SNAPSHOT: "sending",
}


def is_open(operation: Operation) -> bool:
    """Returns whether an operation has not ended yet."""
    return operation.phase in (Operation.PHASE_RUNNING, Operation.PHASE_SWITCHING)


def locked_volumes(operation: Operation) -> tuple[str, ...]:
    """Returns the volumes that no other operation may change at present."""
    return tuple(operation.volumes) if is_open(operation) and operation.kind in ACTIVITIES else ()
