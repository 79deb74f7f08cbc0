"""The version that the network process and the proxy report, so that the agent can replace them after an upgrade."""

# pathlib is avoided to save memory.
# ruff: noqa: PTH120, PTH123

from __future__ import annotations

import os
import zlib
from typing import Final

import orch_kernel

PROTOCOL_VERSION: Final = 2
#: The proxy has no control socket, so it writes its version to this file in its directory.
PROXY_VERSION_FILE: Final = "version.json"


def installed_version() -> dict[str, int]:
    """Returns the version of the installed network code, as {"protocol": number, "code": checksum}.

    The checksum covers the installation path and the sources of this package and of `orch_kernel`, so an upgrade
    changes it.
    """
    package = os.path.dirname(__file__)
    checksum = zlib.crc32(os.fsencode(package))
    tree = [*os.walk(package), *os.walk(orch_kernel.__path__[0])]
    for path in sorted(f"{directory}/{name}" for directory, _, names in tree for name in names):
        if path.endswith(".py"):
            with open(path, "rb") as file:
                checksum = zlib.crc32(file.read(), checksum)
    return {"protocol": PROTOCOL_VERSION, "code": checksum}
