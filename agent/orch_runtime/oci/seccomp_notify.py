"""SCMP_ACT_NOTIFY: a program of the caller's is asked about system calls of the container (OCI config-linux.md).

The process that goes under the filter gets the descriptor by which they are asked about; it comes here with the last
word before the program runs, as only the host's side can reach the socket of `listenerPath`.
"""

from __future__ import annotations

import _socket  # the C module: see child.steps
import os
import struct

from orch_runtime.errors import StartFailed
from orch_runtime.oci.cli.main import SPEC_VERSION
from orch_runtime.oci.state import ContainerRecord, oci_state
from orch_runtime.values import write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any

_TIMEOUT_S = 10.0


def hand_on(
    rights: Sequence[tuple[int, int, bytes]], seccomp: Mapping[str, Any], record: ContainerRecord, pid: int
) -> None:
    """Send the listener to who is to be asked, with the state that the specification wants beside it.

    `rights` is the ancillary data that it came with, `seccomp` the config's `linux.seccomp`.

    Raises:
        StartFailed: nobody takes it; the calls would fail for no reason that the program could know.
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
            f"linux.seccomp.listenerPath: {path}: {error.strerror or error}: who listens there?", 1
        ) from error
    finally:
        connection.close()
        os.close(listener)
