"""Fetches the cluster's registry credentials from the daemon, without importing gRPC into the build process."""

import json
import socket
from pathlib import Path

from orch_agent.image_jobs.registry_logins import decode_login
from orch_images.registry.credentials import Login

_WAIT_S = 15.0


def cluster_login(socket_path: Path | None, image: str) -> Login | None:
    """Returns the cluster's credentials for an image, or None if there are none or the daemon does not respond.

    Args:
        socket_path: the daemon's socket, or None outside a cluster.
        image: the image name from the Dockerfile.
    """
    if socket_path is None:
        return None
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_WAIT_S)
            connection.connect(str(socket_path))
            connection.sendall(image.encode() + b"\n")
            with connection.makefile("rb") as responses:
                return decode_login(json.loads(responses.readline()))
    except (OSError, ValueError):  # fall back to the node's own credentials
        return None
