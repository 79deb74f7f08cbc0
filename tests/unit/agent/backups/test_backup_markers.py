"""The test of whether nodes share a directory target."""

import asyncio
from pathlib import Path

import pytest

from orch_agent.backups.markers import serve_marker
from orch_agent.errors import RelayFailed
from orch_proto.backups_pb2 import BackupCall


def test_only_the_same_directory_has_the_marker(tmp_path: Path) -> None:
    """Neither directory keeps a file."""

    def step(name: str, directory: Path) -> None:
        asyncio.run(serve_marker(BackupCall(step=f"STEP_{name}_MARKER", target={"url": str(directory)}, marker="a1")))

    share = tmp_path / "share"
    step("CREATE", share)
    step("FIND", share)
    with pytest.raises(RelayFailed) as failure:
        step("FIND", tmp_path)
    assert failure.value.code == "NOT_FOUND"
    step("REMOVE", share)
    assert list(tmp_path.rglob("*")) == [share]
