"""The requests that a build process sends to the node's agent, and the agent's answer.

They are messages of `orch_support.helper_protocol`. Each request uses a connection of its own.
"""

from orch_images.registry.credentials import Login
from orch_support.helper_protocol import Message

#: How long a `FetchBase` may take. The manager gives up on a transfer before that.
BASE_WAIT_S = 660.0


class FindLogin(Message, frozen=True):
    """A build's request for the registry credentials that the cluster stores for an image."""

    image: str


class FetchBase(Message, frozen=True):
    """A build's request to copy a base image to this node from a node that has built or loaded it."""

    image: str


class BuildRefused(Message, frozen=True):
    """A build's request to record in the audit log that a local user's build was refused."""

    uid: str


class ImageEvent(Message, frozen=True):
    """A report to the agent of an event in the image store, such as a tag or a push.

    Builds send it, and so do the other image jobs.
    """

    action: str
    subject: str
    attributes: dict[str, str]


Callback = FindLogin | FetchBase | BuildRefused | ImageEvent


class Answer(Message, frozen=True):
    """The agent's answer to any request from a build. Fields that do not apply are empty."""

    login: Login | None = None
    #: For `FetchBase`: the ID of the fetched image, or why the transfer failed, as in `BuildBaseResponse`.
    image_id: str = ""
    failure: str = ""
