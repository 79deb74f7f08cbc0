"""Adds the man page, the completion scripts and the release's address to the wheel. Hatchling runs this file."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

#: Python's arguments for printing each file, by its path below the environment's share/.
_GENERATED = {
    "man/man1/orch.1": ["tools/man_page.py"],
    "bash-completion/completions/orch": ["-m", "orch_cli.main", "completion", "bash"],
    "zsh/site-functions/_orch": ["-m", "orch_cli.main", "completion", "zsh"],
    "fish/vendor_completions.d/orch.fish": ["-m", "orch_cli.main", "completion", "fish"],
}


class WheelHook(BuildHookInterface):
    """Leaves an editable installation alone, because it has the checkout."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Generates the files and lists them in `build_data`."""
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        # `orch node add` sends hosts to this address for their packages. tools/build_release.py sets it.
        if address := os.environ.get("ORCH_RELEASE_ADDRESS"):
            file = Path(self._scratch.name, "address")
            file.write_text(address)
            build_data["force_include"][str(file)] = "orch_cli/hosts/release-address"

        # pip passes the build's dependencies in PYTHONPATH.
        paths = [*self.build_config.dev_mode_dirs, os.environ.get("PYTHONPATH", "")]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths), "PYTHONUTF8": "1"}
        for name, arguments in _GENERATED.items():
            file = Path(self._scratch.name, Path(name).name)
            command = [sys.executable, "-B", *arguments]  # root must not leave bytecode in a user's checkout
            file.write_bytes(subprocess.check_output(command, cwd=self.root, env=environment))
            build_data["shared_data"][str(file)] = f"share/{name}"

    def finalize(self, *_: object) -> None:
        """Deletes the generated files."""
        self._scratch.cleanup()
