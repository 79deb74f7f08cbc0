"""The cloud-metadata option, from the stack file to the router. tests/network covers the traffic."""

from pathlib import Path

from cluster.playground_driver import Playground

STACK = """
services:
  web: {image: "test:1", command: sleep 600, stop_signal: SIGKILL}
networks:
  default: {driver_opts: {cloud-metadata: "true"}}
"""


def test_the_option_needs_the_node_policy(clean: Playground, tmp_path: Path) -> None:
    """Under a strict policy, the option is refused until an administrator follows the advice in the refusal."""
    (tmp_path / "stack.yml").write_text(STACK)
    with clean.strict_policy():
        refused = clean.orch("stack", "deploy", "-c", str(tmp_path / "stack.yml"), "cloud", ok=False)
        assert refused.status != 0
        assert "--allow cloud-metadata" in refused.stderr
        clean.orch("cluster", "update", "--allow", "cloud-metadata")
        try:
            clean.deploy("cloud", STACK)
            stored = Path(clean.node.manager_socket).parent.glob("net*/desired/**/*")
            assert any(b'"cloud_metadata":true' in path.read_bytes() for path in stored if path.is_file())
            clean.orch("stack", "rm", "cloud")
        finally:
            clean.orch("cluster", "update", "--policy-rm", "cloud-metadata")
