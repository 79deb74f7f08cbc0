"""The `orch-runtime` command line on a real node."""

import json
import subprocess
import sys
from pathlib import Path

from support.runtime.runtime_node import RuntimeNode, wait_for

ORCH_RUNTIME = Path(sys.executable).with_name("orch-runtime")


def _command(node: RuntimeNode, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [ORCH_RUNTIME, "--root", str(node.root), *words],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def test_a_container_is_listed_entered_and_removed(node: RuntimeNode) -> None:
    """The list, exec, kill and delete commands act on the containers of a running supervisor."""

    def statuses() -> dict[str, str]:
        return {each["id"]: each["status"] for each in json.loads(_command(node, "list", "--format", "json").stdout)}

    with node.client() as client:
        client.run(node.plan(["sleep", "1000"], container_id="box"))
    assert statuses() == {"box": "running"}
    result = _command(node, "exec", "-u", "web", "box", "sh", "-c", "id -u; exit 3")
    assert (result.returncode, result.stdout) == (3, "1000\n")
    assert _command(node, "delete", "box").returncode == 1
    assert _command(node, "kill", "box", "KILL").returncode == 0
    wait_for(lambda: statuses() == {"box": "exited"}, "the exit")
    assert _command(node, "delete", "box").returncode == 0
    gone = _command(node, "kill", "box")
    assert gone.returncode == 1
    assert "no container 'box'" in gone.stderr


def test_a_stopped_runtime_is_reported(tmp_path: Path) -> None:
    """The error says how to start a keeper."""
    nobody = subprocess.run(
        [ORCH_RUNTIME, "--root", str(tmp_path), "version"],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert nobody.returncode == 1
    assert "orch-runtime keeper" in nobody.stderr
