"""orch as `pip install --user` installs it, outside a virtual environment."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from support.paths import ROOT


class UserInstallation:
    """A wheel of this tree in a temporary user site, and a directory in which importing any module springs a trap."""

    def __init__(self, directory: Path) -> None:
        self.python = Path(sys.executable).resolve()
        self.base = directory / "user"
        self.traps = directory / "traps"
        self._sprung = directory / "sprung"
        packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(self.base)}))
        packages.mkdir(parents=True)
        # This provides pip and the dependencies, but not the editable orch, whose own .pth file is not read.
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        self.traps.mkdir()
        build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", directory]
        subprocess.run(build, cwd=ROOT, capture_output=True, check=True)
        options = ["--user", "--no-deps", "--no-index", "--no-compile", "--ignore-installed", "--break-system-packages"]
        self.run(self.python, "-m", "pip", "--isolated", "install", *options, *directory.glob("*.whl"))
        for name in {
            *sys.stdlib_module_names,
            *(path.name for path in packages.glob("orch*")),
            "grpc",
            "google",
            "yaml",
        }:
            (self.traps / f"{name}.py").write_text(
                f"open({str(self._sprung)!r}, 'a').write({name!r})\nraise SystemExit(1)"
            )

    def run(self, *command: str | Path) -> str:
        """Runs a command among the traps and returns its output. It must succeed."""
        environment = {**os.environ, "PYTHONUSERBASE": str(self.base)}
        done = subprocess.run(command, cwd=self.traps, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, self.sprung()) == (0, ""), done.stderr
        return done.stdout

    def sprung(self) -> str:
        """Returns the names of the traps that were imported."""
        return self._sprung.read_text() if self._sprung.exists() else ""
