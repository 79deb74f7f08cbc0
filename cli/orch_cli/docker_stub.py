"""The ``docker`` command of a node without Docker's client. ``docker -H ssh://NODE`` runs it to reach the API.

Docker's clients start it for each connection, so it imports little.
"""

from __future__ import annotations

import os
import re
import socket
import sys

from orch_support.stdio import relay

_DIAL_STDIO = re.compile(r"(?:(?:--host[= ]|-H[= ]?)(.+) )?system dial-stdio")
_EXPLANATION = """docker: cannot run `{command}`: Docker's client is not installed on this node.
orch provides this command only so that `docker -H ssh://USER@NODE` works from other machines.
Use `orch` here, or install Docker's client, which then takes over."""


def main() -> str | None:
    """Runs the command. Returns the error message if it fails."""
    match = _DIAL_STDIO.fullmatch(" ".join(sys.argv[1:]))
    if match is None:
        return _EXPLANATION.format(command=" ".join(["docker", *sys.argv[1:2]]))
    path = (match[1] or os.environ.get("DOCKER_HOST") or "/var/run/docker.sock").removeprefix("unix://")
    with socket.socket(socket.AF_UNIX) as api:
        try:
            api.connect(path)
        except PermissionError:
            return f"docker: permission denied for {path}: join the group orch with `sudo usermod -aG orch USER`"
        except OSError as error:
            advice = "check that orchd is running; beside Docker, use ssh://USER@NODE/run/orch/docker.sock"
            return f"docker: cannot connect to {path} ({error.strerror or error}): {advice}"
        relay(api)
    return None


if __name__ == "__main__":
    sys.exit(main())
