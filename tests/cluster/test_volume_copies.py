"""The copies of volumes, through the command line and on real disks."""

from __future__ import annotations

import shutil

import pytest

from cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.promise


def listed(cluster: Playground, name: str) -> list[str]:
    rows = cluster.orch("volume", "ls", "--format", "{{.Name}} {{.Node}} {{.State}}").stdout.splitlines()
    return [row.partition(" ")[2] for row in rows if row.startswith(f"{name} ")]


def test_a_container_finds_its_data_or_says_why_not(trio: Playground) -> None:
    """It runs where the data is, is refused on another node, and is not given a lost volume empty."""
    run = ("run", "--rm", "-v", "notes:/data")
    trio.orch(*run, "--node", "node-3", "test:1", "touch", "/data/first")
    assert trio.orch(*run, "test:1", "ls", "/data").stdout == "first\n"
    assert "orch run --node node-3" in trio.orch(*run, "--node", "node-2", "test:1", "true", ok=False).stderr
    assert listed(trio, "notes") == ["node-3 current"]
    directory = trio.node_layout(3).state_dir / "volumes/notes"
    trio.orch("volume", "move", "notes", "node-2")
    assert listed(trio, "notes") == ["node-2 current", "node-3 superseded"]
    wait_for((directory / "superseded").exists, "the node to note that its copy is superseded")
    trio.orch("volume", "move", "notes", "node-3")
    assert trio.orch(*run, "test:1", "ls", "/data").stdout == "first\n"
    trio.orch("volume", "rm", "--node", "node-2", "notes")
    shutil.rmtree(directory)
    assert listed(trio, "notes") == ["node-3 missing"]
    assert "missing from the disk of node-3" in trio.orch(*run, "test:1", "true", ok=False).stderr
    assert "missing from the disk" in trio.orch("volume", "create", "--node", "node-3", "notes", ok=False).stderr
    trio.orch("volume", "rm", "--node", "node-3", "notes")
    assert not trio.orch(*run, "test:1", "ls", "/data").stdout
    trio.orch("volume", "rm", "notes")
    assert not listed(trio, "notes")
