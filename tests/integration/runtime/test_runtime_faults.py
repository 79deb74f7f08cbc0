"""When disk space or file descriptors run out, containers keep running and every exit is eventually reported."""

import os
import resource
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_kernel import KernelError
from orch_runtime.errors import SupervisorRefused
from orch_runtime.supervisor.start_queue import MAX_IN_FLIGHT
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def small_node(own_node: RuntimeNode) -> Iterator[RuntimeNode]:
    """A node whose state directory is on a 1 MiB file system."""
    own_node.stop()
    own_node.root.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", str(own_node.root)], check=True)
    own_node.start()
    yield own_node
    (own_node.root / "filler").unlink(missing_ok=True)
    own_node.stop()
    subprocess.run(["umount", str(own_node.root)], check=True)


def _fill(directory: Path) -> Path:
    filler = directory / "filler"
    with filler.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            return filler


def test_exits_on_a_full_disk(small_node: RuntimeNode) -> None:
    """An exit on a full disk is reported immediately, and its code survives a supervisor crash."""
    node = small_node
    plans = {code: node.plan(["sh", "-c", f"while ! test -e /go; do sleep 0.02; done; exit {code}"]) for code in (7, 8)}
    with node.client() as client:
        for plan in plans.values():
            client.run(plan)
        filler = _fill(node.root)
        with pytest.raises(KernelError, match="No space left"):
            client.run(node.plan(["true"]))
        client.exec(plans[7]["id"], ["touch", "/go"])
        assert node.wait_exit(client, plans[7]["id"]).exit_code == 7
        client.exec(plans[8]["id"], ["touch", "/go"])
        assert node.wait_exit(client, plans[8]["id"]).exit_code == 8
    kill_and_wait(node.pids()["supervisor"])
    with node.client() as client:
        assert {client.state(plan["id"]).exit_code for plan in plans.values()} == {7, 8}
        filler.unlink()
        status = node.root / "containers" / plans[8]["id"] / "status.json"
        wait_for(status.exists, "the deferred state write")
        assert node.run_to_completion(client, node.plan(["true"]))[0].exit_code == 0


def _descriptors(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def test_starts_are_refused_near_the_descriptor_limit(own_node: RuntimeNode) -> None:
    """Near the descriptor limit, starts are refused with a reason, and nothing else fails or leaks."""
    with own_node.client() as client:
        own_node.run_to_completion(client, own_node.plan(["true"]))
        supervisor = own_node.pids()["supervisor"]
        hard = resource.prlimit(supervisor, resource.RLIMIT_NOFILE)[1]
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, (_descriptors(supervisor) + 160, hard))
        running = _run_until_refused(own_node, client)
        with own_node.client() as other:
            assert other.exec(running[0], ["echo", "in"]).output == "in\n"
        for name in running:
            client.exec(name, ["touch", "/go"])
        assert [own_node.wait_exit(client, name).exit_code for name in running] == [5] * len(running)
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, (hard, hard))
        assert own_node.run_to_completion(client, own_node.plan(["true"]))[0].exit_code == 0


def _run_until_refused(node: RuntimeNode, client: RuntimeClient) -> list[str]:
    running: list[str] = []
    while len(running) < 60:
        plan = node.plan(["sh", "-c", "while ! test -e /go; do sleep 0.05; done; exit 5"])
        try:
            client.run(plan)
        except SupervisorRefused as error:
            assert "LimitNOFILE" in str(error)  # noqa: PT017 -- others are not expected
            return running
        running.append(plan["id"])
    raise AssertionError("no start was refused")


def test_recovery_from_descriptor_exhaustion(own_node: RuntimeNode) -> None:
    """With no descriptors left, exits and connections are delayed until some become available."""
    with own_node.client() as client:
        plan = own_node.plan(["sh", "-c", "trap 'exit 6' USR1; echo ready; while :; do sleep 0.02; done"])
        pid = client.run(plan).pid
        wait_for(lambda: own_node.output(plan["id"]), "output")
        supervisor = own_node.pids()["supervisor"]
        before = resource.prlimit(supervisor, resource.RLIMIT_NOFILE)
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, (3, before[1]))
        os.kill(pid, signal.SIGUSR1)
        with pytest.raises(SupervisorRefused, match="LimitNOFILE"):
            client.run(own_node.plan(["true"]))
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, before)
        with own_node.client() as other:
            assert own_node.wait_exit(other, plan["id"]).exit_code == 6
        assert client.version()["failures"] == 0


@pytest.mark.parametrize("operation", ["run", "create"])
def test_containers_start_again_after_failed_starts(small_node: RuntimeNode, operation: str) -> None:
    """Starts that fail on a full disk release their permits, also when more fail than there are permits."""
    node = small_node
    with node.client() as client:
        filler = _fill(node.root)
        for request in [client.send(operation, plan=node.plan(["true"])) for _ in range(MAX_IN_FLIGHT + 2)]:
            with pytest.raises(KernelError, match="No space left"):
                client.wait(request, 15)
        filler.unlink()
        assert node.run_to_completion(client, node.plan(["true"]))[0].exit_code == 0
