"""The node policy on a running cluster."""

from pathlib import Path

import pytest

from cluster.playground_driver import Playground, wait_for
from orch_proto import types_pb2

STACK = """
services:
  app:
    image: test:1
    command: [sleep, "1000"]
    stop_signal: KILL
    volumes: [%s]
"""


@pytest.mark.long
def test_one_read_only_rule_serves_monitoring(playground: Playground) -> None:
    """The rule applies without a restart. Every submount is read-only, and orch's own files are hidden."""
    stack = STACK % '"/:/host/root:ro,rslave", "/proc:/host/proc:ro", "/sys:/host/sys:ro"'
    with playground.strict_policy():
        assert "--allow bind-ro:/" in playground.deploy("watch", stack, ok=False).stderr
    playground.orch("cluster", "update", "--allow", "bind-ro:/")
    try:
        assert "cluster allow bind-ro:/ " in " ".join(playground.orch("cluster", "policy").stdout.split())
        playground.deploy("watch", stack)
        lines = playground.orch("exec", "watch_app", "cat", "/proc/self/mountinfo").stdout.splitlines()
        assert {line.split()[5][:2] for line in lines if line.split()[4].startswith("/host/")} == {"ro"}
        assert not playground.orch("exec", "watch_app", "ls", f"/host/root{playground.node.state_dir}").stdout
    finally:
        playground.orch("cluster", "update", "--policy-rm", "bind-ro:/")
        playground.orch("stack", "rm", "watch")


@pytest.mark.long
def test_a_link_swapped_in_after_the_check_is_not_mounted(playground: Playground, tmp_path: Path) -> None:
    """A replacement task is checked before its restart delay and mounted after it."""
    source = tmp_path / "data/app"
    source.mkdir(parents=True)
    (tmp_path / "decoy").mkdir()
    stack = (STACK % f'"{source}:/x"').replace('sleep, "1000"', "touch, /x/written")
    playground.orch("node", "update", "node-1", "--allow", f"bind:{source.parent}")
    try:
        playground.deploy("race", stack + "    deploy: {restart_policy: {delay: 5s}}\n", "--detach")
        ready = types_pb2.TASK_STATE_READY
        wait_for(
            lambda: any(task.status.state == task.desired_state == ready for task in playground.tasks("race_app")),
            "a prepared replacement",
        )
        source.rename(tmp_path / "old")
        source.symlink_to(tmp_path / "decoy")
        wait_for(lambda: "leads out" in str(playground.tasks("race_app")), "the refusal of the next task", 40)
        assert not (tmp_path / "decoy/written").exists()
    finally:
        playground.orch("node", "update", "node-1", "--policy-rm", f"bind:{source.parent}")
        playground.orch("stack", "rm", "race")


@pytest.mark.long
def test_a_change_of_policy_names_the_services_that_it_stops(playground: Playground) -> None:
    """Their tasks keep running, so nothing else would show it until one of them fails."""
    warning = "service tracer keeps its tasks, but gets no new ones: no node allows cap:SYS_PTRACE"
    playground.orch("service", "create", "--detach", "--name=tracer", "--replicas=0", "--cap-add=SYS_PTRACE", "test:1")
    try:
        for change, undo in (
            ("--deny=cap:SYS_PTRACE", "--policy-rm=cap:SYS_PTRACE"),
            ("--strict-policy", "--no-strict-policy"),
        ):
            changed, undone = playground.orch("cluster", "update", change), playground.orch("cluster", "update", undo)
            assert warning in changed.stderr
            assert "tracer" not in undone.stderr
    finally:
        playground.orch("service", "rm", "tracer")
