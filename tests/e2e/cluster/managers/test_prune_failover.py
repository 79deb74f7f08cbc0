"""Prunes and other calls to nodes succeed while the leader changes."""

import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from support.cluster.playground_driver import ORCH, Playground

pytestmark = pytest.mark.long
ORCH_COMMANDS = ("volume prune -ay", "image prune", "builder prune", "network prune", "system prune", "system df")
DOCKER_COMMANDS = ("volume prune", "image prune", "container prune", "network prune", "system prune")


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_prunes_survive_the_loss_of_the_leader(healthy_cluster: Playground, fault: str) -> None:
    """They start while the followers still trust the old leader, and reach every node."""
    cluster, leader = healthy_cluster, healthy_cluster.leader()
    follower = cluster.node_layout(leader % 3 + 1)
    for node in ("node-4", "node-5"):
        cluster.orch("volume", "create", "--node", node, f"unused-{node}")
    commands = [[str(ORCH), "--host", f"unix://{follower.manager_socket}", *words.split()] for words in ORCH_COMMANDS]
    if docker := shutil.which("docker"):
        commands += [[docker, *words.split(), "--force"] for words in DOCKER_COMMANDS]
    environment = os.environ | {"DOCKER_HOST": f"unix://{follower.docker_socket}"}
    with ExitStack() as stack:
        if fault == "kill":
            cluster.kill("manager", leader)
        else:
            cluster.freeze(leader, "manager")
            stack.callback(cluster.thaw, leader, "manager")
        processes = [
            stack.enter_context(
                subprocess.Popen(words, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
            )
            for words in commands
        ]
        errors = [(process.args, process.communicate(timeout=120)[1], process.returncode) for process in processes]
    assert not (failed := [error for error in errors if error[2]]), "\n".join(map(str, failed))
    cluster.recover()
    assert "unused-" not in cluster.orch("volume", "ls", "-q").stdout
