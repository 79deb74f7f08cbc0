"""Logs outlive their tasks on real nodes."""

import pytest

from support.cluster.playground_driver import Playground, wait_for

STACK = """
services:
  web:
    image: test:1
    stop_signal: SIGKILL
    environment: {SLOT: "{{.Task.Slot}}"}
    command: [sh, -c, 'echo slot-$$SLOT; exec sleep 1000']
    deploy: {replicas: 3}
"""


@pytest.mark.slow
def test_logs_outlive_scaling_and_the_removal_of_their_stack(trio: Playground) -> None:
    """That includes the nodes that no longer run the service."""

    def lines(*words: str) -> list[str]:
        result = trio.orch("logs", "--raw", *words)
        return sorted((result.stdout + result.stderr).split())

    everything = ["slot-1", "slot-2", "slot-3"]
    try:
        trio.deploy("outlive", STACK)
        wait_for(lambda: lines("outlive_web") == everything, "the output")
        trio.orch("service", "scale", "outlive_web=1")
        wait_for(lambda: len(trio.tasks("outlive_web")) == 1, "the deletion of the tasks")
        assert lines("outlive_web") == everything
    finally:
        trio.orch("stack", "rm", "outlive")
    assert lines("--stack=outlive", "--follow") == everything
    assert lines("outlive_web.3") == ["slot-3"]
    assert "cannot find" in trio.orch("logs", "outlive_wbe", ok=False).stderr


@pytest.mark.long
def test_a_frozen_node_is_named_and_the_others_answer(trio: Playground) -> None:
    trio.deploy("frost", STACK.replace("replicas: 3", "mode: global"))
    try:
        wait_for(lambda: trio.output("frost_web").count("slot") == 3, "the output")
        trio.freeze(3)
        result = trio.orch("logs", "frost_web")
    finally:
        trio.thaw(3)
        trio.recover()
        trio.orch("stack", "rm", "frost")
    assert result.stdout.count("slot") == 2
    assert "logs of node node-3 are missing" in result.stderr
