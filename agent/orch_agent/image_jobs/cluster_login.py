"""Asks the node's daemon for the cluster's login for a base image (`orch_agent.image_jobs.build_logins`)."""

import json
import socket
from pathlib import Path

from orch_agent.image_jobs.registry_logins import read_wish
from orch_images.registry.credentials import Login

_WAIT_S = 15.0


def cluster_login(asked: Path | None, image: str) -> Login | None:
    """The cluster's login for an image's registry; None where it has none, or the daemon does not answer.

    Args:
        asked: the daemon's socket; None: there is no cluster.
        image: as the Dockerfile names it.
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
    except (OSError, ValueError):  # the node's own logins are left
        return None
