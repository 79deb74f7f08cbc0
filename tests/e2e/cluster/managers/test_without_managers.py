"""A node without a manager keeps its tasks running, replaces those that exit, and reports back later."""

import os
import signal

import pytest

from support.cluster.playground_driver import Playground, task_processes, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.guarantee("the cluster heals itself"),
    pytest.mark.guarantee("containers run without managers"),
]

STACK = """\
services:
  a:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; : orch-alone-test; while :; do sleep 3600 & wait $!; done']
    deploy: {replicas: 2, restart_policy: {delay: 0s}}
  once:
    image: test:1
    command: ["sh", "-c", ": orch-alone-once; exec sleep 3600"]
    deploy: {restart_policy: {condition: none}}
"""


@pytest.mark.timeout(120)
def test_an_agent_without_its_manager_restarts_what_fails_and_reports_it(clean: Playground) -> None:
    """The node replaces a container that dies while the manager is frozen, and the manager later adopts it."""
    clean.deploy("alone", STACK)
    first, second = clean.wait_running("alone_a", 2)
    (once,) = clean.wait_running("alone_once", 1)
    before = task_processes([first, second, once])
    manager = clean.process("manager")
    os.kill(manager.pid, signal.SIGSTOP)
    try:
        for task in (first, once):
            process = before[task.id]
            assert process is not None
            process.kill()
        wait_for(lambda: "task.replaced_offline" in clean.log_tail(400), "the node to act on its own", 50)
        kept = before[second.id]
        assert kept is not None
        assert kept.is_alive()
    finally:
        os.kill(manager.pid, signal.SIGCONT)
    # The manager shows the last known state until the node reconnects.
    wait_for(lambda: first.id not in {task.id for task in clean.running("alone_a")}, "the manager to learn of it", 30)
    after = {task.slot: task for task in clean.wait_running("alone_a", 2)}
    assert after[second.slot].id == second.id
    replacement = after[first.slot]
    assert replacement.replaces == first.id
    assert replacement.networks == first.networks, "the replacement must keep the address"
    assert f"new={replacement.id}" in clean.log_tail(400), "the manager must adopt the replacement"
    assert not clean.running("alone_once"), "its restart policy is none"
    assert clean.services()["alone_once"].spec.task.restart.condition
