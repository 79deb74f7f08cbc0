"""Health checks run below a reaper, so they leave no process in a container whose init reaps nothing."""

from collections.abc import Iterator

import pytest

from orch_runtime.protocol import ExecResult, parse_exec
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for


@pytest.fixture
def container(node: RuntimeNode, client: RuntimeClient) -> Iterator[str]:
    """The ID of a container whose only process never waits for children."""
    plan = node.plan(["sleep", "1000"], user="web")
    client.run(plan)
    yield plan["id"]
    client.delete(plan["id"], force=True)


def check(client: RuntimeClient, container: str, *args: str, timeout_ms: int = 20_000) -> ExecResult:
    """Runs a command as the agent runs a health check."""
    return parse_exec(client.call("exec", id=container, args=args, reap=True, timeout_ms=timeout_ms))


def process_count(client: RuntimeClient, container: str) -> int:
    """Counts the container's processes, zombies included, without the one that counts."""
    return len(client.exec(container, ["sh", "-c", "echo /proc/[0-9]*"]).output.split()) - 1


@pytest.mark.parametrize(
    "script", ["(true &); sleep 0.05;", "sleep 500 &", "busybox setsid sh -c 'sleep 500 & sleep 500' & sleep 0.05;"]
)
def test_a_check_leaves_no_process(client: RuntimeClient, container: str, script: str) -> None:
    """Zombies, background jobs and daemons end with the check, whose result is unchanged."""
    result = check(client, container, "sh", "-c", f"{script} id -u; exit 3")
    assert (result.exit_code, result.output) == (3, "1000\n")
    assert process_count(client, container) == 1


def test_a_check_that_times_out_leaves_no_process(client: RuntimeClient, container: str) -> None:
    """The children of a check that is killed do not become zombies."""
    result = check(client, container, "sh", "-c", "sleep 500 | cat; true", timeout_ms=200)
    assert (result.timed_out, result.exit_code) == (True, 137)
    assert process_count(client, container) == 1


def test_a_check_ends_with_the_supervisor(own_node: RuntimeNode) -> None:
    """A check whose supervisor dies leaves no process."""
    plan = own_node.plan(["sleep", "1000"])
    with own_node.client() as client:
        client.run(plan)
        client.send("exec", id=plan["id"], args=["sh", "-c", "sleep 500 | cat; true"], reap=True)
        wait_for(lambda: process_count(client, plan["id"]) == 5, "init, the reaper and three processes of the check")
        kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        wait_for(lambda: process_count(client, plan["id"]) == 1, "the end of the check")
        client.delete(plan["id"], force=True)


def test_a_missing_program_is_reported(client: RuntimeClient, container: str) -> None:
    """The reason why a check cannot be executed reaches the caller."""
    result = check(client, container, "nope")
    assert result.exit_code == 127
    assert "not found on PATH" in result.output


def test_the_reaper_reveals_nothing_of_the_host(client: RuntimeClient, container: str) -> None:
    """A check such as `pgrep python` does not match the reaper, and root cannot reach the host's files through it."""
    script = "cat /proc/$PPID/comm; tr -d '\\0' < /proc/$PPID/cmdline; head -c 4 /proc/$PPID/exe 2>/dev/null"
    response = client.call("exec", id=container, args=["sh", "-c", script], user="0", reap=True)
    assert response["output"].split() == ["orch-reaper", "orch-reaper"]
