"""``orch backup`` on good and bad days, for volumes that Docker's client has deployed."""

import os
import subprocess
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground
from support.docker.clients import DockerCli
from support.paths import ROOT

pytestmark = pytest.mark.long
REFERENCE = ROOT / "docs/reference/backups.md"
STACK = """
services:
  db:
    image: test:1
    command: sh -c 'echo order > /data/file; exec sleep 1000'
    stop_signal: SIGKILL
    volumes: ["data:/data", "logs:/logs"]
volumes:
  data: {labels: {orch.backup: "@daily"}}
  logs: {name: "shop_logs-{{.Task.Slot}}", labels: {orch.backup: "@daily,keep.last=3"}}
"""


def read_manually(target: Path, key: str) -> str:
    """Runs the commands of the reference."""
    (target.parent / "recovery.key").write_text(key)
    script = REFERENCE.read_text().rpartition("```sh")[2].partition("```")[0]
    env = {"PATH": os.environ["PATH"], "HOME": str(target.parent), "TARGET": str(target)}
    subprocess.run(["sh", "-ec", script], cwd=target.parent, env=env, check=True, timeout=60)
    return (target.parent / "restored/data/file").read_text()


def test_from_the_label_to_the_files(clean: Playground, docker: DockerCli, tmp_path: Path) -> None:
    """A failure and damage are reported until their advice is followed, and restic alone reads the result."""
    orch = clean.orch
    target = tmp_path / "target"
    assert "orch backup target set" in docker("stack", "deploy", "-c", clean.file(STACK), "shop", ok=False).stderr
    key = orch("backup", "target", "set", str(target)).stdout
    try:
        assert orch("backup", "key").stdout == key
        docker("stack", "deploy", "-c", clean.file(STACK), "shop")
        (task,) = clean.wait_running("shop_db", 1)
        docker("stack", "deploy", "-c", clean.file(STACK.replace("daily", "weekly")), "shop")
        orch("deploy", "--stack", "shop", clean.file(STACK))
        assert "Saved shop_logs-1" in orch("backup", "run", "shop_data").stdout
        assert [each.id for each in clean.tasks("shop_db")] == [task.id]
        assert orch("volume", "ls", "--format", "{{.Backup}}").stdout.count("ago") == 2
        assert "shop_logs-1" in orch("backup", "ls", "shop_data").stdout

        target.rename(tmp_path / "unmounted")
        assert orch("backup", "run", "shop_data", ok=False).status
        assert "the state, volume shop_data, volume shop_logs-1" in orch("status", "shop", ok=False).stdout
        assert "failed" in orch("backup", "ls").stdout
        (tmp_path / "unmounted").rename(target)
        next(target.glob("volumes/shop_data/data/*/*")).unlink()
        assert orch("backup", "check", "shop_data", ok=False).status
        assert "shop_data has damaged backups" in orch("status", ok=False).stdout
        (target / "volumes/shop_data").rename(tmp_path / "damaged")
        orch("backup", "run")
        assert "intact" in orch("backup", "check", "shop_data").stdout
        assert "backup" not in orch("status", ok=False).stdout
        assert read_manually(target, key) == "order\n"
    finally:
        orch("stack", "rm", "shop")
        orch("volume", "rm", "-f", "shop_data", "shop_logs-1")
        orch("backup", "target", "rm")
