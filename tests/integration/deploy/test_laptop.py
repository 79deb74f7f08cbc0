"""The client and the command line start on macOS and Windows, as far as tests/support/laptop.py imitates them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import TESTS

pytestmark = pytest.mark.slow

LAPTOP = TESTS / "support/laptop.py"
PACKAGES = ("orch", "orch_compose", "orch_docker", "orch_cli", "orch_playground")


def run(directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"ORCH_CONFIG": str(directory), "ORCH_HOST": f"unix://{directory}/manager.sock"}
    command = [sys.executable, LAPTOP, *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=100)


@pytest.mark.parametrize(("platform", "more"), [("win32", ()), ("darwin", ("orch_gateway.web",))])
def test_every_module_imports(tmp_path: Path, platform: str, more: tuple[str, ...]) -> None:
    """No module of the client or the command line needs Linux. On macOS, neither does `orch ui --local`."""
    result = run(tmp_path, platform, "--import", *PACKAGES, *more)
    assert result.returncode == 0, result.stderr
    assert "orch_cli.commands.task.exec" in result.stdout


@pytest.mark.parametrize(
    "line",
    [
        "darwin --orchd",
        "darwin ps",
        "win32 playground up",
        *(
            pytest.param(line, marks=pytest.mark.long)
            for line in ("win32 ps", "win32 cluster init", "win32 --host ssh://node ps", "darwin cluster init")
        ),
    ],
)
def test_a_command_that_needs_linux_says_so(tmp_path: Path, line: str) -> None:
    """It fails with one line, and at most one more of advice."""
    result = run(tmp_path, *line.split())
    assert result.returncode == 1
    message, *advice = result.stderr.splitlines()
    assert len(advice) <= 1
    assert "Linux" in message
