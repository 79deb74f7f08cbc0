"""How `create` interprets its config."""

from __future__ import annotations

import pytest

from orch_runtime.oci.launch import cgroup_path


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("", "/orch-runtime-c1"),
        ("/docker/c1", "/docker/c1"),
        ("docker/c1", "/docker/c1"),
        ("system.slice:docker:c1", "/docker-c1"),
        ("machine.slice:libpod:", "/libpod-c1"),
        (":orch:x", "/orch-x"),
        ("machine.slice::x", "/x"),
    ],
)
def test_cgroup_path_formats(path: str, expected: str) -> None:
    """Plain paths are used unchanged. A systemd-style name becomes a cgroup outside the slice."""
    assert cgroup_path(path, "c1") == expected
