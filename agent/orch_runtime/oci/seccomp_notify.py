"""Passes a container's seccomp notification descriptor to an agent (SCMP_ACT_NOTIFY in OCI config-linux.md).

The container's process gets the descriptor when it loads the filter. It sends it to the runtime just before execve,
because `listenerPath` is reachable only from the host.
"""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import struct

from orch_runtime.errors import StartFailed
from orch_runtime.oci import SPEC_VERSION
from orch_runtime.oci.state import ContainerRecord, oci_state
from orch_runtime.values import write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any

_TIMEOUT_S = 10.0


def send_listener(
    rights: Sequence[tuple[int, int, bytes]], seccomp: Mapping[str, Any], record: ContainerRecord, pid: int
) -> None:
    """Sends the notification descriptor and the container's state to the seccomp agent.

    `rights` is the ancillary data that contains the descriptor. `seccomp` is the config's `linux.seccomp`.

    Raises:
        StartFailed: The agent is unreachable, so intercepted calls would fail.
    """
    (listener,) = struct.unpack("i", rights[0][2][:4])
    path = seccomp["listenerPath"]
    document = {
        "ociVersion": SPEC_VERSION,
        "fds": ["seccompFd"],
        "pid": pid,
        "metadata": seccomp.get("listenerMetadata", ""),
        "state": oci_state(record, "creating"),
    }
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    connection.settimeout(_TIMEOUT_S)
    try:
        connection.connect(path)
        ancillary = [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", listener))]
        connection.sendmsg([write_json(document).encode()], ancillary)
    except OSError as error:
        raise StartFailed(
            f"linux.seccomp.listenerPath: {path}: {error.strerror or error}; check that the seccomp agent is running", 1
        ) from error
    finally:
        connection.close()
        os.close(listener)
