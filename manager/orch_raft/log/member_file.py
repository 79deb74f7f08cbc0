"""The file that identifies the member that owns a state directory.

It has one line, `<Raft ID> <phase> <checksum>`, with numbers in hex, and is replaced atomically. The phase
distinguishes a new directory from one that lost its data: a member that has forgotten its vote must not participate.
"""

from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from zlib import crc32

from orch_consensus.errors import MemberFileCorrupt
from orch_consensus.files import Files, replace_file


class MemberPhase(Enum):
    """The initialisation phase of a state directory."""

    #: A bootstrap is in progress. It can be repeated as long as there is no snapshot.
    BOOTSTRAPPING = "bootstrapping"
    #: The member is waiting for its first snapshot from the leader.
    JOINING = "joining"
    #: The member has had a snapshot. A missing snapshot now means corruption.
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class MemberFile:
    """The contents of the member file: a state directory's Raft ID and its initialisation phase."""

    raft_id: int
    phase: MemberPhase

    def write(self, files: Files, path: Path) -> None:
        """Replaces the file atomically and durably. Raises OSError on failure."""
        body = f"{self.raft_id:x} {self.phase.value}"
        replace_file(files, path, f"{body} {crc32(body.encode()):08x}\n".encode())

    @classmethod
    def read(cls, files: Files, path: Path) -> MemberFile | None:
        """Reads the file, or returns None if it does not exist.

        Raises:
            MemberFileCorrupt: The file is malformed or does not match its checksum.
            OSError: The file cannot be read.
        """
        try:
            raw = files.read(path)
        except FileNotFoundError:
            return None
        try:
            raft_id, phase, checksum = raw.decode().split()
            if int(checksum, 16) != crc32(f"{raft_id} {phase}".encode()):
                raise MemberFileCorrupt(path)
            return cls(int(raft_id, 16), MemberPhase(phase))
        except ValueError:
            raise MemberFileCorrupt(path) from None
