"""The copies of volumes, through the command line and on real disks."""

import shlex
import shutil
import tarfile
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("no task gets stale data")]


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
    assert listed(trio, "notes") == ["node-2 current", "node-3 stale"]
    wait_for((directory / "superseded").exists, "the node to note that its copy is stale")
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


@pytest.mark.guarantee("the newest data is never deleted implicitly")
@pytest.mark.timeout(240)
def test_only_a_command_that_names_it_deletes_the_newer_data_of_a_returned_node(
    trio: Playground, tmp_path: Path
) -> None:
    """A backup is imported while the node is away. Its copy is reported, survives all else, and the advice works."""
    run, backup = ("run", "--rm", "-v", "ledger:/data", "test:1"), str(tmp_path / "backup.tar")
    directory = trio.node_layout(2).state_dir / "volumes/ledger"
    trio.orch("volume", "create", "--node", "node-2", "--label", "ledger=1", "ledger")
    trio.orch(*run, "touch", "/data/old")
    trio.orch("volume", "export", "ledger", backup)
    trio.orch(*run, "touch", "/data/new")
    wait_for(lambda: not any("ledger" in str(task.spec) for task in trio.tasks()), "the containers' removal")
    trio.playground("kill", "node-2", "--signal", "TERM")
    try:
        wait_for(lambda: "Down" in trio.orch("node", "ls").stdout, "the node to be down", 60)
        imported = trio.orch(
            "volume", "import", "--force", "--replaces", "node-2", "--node", "node-3", "ledger", backup
        )
        assert "orch volume export --from node-2 ledger" in imported.stderr
    finally:
        trio.recover()
    wait_for((directory / "kept").exists, "the node to note that its copy must be kept")

    remove = "orch volume rm --node node-2 ledger"
    for command in (
        ("move", "ledger", "node-2"),
        ("move", "--force", "ledger", "node-2"),
        ("import", "--force", "--node", "node-2", "ledger", backup),
        ("rm", "--force", "ledger"),
    ):
        assert remove in trio.orch("volume", *command, ok=False).stderr
    trio.orch("volume", "prune", "--all", "--yes", "--filter", "label=ledger")
    assert ApiClient(trio.node_layout(2).docker_socket).request("DELETE", "/volumes/ledger?force=1").status == 409
    assert listed(trio, "ledger") == ["node-2 diverged", "node-3 current"]
    assert trio.orch(*run, "ls", "/data").stdout == "old\n"
    assert "volume ledger imported" in trio.orch("events", "--no-follow", "-f", "name=ledger").stdout

    save, status = "orch volume export --from node-2 ledger", " ".join(trio.orch("status", ok=False).stdout.split())
    for text in ("volume ledger has a diverged copy on node-2", save, remove):
        assert text in status
    assert "out of date" not in trio.orch(*shlex.split(save)[1:], str(tmp_path / "newer.tar")).stderr
    with tarfile.open(tmp_path / "newer.tar") as archive:
        assert "new" in [Path(name).name for name in archive.getnames()]
    trio.orch(*shlex.split(remove)[1:])
    assert not directory.exists()
    assert "ledger" not in trio.orch("status", ok=False).stdout
    trio.orch("volume", "move", "ledger", "node-2")
    trio.orch("volume", "rm", "ledger")
