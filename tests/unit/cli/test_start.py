"""The modules that the command line imports, which determine its start-up time."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, TASK_STATE_RUNNING
from support.cli.fake_control import FakeControl, serving

SHOW = """
import sys
before = set(sys.modules)
from orch_cli.main import main
main()
print("loaded", *sorted(name for name in set(sys.modules) - before if getattr(sys.modules[name], "__spec__", None)))
"""
NEEDS_GRPC = {"grpc", "google.protobuf", "asyncio", "cryptography", "yaml"}
NOT_FOR_LISTS = ("orch_model.builds", "orch_model.status", "orch_compose", "yaml", "orch_playground", "cryptography")
IMPORT_EAGERLY = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("orch"))
import importlib, pkgutil
for package in sys.argv[1:]:
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        print(importlib.import_module(found.name).__name__)
"""
LAZY_PACKAGES = (
    *("orch", "orch_cli", "orch_compose", "orch_docker", "orch_model"),
    *("orch_playground", "orch_proto", "orch_rpc", "orch_support"),
)


def loaded(*words: str, host: str = "unix:///nowhere/manager.sock") -> set[str]:
    """Returns the modules that a command imports."""
    environment = {**os.environ, "ORCH_HOST": host}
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
    """Only the commands that handle keys pay for that import."""
    script = "from orch import *; import sys; assert 'cryptography' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("line", ["service ls", "ps", "stack ls"])
def test_list_commands_load_no_rules(tmp_path: Path, line: str) -> None:
    """A list command loads neither the builder's rules, the status rules, the Compose loader nor the playground."""

    async def run() -> set[str]:
        fake = FakeControl()
        fake.put(OBJECT_KIND_SERVICE, Service(id="web"))
        fake.set_task(Service(id="web"), 1, TASK_STATE_RUNNING)
        async with serving(tmp_path, fake) as host:
            return await asyncio.to_thread(loaded, *line.split(), host=host)

    modules = asyncio.run(run())
    assert "orch_cli.output.listing" in modules
    assert not {name for name in modules if name.startswith(NOT_FOR_LISTS)}


def test_scripts_load_only_the_handles_that_they_use() -> None:
    """The client is lazy by itself, without the global setting of the command line."""
    script = "import sys, orch; orch.Client(None).services; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert {"orch._services", "orch._stacks", "orch._images.handle"} & set(modules) == {"orch._services"}


@pytest.mark.slow
def test_every_module_imports_eagerly() -> None:
    """A lazy import fails only on first use, so this test finds the broken ones."""
    modules = subprocess.check_output([sys.executable, "-c", IMPORT_EAGERLY, *LAZY_PACKAGES], text=True).split()
    assert {"orch._stack_loader", "orch_cli.commands.status", "orch_model.status.problems"} <= set(modules)
