"""A node that is nearly out of space or memory says so, with the largest consumers."""

from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.cluster.resource_pressure import HOLDS_MEMORY, nearly_full, short_of_memory

STACK = f"{{services: {{db: {{{HOLDS_MEMORY}, volumes: ['data:/data']}}}}, volumes: {{data: {{}}}}}}"


@pytest.mark.long
def test_resource_pressure_is_named_and_survives_a_restart(clean: Playground) -> None:
    def status() -> str:
        return clean.orch("status", ok=False).stdout

    def names_both() -> bool:
        text = status()
        return "used by volume big_data" in text and "used by service big_db" in text

    clean.deploy("big", STACK)
    volume = Path(clean.orch("volume", "inspect", "-f", "{{.Mountpoint}}", "big_data").stdout.strip())
    with nearly_full(clean.node, volume), short_of_memory(clean.node), clean.team("shop"):
        member = clean.user("dave", "--team", "shop")
        assert " 97% " in clean.orch("system", "df").stdout
        wait_for(names_both, "disk pressure and memory pressure", 90)
        seen = clean.orch("status", ok=False, env=member).stdout
        assert "97% full" in seen
        assert "big_" not in seen + clean.orch("node", "inspect", "node-1", env=member).stdout
        clean.restart_daemon()
        wait_for(lambda: clean.orch("system", "df", "--node", "node-1", ok=False).stdout, "the node's new session")
        assert names_both()
    wait_for(lambda: "All is well" in status(), "the recovery", 90)
    clean.orch("stack", "rm", "big")
    clean.orch("volume", "rm", "big_data")
