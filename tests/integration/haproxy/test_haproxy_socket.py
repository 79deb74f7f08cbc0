"""Root signals the process that listens on HAProxy's runtime socket, so HAProxy must not be able to choose it."""

import asyncio
import os
import socket
import subprocess
from pathlib import Path

import pytest

from orch_agent.ingress.runtime_api import RuntimeApi


async def peer(path: Path) -> int | None:
    if (api := await RuntimeApi.connect(path)) is None:
        return None
    api.close()
    return api.pid


@pytest.mark.needs("root")
def test_only_the_launcher_counts_as_the_listener(tmp_path: Path) -> None:
    """Whoever calls listen(2) last becomes the socket's peer, and its process ID may be reused."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(tmp_path / "s"))
        sock.listen()
        assert asyncio.run(peer(tmp_path / "s")) == os.getpid()
        subprocess.run(["perl", "-e", "listen(STDIN, 5) or die"], stdin=sock, user=65534, cwd="/", check=True)
        assert asyncio.run(peer(tmp_path / "s")) is None
