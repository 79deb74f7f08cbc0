"""Why a step of a backup has failed."""

from enum import StrEnum
from typing import Final


class Cause(StrEnum):
    """The failures that are told apart, by the codes that `BackupCall` lists."""

    DENIED = "PERMISSION_DENIED"
    UNREACHABLE = "DEADLINE_EXCEEDED"
    TARGET_FULL = "OUT_OF_RANGE"
    MISSING = "NOT_FOUND"
    WRONG_KEY = "UNAUTHENTICATED"
    DAMAGED = "DATA_LOSS"
    OTHER = ""
    #: The leader's own: another cluster has resumed backups to the target.
    TAKEN_OVER = "TAKEN_OVER"
    #: The leader's own: the backup is complete, but old ones could not be removed.
    RETENTION = "RETENTION"


#: These are faults of the whole target, and not of one repository.
TARGET_CAUSES: Final = (Cause.DENIED, Cause.UNREACHABLE, Cause.TARGET_FULL)
