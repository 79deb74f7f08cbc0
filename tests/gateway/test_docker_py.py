"""Runs docker-py's own Swarm tests, unmodified."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from cluster.playground_driver import Playground, unique_subnet
from cluster.shared_playgrounds import build_test_image, running_playground
from gateway.clients import CACHE

SOURCE = CACHE / "docker-py"
MODULES = ("api_service", "api_secret", "api_config", "models_nodes", "models_services")
#: The tests leave and create a cluster for every class. This plugin keeps the existing one.
PLUGIN = """\
from docker.api.swarm import SwarmApiMixin

SwarmApiMixin.init_swarm = lambda self, *args, **options: self.info()["Swarm"]["NodeID"]
SwarmApiMixin.leave_swarm = lambda self, force=False: True
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_swarm_tests_pass(tmp_path: Path, busybox: str) -> None:
    """All 96 tests pass, as they do with dockerd."""
    if not (SOURCE / "tests").exists():
        pytest.skip("docker-py's tests are missing: run tests/gateway/install-clients.sh --long")
    (tmp_path / "keep_swarm.py").write_text(PLUGIN)
    playground = Playground(f"dpy-{os.getpid()}", unique_subnet(5), tmp_path, allow="cap:SYSLOG")
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        for name in ("alpine:3.10", "alpine:latest", "busybox:latest"):
            playground.orch("image", "tag", "test:1", name)
        env = {
            "DOCKER_HOST": f"unix://{playground.node.docker_socket}",
            "DOCKER_TEST_API_VERSION": "1.45",
            "PYTHONPATH": str(tmp_path),
            "HOME": str(tmp_path),
        }
        options = ("-p", "keep_swarm", "-p", "no:cacheprovider", "--timeout=60", "--runxfail", "--tb=line", "-q")
        files = (f"tests/integration/{name}_test.py" for name in MODULES)
        command = [str(CACHE / "client-suites/bin/python"), "-m", "pytest", *options, *files]
        result = subprocess.run(command, cwd=SOURCE, env=env, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    assert "96 passed" in result.stdout
