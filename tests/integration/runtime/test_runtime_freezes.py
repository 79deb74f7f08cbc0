"""A freeze stops containers for a snapshot, and always ends."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from orch_agent.backups.snapshots.freezing import Pause, TaskFreezer
from orch_agent.task.freeze_gate import FreezeGate
from orch_agent.volumes.errors import VolumeError
from orch_proto.objects_pb2 import Task
from orch_runtime import names
from orch_runtime.protocol import ContainerState
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, kill_and_wait, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("volumes are backed up")]
HOUR_MS = 3_600_000


def _run(node: RuntimeNode, client: RuntimeClient) -> ContainerState:
    return client.run(node.plan(["sleep", "600"]))


def _is_frozen(container: ContainerState) -> bool:
    """Asks the kernel, which also works without a supervisor."""
    lines = Path(f"/proc/{container.pid}/cgroup").read_text().splitlines()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    if "freezer" in paths:
        return Path(f"/sys/fs/cgroup/freezer{paths['freezer']}/freezer.state").read_text() == "FROZEN\n"
    return "frozen 1" in Path(f"/sys/fs/cgroup{paths['']}/cgroup.events").read_text()


def test_freeze_ends_at_the_deadline_or_with_the_client(node: RuntimeNode, client: RuntimeClient) -> None:
    """Neither a client that hangs nor one that dies leaves a container frozen. A command waits meanwhile."""
    container = _run(node, client)
    client.call(names.OP_FREEZE, ids=[container.id, "gone"], timeout_ms=100)
    assert client.exec(container.id, ["true"]).exit_code == 0
    assert not client.call(names.OP_THAW)["was_frozen"]
    with node.client() as other:
        other.call(names.OP_FREEZE, ids=[container.id], timeout_ms=HOUR_MS)
        assert _is_frozen(container)
    wait_for(lambda: not _is_frozen(container), "the thaw")


def test_freezes_and_pauses_are_independent(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container runs only when it is neither paused nor in any freeze. SIGKILL works at once."""
    paused, resumed, killed = (_run(node, client) for _ in range(3))
    client.pause(paused.id)
    client.pause(resumed.id)
    client.call(names.OP_FREEZE, ids=[paused.id, resumed.id, killed.id], timeout_ms=HOUR_MS)
    client.resume(resumed.id)
    with node.client() as other:
        assert _is_frozen(resumed)
        other.call(names.OP_FREEZE, ids=[resumed.id], timeout_ms=HOUR_MS)
        other.call(names.OP_THAW)
    assert _is_frozen(resumed)
    client.kill(killed.id, signal.SIGKILL)
    node.wait_exit(client, killed.id)
    assert client.call(names.OP_THAW)["was_frozen"]
    wait_for(lambda: not _is_frozen(resumed), "the thaw")
    assert _is_frozen(paused)


def test_freeze_ends_with_the_runtime(own_node: RuntimeNode) -> None:
    """The death of the supervisor or of the keeper thaws a container, but does not resume a paused one."""
    with own_node.client() as client:
        running = _run(own_node, client)
        paused = _run(own_node, client)
        client.pause(paused.id)
    for kill in (lambda: kill_and_wait(own_node.pids()["supervisor"]), own_node.kill_keeper):
        with own_node.client() as client:
            client.call(names.OP_FREEZE, ids=[running.id, paused.id], timeout_ms=HOUR_MS)
            kill()
            wait_for(lambda: not _is_frozen(running), "the thaw")
        assert _is_frozen(paused)
    own_node.start()


def test_agent_freezes_only_the_mounting_tasks_and_only_for_max_pause(node: RuntimeNode, client: RuntimeClient) -> None:
    """Work that takes too long is abandoned with advice."""
    user = _run(node, client)
    neighbour = _run(node, client)
    worker = MagicMock(controllers={each.id: MagicMock(task=Task(id=each.id)) for each in (user, neighbour)})
    freezer = TaskFreezer(node.root / names.SOCKET_NAME, worker, FreezeGate(), lambda task: {task.id})

    def run_frozen(work: Callable[[], Awaitable[None]], max_pause_ms: int) -> Pause:
        return asyncio.run(freezer.run_frozen([user.id], work, max_pause_ms))

    async def look() -> None:
        assert _is_frozen(user)
        assert not _is_frozen(neighbour)

    assert run_frozen(look, HOUR_MS).duration_ms
    with pytest.raises(VolumeError, match=r"max_pause \(0.05s\).*orch stack stop"):
        run_frozen(asyncio.Future, 50)
    wait_for(lambda: not _is_frozen(user), "the thaw")
