"""What the command line imports before it does anything: the time that people wait for each command."""

import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

import pytest

from orch_model.build import session as build_session
from orch_model.build.session import SOCKET_NAME, BuildSession

SHOW = """
import sys
before = set(sys.modules)
from orch_cli.main import main
main(sys.argv[1:])
print("loaded", *sorted(set(sys.modules) - before))
"""
LAUNCHER = Path(__file__).parents[3] / "cli" / "orch"
NEEDS_GRPC = {"grpc", "google.protobuf", "asyncio", "cryptography", "yaml"}


def loaded(*words: str, host: str = "/nowhere/manager.sock") -> set[str]:
    """The modules that a command imports."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{host}"}
    command = [sys.executable, "-S", "-c", f"import sys; sys.path[:0] = {sys.path!r}\n{SHOW}", *words]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return set(ran.stdout.splitlines()[-1].split()[1:])


@pytest.mark.parametrize("words", [["--help"], ["help", "stack"], ["ps", "--what"], ["version", "--client"]])
def test_help_and_mistakes_need_nothing(words: list[str]) -> None:
    """Help, mistakes and the version are told before anything of grpc, asyncio or YAML is imported."""
    assert not loaded(*words) & NEEDS_GRPC


def test_a_build_starts_with_almost_nothing(tmp_path: Path) -> None:
    """`orch build` speaks to the node without grpc, and imports neither argparse nor typing nor regular expressions."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(tmp_path / SOCKET_NAME))
        listener.listen()

        def answer() -> None:
            with listener.accept()[0] as connection:
                session = BuildSession(connection)
                session.expect(build_session.REQUEST)
                session.send_json(build_session.NEED, ["", [0]])
                session.receive()
                session.send_json(build_session.RESULT, {"id": "sha256:1"})

        node = threading.Thread(target=answer, daemon=True)
        node.start()
        found = loaded("build", "-q", str(tmp_path), host=str(tmp_path / "manager.sock"))
        node.join(20)
    slow = {"argparse", "typing", "dataclasses", "pathlib", "inspect", "socket", "hashlib", "json", "re", "enum"}
    assert not found & {*NEEDS_GRPC, *slow}


def test_the_launcher_finds_orch_and_its_libraries(tmp_path: Path) -> None:
    """`orch` runs from any folder and through a link, as it is installed, and finds what it imports."""
    installed = tmp_path / "bin" / "orch"
    installed.parent.mkdir()
    shutil.copy(LAUNCHER, installed)
    (installed.parent / "python").symlink_to(sys.executable)
    (tmp_path / "lib").symlink_to(Path(sysconfig.get_path("stdlib", vars={"installed_base": sys.prefix})).parent)
    link = tmp_path / "orch"
    link.symlink_to(installed)
    for command in (installed, link):
        # A sort of node that is not there makes it import grpc, which tells that it is missing.
        ran = subprocess.run(
            [command, "-H", "unix:///nowhere", "ps"], cwd="/", capture_output=True, text=True, check=False
        )
        assert "there is no socket /nowhere" in ran.stderr
