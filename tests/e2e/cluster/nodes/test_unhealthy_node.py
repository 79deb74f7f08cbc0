"""A node that cannot start tasks reports the reason, receives no new tasks and recovers automatically."""

import subprocess

import pytest

from support.cluster.playground_driver import Playground, wait_for

STACK = "services: {app: {image: 'test:1', command: [sleep, '600'], stop_signal: SIGKILL}}"
LIMIT_S = 90


def _reports(cluster: Playground, problem: str) -> bool:
    table = cluster.orch("node", "ls").stdout
    return "Unhealthy" in table and problem in table


def _assert_task_waits(cluster: Playground, problem: str) -> None:
    cluster.deploy("health", STACK, "--detach")
    wait_for(lambda: any(problem in task.status.message for task in cluster.tasks()), "the task says why it waits")
    assert [(task.node_id, task.status.unschedulable) for task in cluster.tasks("health_app")] == [("", False)]


def _assert_recovery(cluster: Playground) -> None:
    cluster.wait_running("health_app", 1, LIMIT_S)
    assert cluster.orch("node", "ls", "--format", "{{.Status}}").stdout.split() == ["Ready"]
    cluster.orch("stack", "rm", "health")


@pytest.mark.slow
def test_full_disk(clean: Playground) -> None:
    """Tasks wait while the disk for their logs is full, and start when there is room again."""
    directory = clean.node.state_dir / "logs"
    directory.mkdir(exist_ok=True)
    on_node = ["nsenter", "--mount", f"--target={clean.process('orchd').pid}"]
    subprocess.run([*on_node, "mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", directory], check=True)
    try:
        subprocess.run([*on_node, "fallocate", "--length=1M", directory / "filler"], check=True)
        wait_for(lambda: _reports(clean, f"{directory} is full"), "the node is unhealthy", LIMIT_S)
        assert dict(clean.info().nodes_by_state) == {"unhealthy": 1}
        assert any(f"{directory} is full" in warning for warning in clean.info().warnings)
        _assert_task_waits(clean, "is full")
    finally:
        subprocess.run([*on_node, "umount", "--lazy", directory], check=True)
    _assert_recovery(clean)


@pytest.mark.long
@pytest.mark.parametrize("part", ["network", "supervisor"])
def test_crash_loop(clean: Playground, part: str) -> None:
    """Tasks wait while a helper process keeps crashing, and start when it stays up."""

    def is_connected() -> bool:
        owner = f"pid={clean.process(part).pid},"
        connections = clean.run_on(1, "ss", "--no-header", "--processes", "--query=unix_seqpacket").stdout
        return any(owner in line and ".sock" in line for line in connections.splitlines())

    def crash() -> bool:
        # The agent counts lost connections. A process that always dies before it listens "does not respond".
        wait_for(is_connected, f"a connection to the {part} process")
        clean.kill(part)
        return _reports(clean, "keeps crashing")

    wait_for(crash, "the node is unhealthy", LIMIT_S)
    _assert_task_waits(clean, "keeps crashing")
    _assert_recovery(clean)


@pytest.mark.long
def test_hung_network_process(clean: Playground) -> None:
    """Tasks wait while the network process hangs, and start when it answers."""
    clean.freeze(1, "network")
    try:
        wait_for(lambda: _reports(clean, "network process does not respond"), "the node is unhealthy", LIMIT_S)
        _assert_task_waits(clean, "does not respond")
    finally:
        clean.thaw(1, "network")
    _assert_recovery(clean)
