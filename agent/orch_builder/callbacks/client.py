"""The functions with which a build process calls the agent's `BuildCallbacks` server.

They use a plain Unix socket, so that the build process need not import gRPC.
"""

import socket
from collections.abc import Mapping
from pathlib import Path

from orch_builder.callbacks.messages import (
    BASE_WAIT_S,
    Answer,
    BuildRefused,
    Callback,
    FetchBase,
    FindLogin,
    ImageEvent,
)
from orch_images.errors import ImageError
from orch_images.registry.credentials import Login
from orch_kernel.private_root import outside
from orch_support.helper_protocol import AgentChannel

_WAIT_S = 15.0


def cluster_login(socket_path: Path | None, image: str) -> Login | None:
    """Returns the cluster's credentials for an image, or None if there are none or the daemon does not respond.

    Args:
        socket_path: the daemon's socket, or None outside a cluster.
        image: the image name from the Dockerfile.
    """
    return _call(socket_path, FindLogin(image)).login


def cluster_base(socket_path: Path | None, node_name: str, image: str) -> str:
    """Copies a base image that another node has built or loaded to this node, and returns its ID.

    Returns "" if the cluster offers no such image, or cannot be asked.

    Raises:
        ImageError: the transfer failed. The caller must not fall back to a registry's image of the same name.
    """
    answer = _call(socket_path, FetchBase(image), BASE_WAIT_S)
    if answer.failure:
        raise ImageError(f"cannot copy {image} to {node_name}, which builds: {answer.failure}")
    return answer.image_id


def report_refusal(socket_path: Path | None, uid: str) -> None:
    """Reports to the audit log that a local user's build was refused."""
    _call(socket_path, BuildRefused(uid))


def report_event(socket_path: Path | None, action: str, subject: str, attributes: Mapping[str, str]) -> None:
    """Reports an event of the image store, such as a tag or a push, to the node's agent."""
    _call(socket_path, ImageEvent(action, subject, dict(attributes)))


def _call(socket_path: Path | None, request: Callback, wait_s: float = _WAIT_S) -> Answer:
    """Sends a request to the node's agent and returns the answer, or an empty `Answer` on any failure."""
    if socket_path is None:
        return Answer()
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(wait_s)
            outside(lambda: connection.connect(str(socket_path)))
            agent = AgentChannel(connection)
            agent.send(request)
            return agent.receive(Answer) or Answer()
    except OSError, ValueError:
        return Answer()
