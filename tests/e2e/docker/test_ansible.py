"""Runs Ansible's docker_node, docker_swarm_service and docker_stack modules."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import CACHE, ApiClient, DockerCli

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("Compose files and Docker tools work")]

ANSIBLE = CACHE / "ansible" / "bin" / "ansible-playbook"
PLAYBOOK = Path(__file__).with_name("ansible-playbook.yml")


def play(docker: DockerCli, state: str, color: str) -> list[str]:
    """Runs the playbook and returns each task's result: ``ok`` or ``changed``."""
    env = docker.env | {
        "PATH": f"{docker.program.parent}:{os.environ['PATH']}",
        "ANSIBLE_HOME": str(docker.playground.folder / "ansible"),
        "ANSIBLE_REMOTE_TEMP": str(docker.playground.folder / "ansible"),
        "LC_ALL": "C.UTF-8",
    }
    variables = f"node={docker.playground.node.hostname} state={state} color={color}"
    command = [str(ANSIBLE), "--verbose", "--extra-vars", variables, str(PLAYBOOK)]
    result = subprocess.run(command, env=env, input="", capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    return re.findall(r"^(ok|changed): ", result.stdout, re.MULTILINE)


@pytest.mark.timeout(400)
@pytest.mark.skipif(not ANSIBLE.exists(), reason="Ansible is missing: run tests/scripts/install-clients.sh --long")
def test_modules_are_idempotent(playground: Playground, docker: DockerCli, api: ApiClient) -> None:
    """The modules create, update and remove objects, and a repeated run changes nothing."""

    def task_ids() -> set[str]:
        tasks = playground.wait_running("ansible-web", 2) + playground.wait_running("ansible_app", 1)
        return {task.id for task in tasks}

    docker("network", "create", "--driver=overlay", "ansible-net")
    docker("secret", "create", "ansible-secret", "-", stdin="password")
    try:
        assert play(docker, "present", "blue") == ["changed"] * 3
        first = task_ids()
        assert play(docker, "present", "blue") == ["ok"] * 3
        assert task_ids() == first
        assert play(docker, "present", "green") == ["changed"] * 3
        wait_for(lambda: not task_ids() & first, "new tasks")
        assert api.get("/nodes")[0]["Spec"]["Labels"] == {"color": "green"}
    finally:
        play(docker, "absent", "green")
        docker("network", "rm", "ansible-net")
        docker("secret", "rm", "ansible-secret")
    wait_for(lambda: not {"ansible-web", "ansible_app"} & playground.services().keys(), "the services' removal")
