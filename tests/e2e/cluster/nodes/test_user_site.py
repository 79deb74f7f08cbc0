"""A whole node runs from an installation by `pip install --user`."""

import os
import socket
from pathlib import Path

import pytest

from support.cluster import playground_driver
from support.cluster.playground_driver import MODULES, Playground, command_line, unique_subnet
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.user_installation import UserInstallation

STACK = """
services:
  web:
    image: test:1
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
"""


@pytest.mark.long
def test_every_process_runs_from_the_user_site(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon and its children start, and none of them has the current directory on its module path."""
    installation = UserInstallation(tmp_path)
    orch = tmp_path / "orch"
    base = installation.base
    orch.write_text(f'#!/bin/sh\ncd {installation.traps} && PYTHONUSERBASE={base} exec {base}/bin/orch "$@"\n')
    orch.chmod(0o755)
    monkeypatch.setattr(playground_driver, "ORCH", orch)
    playground = Playground(f"user-site-{os.getpid()}", unique_subnet(7), tmp_path)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("app", STACK)
        playground.orch("cp", "app_web:/bin/busybox", str(tmp_path / "copy"))
        with socket.socket(socket.AF_UNIX) as gateway:
            gateway.settimeout(60)
            gateway.connect(str(playground.node.docker_socket))
            gateway.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
            assert b" 200 " in gateway.recv(100)
        assert (
            playground.playground("exec", "node-1", "--", "sh", "-c", "command -v orch").stdout == f"{base}/bin/orch\n"
        )
        assert f"{base}/bin/orchd" in command_line(playground.process("orchd").pid)
        for part in MODULES:
            assert command_line(playground.process(part).pid)[:2] == [str(installation.python), "-EP"]
    assert installation.sprung() == ""
