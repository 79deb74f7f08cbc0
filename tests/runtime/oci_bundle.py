"""Bundles and the daemonless `orch-runtime` command line for tests."""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

from orch_runtime.cgroups.interface import remove_tree
from orch_runtime.config import default_config


class OciRoot:
    """A private `--root` whose containers share one parent cgroup."""

    def __init__(self, directory: Path, rootfs: Path) -> None:
        self.directory = directory
        self.rootfs = rootfs
        self.top = f"orch-test-{uuid.uuid4().hex[:8]}"
        self.root = directory / "root"
        self.program = [str(Path(sys.executable).with_name("orch-runtime"))]

    def config(self, *args: str) -> dict[str, Any]:
        """Returns a config that runs `args` on the tests' writable copy of the rootfs."""
        config = default_config(args=list(args), env=["PATH=/bin:/usr/bin"])
        config["root"]["path"] = str(self.rootfs)
        return config

    def bundle(self, container_id: str, config: dict[str, Any]) -> Path:
        """Writes a bundle and returns its directory."""
        config["linux"].setdefault("cgroupsPath", f"/{self.top}/{container_id}")
        directory = self.directory / f"bundle-{container_id}"
        directory.mkdir(exist_ok=True)
        (directory / "config.json").write_text(json.dumps(config))
        return directory

    def words(self, *words: str) -> list[str]:
        """Returns the command line of one command."""
        return [*self.program, "--root", str(self.root), *words]

    def command(self, *words: str, stdin: str = "", **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a command and waits for it."""
        return subprocess.run(
            self.words(*words),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
            **options,
        )

    def run(self, container_id: str, config: dict[str, Any], *flags: str) -> subprocess.CompletedProcess[str]:
        """Runs a container in the foreground."""
        return self.command("run", "--bundle", str(self.bundle(container_id, config)), *flags, container_id)

    def detached(self, verb: str, container_id: str, config: dict[str, Any], *flags: str) -> int:
        """Creates or runs a container that inherits none of the test's streams. Returns the exit code."""
        bundle = self.bundle(container_id, config)
        words = self.words(verb, "--bundle", str(bundle))
        nowhere = subprocess.DEVNULL
        return subprocess.run(
            [*words, *flags, container_id], stdin=nowhere, stdout=nowhere, stderr=nowhere, timeout=30, check=False
        ).returncode

    def state(self, container_id: str) -> dict[str, Any]:
        """Returns a container's state."""
        document: dict[str, Any] = json.loads(self.command("state", container_id).stdout)
        return document

    def groups(self) -> list[Path]:
        """Returns the container cgroups that still exist."""
        return [path for path in Path("/sys/fs/cgroup").glob(f"*/{self.top}/*") if path.is_dir()]

    def clean(self) -> None:
        """Deletes all containers and their parent cgroup."""
        for container_id in self.command("list", "-q").stdout.split():
            self.command("delete", "--force", container_id)
        for path in Path("/sys/fs/cgroup").glob(f"*/{self.top}"):
            remove_tree(str(path))
