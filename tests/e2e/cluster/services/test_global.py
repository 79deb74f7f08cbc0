"""A global service runs on exactly the eligible nodes."""

import pytest

from support.cluster.playground_driver import Playground, task_processes, wait_for

STACK = """\
services:
  watcher:
    image: test:1
    command: ["sh", "-c", 'echo "{word}"; trap "exit 0" TERM; while :; do sleep 3600 & wait $!; done']
    deploy:
      mode: global
      restart_policy: {{delay: 0s}}
      placement: {{constraints: [{constraint}]}}
"""


def stack(word: str = "one", constraint: str = '"node.labels.watched != no"') -> str:
    return STACK.format(word=word, constraint=constraint)


@pytest.mark.long
def test_a_global_service_runs_on_every_eligible_node(trio: Playground) -> None:
    """Draining or relabelling a node stops only its task, undoing that restores it, and updates reach every node."""
    first, second, third = (trio.node_layout(number).hostname for number in (1, 2, 3))
    try:
        plan = trio.orch("plan", "--stack", "all", trio.file(stack()), ok=False).stdout
        assert all(name in plan for name in (first, second, third))
        trio.deploy("all", stack())
        tasks = trio.wait_running("all_watcher", 3)
        assert len({task.node_id for task in tasks}) == 3
        assert "3/3" in trio.orch("service", "ls").stdout
        before = task_processes(tasks)
        assert trio.orch("exec", f"all_watcher.{second}", "sh", "-c", "echo $HOSTNAME").status == 0
        assert [trio.orch("logs", "--raw", f"watcher.{name}").stdout for name in (second, third)] == ["one\n"] * 2

        trio.orch("node", "update", "--availability", "drain", second)
        trio.orch("node", "update", "--label-add", "watched=no", third)
        remaining = task_processes(trio.wait_running("all_watcher", 1))
        assert remaining.items() <= before.items()
        wait_for(lambda: "1/1" in trio.orch("service", "ls").stdout, "the count of nodes")
        trio.orch("node", "update", "--availability", "active", second)
        trio.orch("node", "update", "--label-rm", "watched", third)
        again = task_processes(trio.wait_running("all_watcher", 3))
        assert remaining.items() <= again.items()

        trio.deploy("all", stack("two"))
        assert not task_processes(trio.wait_running("all_watcher", 3)).keys() & again.keys()
        wait_for(lambda: trio.orch("logs", "--raw", "all_watcher").stdout.count("two") == 3, "the words of all")

        nowhere = trio.deploy("all", stack("two", "node.hostname == nobody"))
        assert "no active node meets its constraints" in nowhere.stdout + nowhere.stderr
        wait_for(lambda: not trio.running("all_watcher"), "all tasks to exit")
    finally:
        trio.orch("node", "update", "--availability", "active", second)
        trio.orch("stack", "rm", "all")


@pytest.mark.long
def test_a_service_keeps_its_mode(trio: Playground) -> None:
    """A global service can be neither scaled nor changed to replicated mode."""
    trio.deploy("mode", stack())
    try:
        refused = trio.deploy("mode", stack().replace("mode: global", "replicas: 2"), ok=False)
        assert refused.status != 0
        assert "service mode_watcher is global and cannot become replicated" in refused.stderr
        refused = trio.orch("service", "scale", "mode_watcher=5", ok=False)
        assert refused.status != 0
        assert "service mode_watcher is global" in refused.stderr
        assert len(trio.wait_running("mode_watcher", 3)) == 3
    finally:
        trio.orch("stack", "rm", "mode")
