"""The messages between the agent and the helpers that copy volumes, run restic and examine the copies."""

from typing import Final

import msgspec

from orch_agent.volumes.messages import Size
from orch_support.helper_protocol import Message

RESTIC_HELPER: Final = "orch_agent.backups.restic_helper"
RSYNC_HELPER: Final = "orch_agent.backups.snapshots.rsync_helper"
FILES_HELPER: Final = "orch_agent.backups.files_helper"
#: Where the rsync helper looks for its programs.
PROGRAM_PATH: Final = "/usr/bin:/bin"
#: restic keeps its cache and the packs that it is uploading here, in memory.
TEMPORARY: Final = "/tmp"  # noqa: S108 -- a private tmpfs
#: A copy of restic's standard error, which its children inherit.
ERRORS_DESCRIPTOR: Final = 9


class Launch(Message, frozen=True):
    """How to run restic."""

    command: list[str]
    environment: dict[str, str]
    #: The mask of the capabilities that restic keeps.
    capabilities: int
    #: The content of files, by the paths at which restic sees them.
    files: dict[str, bytes]
    #: The node's directories, by the paths at which restic sees them.
    directories: dict[str, str]
    #: The keys of the `directories` that it may change.
    writable: list[str]
    #: The descriptors that become its standard error and, if it is given, its standard input.
    errors: int = 2
    input: int | None = None


class Directories(msgspec.Struct, frozen=True):
    """The directory of a volume, and the empty one for its copy."""

    volume: str
    source: str
    copy: str


class CopyVolumes(Message, frozen=True):
    """Asks the rsync helper to copy a group of volumes."""

    group: tuple[Directories, ...]
    max_pause_ms: int


class CopyProgress(Message, frozen=True):
    """The fields of a `Progress` that the helper knows."""

    volume: str
    done_bytes: Size
    total_bytes: Size


class Measured(Message, frozen=True):
    """Reports how much space the copies will need. The helper then waits for `Proceed`."""

    copy_bytes: Size


class Copied(Message, frozen=True):
    """Reports the end of a pass."""


class Sizes(Message, frozen=True):
    """The result: the apparent size of each copy, by volume."""

    apparent_bytes: dict[str, Size]


class MeasureCopies(Message, frozen=True):
    """Asks for the `Sizes` of copies whose directories are given by volume."""

    directories: dict[str, str]


class FinishRestore(Message, frozen=True):
    """Asks the helper to remove from a restored directory what an import would not create, and to sync it to disk."""

    directory: str
