"""A user works with a real cluster from macOS and Windows, as far as tests/support/laptop.py imitates them."""

import contextlib
import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground
from support.paths import TESTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

LAPTOP = TESTS / "support/laptop.py"
STACK = """\
services:
  web:
    image: laptop:1
    build: .
    command: [httpd, -f, -p, "80", -h, /www]
    stop_signal: SIGKILL
    x-orch: {stop_delay: 0s}
"""


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_remote_commands_work(playground: Playground, tmp_path: Path, platform: str) -> None:
    """Contexts, builds, deploys, exec, signals, copies, forwarded ports and backups need nothing of Linux."""
    options = {"cwd": tmp_path, "env": os.environ | {"ORCH_CONFIG": str(tmp_path / ".config"), "ORCH_HOST": ""}}
    laptop = [sys.executable, LAPTOP, platform]

    def orch(*words: str, stdin: bytes = b"") -> bytes:
        result = subprocess.run([*laptop, *words], input=stdin, capture_output=True, check=False, **options)
        assert result.returncode == 0, (words, result.stderr)
        return result.stdout

    @contextlib.contextmanager
    def running(*words: str, status: int = 0) -> Iterator[str]:
        """Yields the command's first line, and then presses Ctrl-C."""
        with subprocess.Popen([*laptop, *words], stdout=subprocess.PIPE, text=True, **options) as process:
            try:
                yield process.stdout.readline()
            finally:
                process.send_signal(signal.SIGINT)
            assert process.wait(60) == status

    def fetch(url: str) -> bytes:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
            return response.read()

    playground.orch("user", "create", platform, "--role", "admin", "-o", str(tmp_path / "context"))
    orch("context", "import", "remote", "context")
    orch("context", "use", "remote")
    assert b"node-1" in orch("node", "ls")
    (tmp_path / "index.html").write_text(platform)
    (tmp_path / "Dockerfile").write_text("FROM test:1\nCOPY index.html /www/\n")
    (tmp_path / "stack.yml").write_text(STACK)
    try:
        orch("deploy", "--build", "--stack", "laptop", "stack.yml")
        assert (
            orch("exec", "-i", "laptop_web", "cat", "-", "/www/index.html", stdin=b"on ") == f"on {platform}".encode()
        )
        script = "trap 'exit 7' INT; echo ready; while sleep 0.1; do :; done"
        with running("exec", "laptop_web", "sh", "-c", script, status=7) as line:
            assert line == "ready\n"
        with running("port-forward", "laptop_web", "0:80") as line:
            assert fetch(f"http://{line.split()[1]}/") == platform.encode()
        orch("cp", "stack.yml", "laptop_web:/www/")
        assert STACK.encode() in orch("cp", "laptop_web:/www/stack.yml", "-")
        orch("logs", "laptop_web")
        orch("backup", "save", "backup")
        if platform == "darwin":
            orch("cp", "laptop_web:/www", "copy")
            assert (tmp_path / "copy/stack.yml").read_text() == STACK
            with running("ui", "--local", "--no-browser") as line:
                assert b"<html" in fetch(line.partition("#")[0])
    finally:
        playground.orch("stack", "rm", "laptop", ok=False)
