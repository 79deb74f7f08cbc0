"""An upgrade replaces the supervisor, and the keeper if necessary, while containers keep running."""

import json
import os

import pytest

from orch_kernel import fdstore
from orch_runtime import daemon
from orch_runtime.supervisor.container import STATE_VERSION
from support.runtime.runtime_node import RuntimeNode, wait_for

pytestmark = pytest.mark.slow

SCRIPT = "trap 'echo last; exit 23' USR1; echo first; while :; do sleep 0.02; done"


@pytest.mark.parametrize("version", [STATE_VERSION, STATE_VERSION + 1])
def test_containers_are_adopted_across_versions(own_node: RuntimeNode, version: int) -> None:
    """Logging, exec and exit codes keep working, even if a later version with more keys wrote the state."""
    plan = own_node.plan(["sh", "-c", SCRIPT])
    with own_node.client() as client:
        pid = client.run(plan).pid
    wait_for(lambda: own_node.output(plan["id"]), "output")
    own_node.kill_keeper()
    state = own_node.root / "containers" / plan["id"] / "state.json"
    written = {**json.loads(state.read_text()), "version": version, "unknown": 1}
    state.write_text(json.dumps(written, separators=(",", ":")))
    own_node.start()
    with own_node.client() as client:
        assert (client.state(plan["id"]).status, client.state(plan["id"]).pid) == ("running", pid)
        assert client.exec(plan["id"], ["id", "-u"]).output == "0\n"
        os.kill(pid, 10)
        found = own_node.wait_exit(client, plan["id"])
        assert found.exit_code == 23 if found.exit_known else found.exit_code == 137
    assert own_node.output(plan["id"]) == "first\nlast\n"


def test_an_upgrade_replaces_the_supervisor(own_node: RuntimeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Starting the node with newer code replaces the supervisor without affecting containers."""
    plan = own_node.plan(["sh", "-c", SCRIPT])
    with own_node.client() as client:
        pid = client.run(plan).pid
    before = own_node.pids()
    monkeypatch.setattr(daemon, "code_version", lambda: "newer")
    own_node.start()
    after = own_node.pids()
    assert after["keeper"] == before["keeper"]
    assert after["supervisor"] != before["supervisor"]
    with own_node.client() as client:
        assert client.state(plan["id"]).pid == pid
        os.kill(pid, 10)
        assert own_node.wait_exit(client, plan["id"]).exit_code == 23


def test_an_incompatible_keeper_is_replaced(own_node: RuntimeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """A keeper that speaks another protocol version is replaced, and its containers keep running."""
    plan = own_node.plan(["sh", "-c", SCRIPT])
    with own_node.client() as client:
        pid = client.run(plan).pid
    before = own_node.pids()
    monkeypatch.setattr(fdstore, "PROTOCOL_VERSION", fdstore.PROTOCOL_VERSION + 1)
    own_node.start()
    assert own_node.pids()["keeper"] != before["keeper"]
    with own_node.client() as client:
        assert (client.state(plan["id"]).status, client.state(plan["id"]).pid) == ("running", pid)
