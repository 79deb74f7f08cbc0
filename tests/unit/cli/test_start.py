"""The modules that the command line imports, which determine its start-up time."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

import pytest

from orch_cli.command_table import GROUPS, READ_VERBS
from orch_model.build import session as build_session
from orch_model.build.session import SOCKET_NAME, BuildSession
from unit.cli.fake_control import FakeControl, serving

SHOW = """
import sys
before = set(sys.modules)
from orch_cli.main import main
main()
print("loaded", *sorted(name for name in set(sys.modules) - before if getattr(sys.modules[name], "__spec__", None)))
"""
LAUNCHER = Path(__file__).parents[3] / "cli" / "orch"
NEVER_NEEDED = {"grpc", "asyncio", "cryptography", "ssl", "logging", "google.protobuf.text_format"}
NEEDS_GRPC = {"grpc", "google.protobuf", "asyncio", "cryptography", "yaml"}


def loaded(*words: str, host: str = "/nowhere/manager.sock") -> set[str]:
    """Returns the modules that a command imports."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{host}"}
    command = [sys.executable, "-S", "-c", f"import sys; sys.path[:0] = {sys.path!r}\n{SHOW}", *words]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert "unexpected error" not in result.stderr, result.stderr
    return set(result.stdout.splitlines()[-1].split()[1:])


@pytest.mark.parametrize("words", [["--help"], ["help", "stack"], ["ps", "--what"], ["version", "--client"]])
def test_help_and_usage_errors_avoid_slow_imports(words: list[str]) -> None:
    """Help, usage errors and the version do not import grpc, asyncio or YAML."""
    assert not loaded(*words) & NEEDS_GRPC


@pytest.mark.parametrize(
    ("group", "verb"), [(name, verb) for name, group in GROUPS.items() for verb in group.commands if verb in READ_VERBS]
)
def test_reads_avoid_slow_imports(tmp_path: Path, group: str, verb: str) -> None:
    """On a local socket, a read-only command needs no grpc, asyncio or YAML, whether it succeeds or fails."""
    references = ["shop"] if verb in ("ps", "services", "inspect", "history") else []

    async def scenario() -> set[str]:
        async with serving(tmp_path, FakeControl()) as host:
            return await asyncio.to_thread(loaded, "--host", host, group, verb, *references)

    assert not asyncio.run(scenario()) & {*NEVER_NEEDED, "yaml"}


def test_stack_config_avoids_slow_imports(tmp_path: Path) -> None:
    """`orch stack config` validates a file without the modules that only a deploy needs."""
    (tmp_path / "shop.yml").write_text("services: {web: {image: web}}")
    found = loaded("stack", "config", str(tmp_path / "shop.yml"))
    assert "orch_compose.service.spec" in found
    assert not found & {*NEVER_NEEDED, "pathlib", "shutil", "difflib"}


def test_build_avoids_slow_imports(tmp_path: Path) -> None:
    """A local `orch build` imports none of grpc, argparse, typing and re."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(tmp_path / SOCKET_NAME))
        listener.listen()

        def response() -> None:
            with listener.accept()[0] as connection:
                session = BuildSession(connection)
                session.expect(build_session.REQUEST)
                session.send_json(build_session.NEED, ["", [0]])
                session.receive()
                session.send_json(build_session.RESULT, {"id": "sha256:1"})

        node = threading.Thread(target=response, daemon=True)
        node.start()
        found = loaded("build", "-q", str(tmp_path), host=str(tmp_path / "manager.sock"))
        node.join(20)
    slow = {"argparse", "typing", "dataclasses", "pathlib", "inspect", "socket", "hashlib", "json", "re", "enum"}
    assert not found & {*NEEDS_GRPC, *slow}


def test_the_launcher_finds_orch_and_its_libraries(tmp_path: Path) -> None:
    """The installed launcher finds its packages from any directory, and through a symbolic link."""
    installed = tmp_path / "bin" / "orch"
    installed.parent.mkdir()
    shutil.copy(LAUNCHER, installed)
    (installed.parent / "python").symlink_to(sys.executable)
    (tmp_path / "lib").symlink_to(Path(sysconfig.get_path("stdlib", vars={"installed_base": sys.prefix})).parent)
    link = tmp_path / "orch"
    link.symlink_to(installed)
    for command in (installed, link):
        # Getting as far as the connection error shows that the imports worked.
        result = subprocess.run(
            [command, "-H", "unix:///nowhere", "ps"], cwd="/", capture_output=True, text=True, check=False
        )
        assert "there is no socket /nowhere" in result.stderr


def test_deferred_modules_and_patterns_load_on_demand(tmp_path: Path) -> None:
    """The output is right when a file needs ipaddress, json and the patterns with which yaml decides to quote."""
    (tmp_path / "shop.yml").write_text(
        "services: {web: {image: web, dns: [192.0.2.1], ports: ['127.0.0.1:80:80'], environment: {A: 'yes'}}}"
    )
    for style, expected in {"yaml": "A: 'yes'", "json": '"A": "yes"'}.items():
        command = [sys.executable, "-m", "orch_cli.main", "stack", "config", "--format", style, "shop.yml"]
        assert expected in subprocess.check_output(command, cwd=tmp_path, text=True)
