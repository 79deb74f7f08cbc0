"""Unlocking and restoring a cluster through the command line."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from cluster.playground_driver import Playground, unique_subnet, wait_for
from cluster.shared_playgrounds import running_playground
from orch_proto.objects_pb2 import NODE_STATE_READY
from orch_proto.types_pb2 import OBJECT_KIND_NODE

pytestmark = pytest.mark.timeout(300)


def test_only_the_right_key_unlocks_a_killed_manager(tmp_path: Path) -> None:
    """The socket file that a killed manager leaves behind does not make a wrong key look right."""
    playground = Playground(f"unlock-{os.getpid()}", unique_subnet(7), tmp_path)
    with running_playground(playground):
        key = max(playground.orch("cluster", "lock").stdout.split(), key=len)
        wrong = key[:-10] + ("a" if key[-10].lower() != "a" else "b") + key[-9:]
        playground.kill("manager")
        wait_for(lambda: "process.refused" in playground.log_tail(), "a locked manager")
        assert "orch cluster unlock" in playground.orch("node", "ls", ok=False).stderr
        for attempt in (wrong, "nonsense"):
            refused = playground.orch("cluster", "unlock", stdin=attempt, ok=False)
            assert refused.status
            assert "the key does not unlock" in refused.stderr
            assert "cluster lock --show" in refused.stderr
        playground.orch("cluster", "unlock", stdin=key)
        playground.orch("node", "ls")


@pytest.mark.long
def test_nodes_join_after_a_restore_on_another_host(tmp_path: Path) -> None:
    """A new host joins at the address of a lost node, and a surviving worker rejoins under its own id."""
    playground = Playground(f"restore-{os.getpid()}", unique_subnet(7), tmp_path, workers=3)

    def ready_nodes() -> dict[str, str]:
        nodes = [item.node for item in playground.objects(OBJECT_KIND_NODE) if not item.node.status.restored]
        return {node.description.hostname: node.id for node in nodes if node.status.state == NODE_STATE_READY}

    with running_playground(playground):
        before, backup = ready_nodes(), str(tmp_path / "backup")
        playground.orch("cluster", "backup", backup)
        playground.power_off(1)
        for node in (2, 3):
            playground.orch("cluster", "leave", "--force", node=node)
        advice = playground.orch("cluster", "restore", backup, node=2).stdout
        (token_command,) = re.findall(r"from: orch (.*)", advice)
        (join_command,) = re.findall(r"orch (cluster join .*)", playground.orch(*token_command.split(), node=2).stdout)
        refusal = playground.orch(*join_command.split(), node=3, ok=False).stderr
        assert f"orch node rm --force {before['node-3']}" in refusal
        playground.orch("node", "rm", "--force", before["node-2"], before["node-3"], node=2)
        playground.orch("node", "update", "--hostname", "node-2", "node-1", node=2)
        for node in (3, 4):
            playground.orch(*join_command.split(), node=node)
        after = ready_nodes()
        assert after.keys() == {"node-2", "node-3", "node-4"}
        assert after["node-4"] == before["node-4"]
