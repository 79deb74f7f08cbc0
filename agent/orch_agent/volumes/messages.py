"""The messages between the agent and the helpers that archive, mount, send and receive volumes."""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec

from orch_proto import defaults
from orch_support.helper_protocol import Message

ARCHIVE_HELPER: Final = "orch_agent.volumes.archive_helper"
MOUNT_HELPER: Final = "orch_agent.volumes.mount_helper"
RECEIVE_HELPER: Final = "orch_agent.volumes.btrfs.receive_helper"
SEND_HELPER: Final = "orch_agent.volumes.btrfs.send_helper"
#: How much the helper that receives a snapshot may write to the pool for each `Granted` message from the agent.
ROOM_BYTES: Final = 32 * defaults.MIB
Phase = Literal["PHASE_COPYING", "PHASE_VERIFYING"]
Size = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]

# ---- archives --------------------------------------------------------------------------------------


class Pack(Message, frozen=True):
    """Asks the helper to write a volume's directory to standard output as a tar archive.

    The helper reports the volume's size, waits for `Proceed`, writes the archive, and then reports any warnings.
    """

    directory: str
    exact: bool


class Unpack(Message, frozen=True):
    """Asks the helper to unpack the tar archive on standard input, and to report once the data is on disk."""

    directory: str
    exact: bool
    can_grow: bool = False


class Proceed(Message, frozen=True):
    """Tells the helper that the agent is ready to read the archive."""


class Processed(Message, frozen=True):
    """A progress message from the helper, which the agent forwards to the caller as a `Progress`."""

    phase: Phase
    done_bytes: Size


class Report(Message, frozen=True):
    """A result from the helper, with the data's size, warnings or fingerprint, for the agent's `VolumeReport`."""

    size_bytes: Size = 0
    warnings: tuple[str, ...] = ()
    fingerprint: str = ""


# ---- mounts ----------------------------------------------------------------------------------------


class Mount(Message, frozen=True):
    """The helper operation that mounts a device or a file server's share, with the file system type `kind`."""

    kind: str
    device: str
    options: Sequence[str]


class MountImage(Message, frozen=True):
    """The helper operation that mounts the layers of an image, listed topmost first, as a read-only overlay."""

    layers: Sequence[str]


class MountLayer(Message, frozen=True):
    """The helper operation that mounts the fixed-size ext4 image file in which a writable layer is stored.

    The file is created if necessary.
    """

    backing_file: str
    size_bytes: int
    is_durable: bool


class Populate(Message, frozen=True):
    """The helper operation that fills an empty mounted volume with the files at `path` in an image's layers."""

    layers: Sequence[str]
    path: str


class PopulateDirectory(Message, frozen=True):
    """The helper operation that fills an empty local volume with the files at `path` in an image's layers."""

    layers: Sequence[str]
    path: str
    #: The file to create before the first file is copied, so that an interrupted copy can be undone.
    marker: str
    is_durable: bool


class CheckSubpath(Message, frozen=True):
    """The helper operation that checks whether a path exists below the mount point."""

    subpath: str


class Unmount(Message, frozen=True):
    """The helper operation that unmounts the topmost file system at the mount point."""


Operation = Mount | MountImage | MountLayer | Populate | PopulateDirectory | CheckSubpath | Unmount


class MountRequest(Message, frozen=True):
    """The agent's request to the mount helper to run one operation on the mount point `point`."""

    point: str
    operation: Operation


# ---- btrfs streams ---------------------------------------------------------------------------------


class Send(Message, frozen=True):
    """Asks the helper to run a ``btrfs send`` command, and to write the compressed stream to standard output."""

    command: list[str]
    #: The directory of the snapshot that the command sends.
    snapshot: str


class Receive(Message, frozen=True):
    """Asks the helper to receive the compressed btrfs stream on standard input into the directory `staging`."""

    program: str
    capabilities: int
    staging: str
    #: The path of the parent snapshot, on which an incremental stream is based. Empty for a full stream.
    parent: str
    #: The parent snapshot's path, relative to the subvolume that contains the pool.
    parent_in_subvolume: str


class NeedsRoom(Message, frozen=True):
    """The helper's request for more space in the pool. It waits for the agent's `Granted` before it writes more."""

    done_bytes: Size


class Granted(Message, frozen=True):
    """The agent's answer to `NeedsRoom`: the pool has room for another `ROOM_BYTES`."""
