"""Which interpreter deploy/prepare-host.sh uses."""

import shutil
import subprocess
import sys
from pathlib import Path

from support.paths import ROOT

SCRIPT = ROOT / "deploy" / "prepare-host.sh"


def print_python(**environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([SCRIPT, "--print-python"], env=environment, capture_output=True, text=True, check=False)


def test_any_future_version_is_found(tmp_path: Path) -> None:
    """If python3 is unusable, the script finds an interpreter under a versioned name that it has never heard of."""
    (tmp_path / "python3").symlink_to(shutil.which("false"))
    (tmp_path / "python3.99").write_text("#!/bin/sh\necho future\n")
    (tmp_path / "python3.99").chmod(0o755)
    assert print_python(PATH=f"{tmp_path}:/usr/bin:/bin").stdout == "future\n"


def test_a_requested_interpreter_is_used_or_refused() -> None:
    """The script never silently replaces the interpreter that PYTHON names."""
    chosen = print_python(PATH="/usr/bin:/bin", PYTHON=sys.executable)
    assert Path(chosen.stdout.strip()).samefile(sys._base_executable)
    refused = print_python(PATH="/usr/bin:/bin", PYTHON="/missing/python")
    assert refused.returncode == 1
    assert "PYTHON=/missing/python" in refused.stderr
