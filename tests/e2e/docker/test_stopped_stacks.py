"""A stack that `orch stack stop` has stopped, with real nodes and Docker's client."""

import pytest

from support.cluster.playground_driver import Playground
from support.docker.clients import DockerCli

pytestmark = pytest.mark.long
STACK = """
services:
  db:
    image: test:1
    command: sh -c 'echo first; exec sleep 1000'
    stop_signal: SIGKILL
"""


def test_changes_return_and_logs_stay(clean: Playground, docker: DockerCli) -> None:
    """No command waits for the start."""
    clean.orch("deploy", "--stack", "shop", clean.file(STACK))
    clean.orch("stack", "stop", "shop")
    docker("stack", "deploy", "--detach=false", "-c", clean.file(STACK.replace("first", "second")), "shop")
    assert "orch stack start" in docker("service", "scale", "shop_db=2").stderr
    assert "orch stack start" in docker("service", "update", "--env-add", "A=1", "shop_db").stderr
    assert "stopped until" in docker("service", "inspect", "--pretty", "shop_db").stdout
    assert "first" in clean.orch("logs", "shop_db").stdout
    assert "first" in docker("service", "logs", "shop_db").stdout
    clean.orch("stack", "start", "shop")
    clean.wait_running("shop_db", 2)
