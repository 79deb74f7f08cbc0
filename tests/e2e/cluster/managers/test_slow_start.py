"""`orch cluster init` on a node whose manager hangs while it starts."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_playground.processes import ProcessId
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@contextmanager
def hanging_init(playground: Playground) -> Iterator[tuple[subprocess.Popen[str], ProcessId]]:
    """Yields a running `orch cluster init` and its manager, which is stopped by SIGSTOP."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
    with subprocess.Popen([ORCH, "cluster", "init"], env=environment, stderr=subprocess.PIPE, text=True) as command:
        try:
            manager = playground.process("manager")
            manager.send(signal.SIGSTOP)
            yield command, manager
        finally:
            command.kill()


def test_waiting_init_can_be_abandoned(tmp_path: Path) -> None:
    """A waiting command says so and blocks no other command. If it is interrupted, the node still finishes starting."""
    playground = Playground(f"slow-{os.getpid()}", unique_subnet(6), tmp_path)
    playground.up("--no-cluster")
    try:
        with hanging_init(playground) as (command, _):
            assert command.stderr is not None
            assert "still waiting for the manager" in command.stderr.readline()
            assert "not connected" in playground.orch("node", "info").stdout
            playground.orch("cluster", "leave", "--force")
            assert "left the cluster" in command.stderr.read()
            assert command.wait() != 0

        root_key_file = playground.node.state_dir / "bootstrap.pb"
        with hanging_init(playground) as (_, manager):
            assert root_key_file.exists()
        manager.send(signal.SIGCONT)
        wait_for(lambda: "not connected" not in playground.orch("node", "info").stdout, "the node's session", 60)
        assert not root_key_file.exists()
    finally:
        playground.down()
