"""Unlocking and restoring a cluster through the command line."""

import os
import re
from pathlib import Path

import pytest

from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from support.cluster.playground_driver import Playground, task_processes, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.guarantee("a backup restores a cluster")]


def test_only_the_right_key_unlocks_a_killed_manager(tmp_path: Path) -> None:
    """The socket file that a killed manager leaves behind does not make a wrong key look right."""
    playground = Playground(f"unlock-{os.getpid()}", unique_subnet(7), tmp_path)
    with running_playground(playground):
        key = max(playground.orch("cluster", "update", "--autolock").stdout.split(), key=len)
        wrong = key[:-10] + ("a" if key[-10].lower() != "a" else "b") + key[-9:]
        playground.kill("manager")
        wait_for(lambda: "process.refused" in playground.log_tail(), "a locked manager")
        assert "orch cluster unlock" in playground.orch("node", "ls", ok=False).stderr
        for attempt in (wrong, "nonsense"):
            refused = playground.orch("cluster", "unlock", stdin=attempt, ok=False)
            assert refused.status
            assert "the key does not unlock" in refused.stderr
            assert "cluster unlock-key" in refused.stderr
        playground.orch("cluster", "unlock", stdin=key)
        playground.orch("node", "ls")


def test_nodes_join_after_a_restore_on_another_host(tmp_path: Path) -> None:
    """A new host joins at the address of a lost node, and a surviving worker rejoins under its own id."""
    playground = Playground(f"restore-{os.getpid()}", unique_subnet(7), tmp_path, workers=3)

    def ready_nodes() -> dict[str, str]:
        nodes = [item.node for item in playground.objects(OBJECT_KIND_NODE) if not item.node.status.restored]
        return {node.description.hostname: node.id for node in nodes if node.status.state == NODE_STATE_READY}

    with running_playground(playground):
        before, backup = ready_nodes(), str(tmp_path / "backup")
        playground.orch("backup", "save", backup)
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


def test_a_host_that_joins_again_keeps_its_volumes(tmp_path: Path, busybox: str) -> None:
    """After `node rm --rejoin`, a task waits for its host, which is a new node with the labels of the old one.

    Labels decide where secrets go, so a join token from before the removal must not get them.
    """
    playground = Playground(f"again-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("node", "update", "--label-add", "disk=fast", "node-2")
        create = "service create --name db --constraint node.hostname==node-2 --mount type=volume,src=data,dst=/data"
        playground.orch(*create.split(), "test:1", "sleep", "600")
        playground.orch("exec", "db", "sh", "-c", "echo kept > /data/file")
        playground.orch("service", "update", "--constraint-rm", "node.hostname==node-2", "db")
        playground.orch("cluster", "leave", "--force", node=2)
        wait_for(lambda: "--rejoin;" in playground.orch("node", "rm", "node-2", ok=False).stderr, "a refused removal")
        (leaked,) = re.findall(r"orch (cluster join .*)", playground.orch("cluster", "token", "worker").stdout)
        assert "orch cluster token worker" in playground.orch("node", "rm", "--rejoin", "node-2").stderr
        assert "token is not valid" in playground.orch(*leaked.split(), node=2, ok=False).stderr
        (join_command,) = re.findall(r"orch (cluster join .*)", playground.orch("cluster", "token", "worker").stdout)
        playground.orch(*join_command.split(), node=2)
        wait_for(lambda: playground.orch("exec", "db", "cat", "/data/file", ok=False).stdout == "kept\n", "the data")
        labels = [dict(item.node.spec.annotations.labels) for item in playground.objects(OBJECT_KIND_NODE)]
        assert labels == [{}, {"disk": "fast"}]


@pytest.mark.embedded  # on etcd, the second manager would carry on when the first leaves
def test_nodes_rejoin_a_backup_from_before_a_rotation(tmp_path: Path, busybox: str) -> None:
    """Nodes distrust the retired root until they join again, with their tasks. Users are those of the backup."""
    playground = Playground(f"retired-{os.getpid()}", unique_subnet(7), tmp_path, managers=2, workers=1)
    env = {"ORCH_CONFIG": str(tmp_path / "config")}

    def add_user(name: str) -> None:
        context = playground.orch("user", "create", name, "--role", "read", "-o", "-").stdout
        playground.orch("context", "import", name, "-", stdin=context, env=env)

    def down_nodes() -> int:
        return sum(item.node.status.state == NODE_STATE_DOWN for item in playground.objects(OBJECT_KIND_NODE))

    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "1s")
        placement = "{constraints: [node.hostname != node-1], max_replicas_per_node: 1}"
        playground.deploy(
            "kept", f"services: {{web: {{image: test:1, deploy: {{replicas: 2, placement: {placement}}}}}}}"
        )
        before, backup = task_processes(playground.running("kept_web")), str(tmp_path / "backup")
        add_user("removed")
        playground.orch("backup", "save", backup)
        add_user("late")
        playground.orch("user", "rm", "removed")
        for _ in range(2):
            assert "Take a new backup" in playground.orch("cluster", "ca", "--rotate").stderr
        playground.partition("node-1|node-2")
        playground.orch("cluster", "leave", "--force")
        playground.heal()

        advice = playground.orch("cluster", "restore", backup).stdout
        assert "removed after the backup are valid again" in advice
        playground.orch("-H", "removed", "node", "ls", env=env)
        assert "restored backup" in playground.orch("-H", "late", "node", "ls", env=env, ok=False).stderr
        wait_for(lambda: down_nodes() == 2, "nodes that distrust the retired root", 60)
        (token_command,) = re.findall(r"from: orch (.*)", advice)
        (join_command,) = re.findall(r"orch (cluster join .*)", playground.orch(*token_command.split()).stdout)
        for node in (2, 3):
            playground.orch(*join_command.split(), node=node)
        assert (down_nodes(), len(playground.objects(OBJECT_KIND_NODE))) == (0, 3)
        playground.orch("cluster", "ca", "--rotate")
        playground.orch("node", "promote", "node-2")
        wait_for(lambda: len(playground.info().members) == 2, "the promotion", 60)
        for task in playground.running("kept_web"):
            playground.orch("exec", task.id, "true")
        assert task_processes(playground.running("kept_web")) == before
