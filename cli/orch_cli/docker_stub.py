"""A minimal ``docker`` command for nodes on which Docker's client is not installed.

``docker -H ssh://NODE`` runs ``docker system dial-stdio`` on the node to reach the Docker API, and this stub implements
only that command. It imports little, because Docker's clients start it for each connection.
"""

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
    """Relays standard input and output to the Docker API's socket, as ``docker system dial-stdio`` does.

    Returns an error message for `sys.exit` if the command is any other or the connection fails, and None on success.
    """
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
