"""The calls of a build to its daemon, as messages of `orch_support.helper_protocol`. Each has its own connection."""

from orch_images.registry.credentials import Login
from orch_support.helper_protocol import Message

#: How long a `FetchBase` may take. The manager gives up on a transfer before that.
BASE_WAIT_S = 660.0


class FindLogin(Message, frozen=True):
    """Asks for the cluster's credentials for an image."""

    image: str


class FetchBase(Message, frozen=True):
    """Asks for an image that another node has built or loaded."""

    image: str


class BuildRefused(Message, frozen=True):
    """Tells the audit log that a local user's build was refused."""

    uid: str


class ImageEvent(Message, frozen=True):
    """An event of the image store. The other image jobs send it too."""

    action: str
    subject: str
    attributes: dict[str, str]


Callback = FindLogin | FetchBase | BuildRefused | ImageEvent


class Answer(Message, frozen=True):
    """The daemon's answer to every call."""

    login: Login | None = None
    #: The fields of `BuildBaseResponse`.
    image_id: str = ""
    failure: str = ""
