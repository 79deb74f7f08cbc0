"""The examples of `x-orch` features stay valid for ``docker stack config``."""

import os
import subprocess

import pytest

from support.compose.stack_files import STACKS, VARIABLES
from support.docker.clients import installed_client

#: `gpu` is missing, because Docker rejects both of the standard keys that ask for a GPU.
VALID = (
    *("autoscale", "health-checks", "journald", "kubernetes"),
    *("pod", "port-forward", "rebalance", "secret-environment"),
    *("gitea", "monitoring", "pg-dump", "static-site", "wordpress"),
)


@pytest.mark.parametrize("example", VALID)
def test_docker_accepts_the_example(example: str) -> None:
    """Its schema has neither ``name`` nor the long form of ``depends_on``."""
    command = [installed_client("docker-29"), "stack", "config", "-c", STACKS[example] / "stack.yml"]
    result = subprocess.run(command, capture_output=True, text=True, env=os.environ | VARIABLES, check=False)
    assert result.returncode == 0, result.stderr
