"""What the daemon and an image job send each other (see `orch_support.helper_protocol`)."""

from dataclasses import asdict
from typing import Any

from orch_images.registry.credentials import Login
from orch_images.registry.meter import Transfer
from orch_model.access.image_scope import UNLIMITED, ImageScope
from orch_proto.node_pb2 import ImageTransfer
from orch_support.helper_protocol import Message

# ---- from the daemon -------------------------------------------------------------------------------


class Pull(Message, frozen=True):
    """Pulls an image from its registry."""

    reference: str
    login: Login | None = None
    platform: str = ""


class Push(Message, frozen=True):
    """Pushes an image to its registry."""

    reference: str
    login: Login | None


class Save(Message, frozen=True):
    """Writes images to the archive."""

    references: list[str]
    #: The chain IDs of the layers that the receiver has.
    leave_out: list[str]
    #: Set if another node fetches the image.
    with_origins: bool


class Load(Message, frozen=True):
    """Loads the images in a user's archive."""


class Accept(Message, frozen=True):
    """Loads one image from another node's archive, and checks it against its ID."""

    image_id: str
    reference: str
    tagged_at_unix_ms: int


class Import(Message, frozen=True):
    """Creates an image from the archive of a root file system."""

    reference: str
    #: Lines of a Dockerfile.
    changes: list[str]
    platform: str


class Commit(Message, frozen=True):
    """Creates an image that has the archive as a layer on top of `parent`."""

    reference: str
    message: str
    parent: str
    #: Image configurations that override the parent's, in this order.
    configs: list[dict[str, Any]]
    #: Lines of a Dockerfile, which are applied last.
    changes: list[str]


Work = Pull | Push | Save | Load | Accept | Import | Commit


class ImageJob(Message, frozen=True):
    """The request for a job other than a build."""

    #: The image store's directory.
    root: str
    work: Work
    #: The path of the archive that the work reads or writes, outside the job's sandbox.
    archive: str = ""
    scope: ImageScope = UNLIMITED


class BuildSettings(Message, frozen=True):
    """The node's part of a build's request; see `BuildEnvironment`. The client sends the rest."""

    images: str
    runtime_socket: str
    network_socket: str
    callback_socket: str
    host_gateway: str
    overlay_port: int = 0
    allows_privileged: bool = False
    allows_host_network: bool = False
    scope: ImageScope = UNLIMITED
    local_uid: str = ""
    quota_group: str = ""
    pushes: tuple[str, ...] = ()
    node_name: str = ""


# ---- from the job ----------------------------------------------------------------------------------


class Progress(Message, frozen=True):
    """A line for the user."""

    text: str


class Transferred(Message, frozen=True):
    """How far a pull or a push has come."""

    transfer: Transfer

    def to_proto(self) -> ImageTransfer:
        """Returns the message for clients."""
        return ImageTransfer(**asdict(self.transfer))


class Pushed(Message, frozen=True):
    """The manifest that the registry has accepted."""

    digest: str
    size_bytes: int
    media_type: str


class JobResult(Message, frozen=True):
    """The last message of a job that has succeeded."""

    #: The ID and the names of each image.
    images: list[tuple[str, tuple[str, ...]]]


JobOutput = Progress | Transferred | Pushed | JobResult
