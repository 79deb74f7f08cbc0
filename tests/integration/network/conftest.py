"""Fixtures that give each test its own node namespace and an external client namespace."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.network.client import NetworkClient
from support.network.lab import Lab


def _skip_reason() -> str:
    if os.geteuid() != 0:
        return "needs root (network namespaces)"
    for tool in ("ip", "nsenter", "nft"):
        if shutil.which(tool) is None:
            return f"{tool} is missing (Debian: iproute2, util-linux, nftables)"
    return ""


@pytest.fixture
def lab() -> Iterator[Lab]:
    """Yields a node whose network process has not been started, and removes it afterwards."""
    reason = _skip_reason()
    if reason:
        pytest.skip(reason)
    lab = Lab()
    try:
        yield lab
    finally:
        lab.close()
    assert str(lab.root) not in Path("/proc/self/mountinfo").read_text()


@pytest.fixture
def net(lab: Lab) -> Iterator[NetworkClient]:
    """Yields a client of a running network process."""
    lab.start()
    client = lab.connect()
    yield client
    client.close()
