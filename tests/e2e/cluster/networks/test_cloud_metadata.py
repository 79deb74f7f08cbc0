"""The cloud-metadata option, from the stack file to the router. tests/integration/network covers the traffic."""

from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground

pytestmark = pytest.mark.slow

STACK = """
services:
  web: {image: "test:1", command: sleep 600, stop_signal: SIGKILL}
networks:
  default: {driver_opts: {cloud-metadata: "true"}}
"""


def test_a_team_needs_permission_for_the_option(clean: Playground) -> None:
    """The option is refused until an administrator follows the advice in the refusal."""
    with clean.team("cloud"):
        assert "orch team update cloud --allow cloud-metadata" in clean.deploy("cloud", STACK, ok=False).stderr
        clean.orch("team", "update", "cloud", "--allow", "cloud-metadata", "--force")
        clean.deploy("cloud", STACK)
        stored = Path(clean.node.manager_socket).parent.glob("net*/desired/**/*")
        assert any(b'"cloud_metadata":true' in path.read_bytes() for path in stored if path.is_file())
