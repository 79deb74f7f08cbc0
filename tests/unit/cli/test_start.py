"""The modules that the command line imports, which determine its start-up time."""

import os
import subprocess
import sys

import pytest

from orch_cli.command_table import GROUPS

SHOW = """
import sys
before = set(sys.modules)
from orch_cli.main import main
main()
print("loaded", *sorted(name for name in set(sys.modules) - before if getattr(sys.modules[name], "__spec__", None)))
"""
NEEDS_GRPC = {"grpc", "google.protobuf", "asyncio", "cryptography", "yaml"}
LOADER_AND_PLAYGROUND = {"yaml", "orch_compose.loader", "orch_playground"}


def loaded(*words: str, host: str = "/nowhere/manager.sock") -> set[str]:
    """Returns the modules that a command imports."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{host}"}
    command = [sys.executable, "-S", "-c", f"import sys; sys.path[:0] = {sys.path!r}\n{SHOW}", *words]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert "unexpected error" not in result.stderr, result.stderr
    return set(result.stdout.splitlines()[-1].split()[1:])


@pytest.mark.parametrize(
    "words", [["--help"], ["--version"], ["help", "stack"], ["service", "--help"], ["playground", "--help"], ["stak"]]
)
def test_help_and_usage_errors_avoid_slow_imports(words: list[str]) -> None:
    """Help, the version and unknown commands do not import grpc, asyncio or YAML."""
    assert not loaded(*words) & NEEDS_GRPC


def test_only_the_scripts_import_their_generator() -> None:
    """Looking up names does not import shtab."""
    assert "shtab" in loaded("completion", "bash")
    assert "shtab" not in loaded("completion", "names", "service")


def test_the_client_loads_no_cryptography() -> None:
    """Only the commands that handle keys pay for that import (decision 42)."""
    subprocess.run([sys.executable, "-c", "import sys, orch; assert 'cryptography' not in sys.modules"], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("line", ["service ls", "stack ls", "stack rm shop"])
def test_short_commands_run_without_the_loader_and_the_playground(line: str) -> None:
    """Commands that read no stack file import neither the Compose loader nor the playground."""
    modules = loaded(*line.split())
    assert "orch" in modules
    assert not modules & LOADER_AND_PLAYGROUND


@pytest.mark.slow
def test_few_commands_import_the_loader_or_the_playground() -> None:
    """Only the modules of the commands that use them do so."""
    names = {command.handler.partition(":")[0] for group in GROUPS.values() for command in group.commands.values()}
    modules = ", ".join(f"orch_cli.commands.{name}" for name in names - {"stack.config", "playground", "ui"})
    output = subprocess.check_output([sys.executable, "-c", f"import sys, {modules}; print(*sys.modules)"], text=True)
    assert not set(output.split()) & LOADER_AND_PLAYGROUND
