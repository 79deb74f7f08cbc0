"""Runs docker-py's own Swarm tests, with images from a registry."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.docker.clients import CACHE
from support.paths import TESTS


@pytest.mark.long
@pytest.mark.timeout(600)
def test_swarm_tests_pass(tmp_path: Path) -> None:
    """All 96 tests pass."""
    if not all((CACHE / suite / "tests").exists() for suite in ("docker-py", "aiodocker")):
        pytest.skip("the clients' tests are missing: run tests/scripts/install-clients.sh --long")
    script = (sys.executable, TESTS / "bench/client_suites.py", tmp_path, "--engine=orch", "--only-swarm")
    env = os.environ | {"PYTHONPATH": str(TESTS)}
    result = subprocess.run([TESTS / "isolated.sh", *script], env=env, stdout=subprocess.PIPE, text=True, check=True)
    assert "and orch 96." in result.stdout, (tmp_path / "orch-docker-py.log").read_text()
