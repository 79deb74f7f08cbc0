"""Fetches the cluster's registry credentials from the daemon, without importing gRPC into the build process."""

import json
import socket
from pathlib import Path

from orch_agent.image_jobs.registry_logins import read_wish
from orch_images.registry.credentials import Login

_WAIT_S = 15.0


def cluster_login(asked: Path | None, image: str) -> Login | None:
    """Returns the cluster's credentials for an image, or None if there are none or the daemon does not respond.

    Args:
        asked: the daemon's socket, or None outside a cluster.
        image: the image name from the Dockerfile.
    """
    if asked is None:
        return None
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_WAIT_S)
            connection.connect(str(asked))
            connection.sendall(image.encode() + b"\n")
            with connection.makefile("rb") as answers:
                return read_wish(json.loads(answers.readline()))
    except (OSError, ValueError):  # fall back to the node's own credentials
        return None
