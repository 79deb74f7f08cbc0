"""What a sidecar needs from its target before it starts."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task import controller
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.pods import PodLink, PodLinks
from orch_agent.task.record import TaskRecord, TaskRecords
from orch_agent.task.setup import sidecar as sidecar_setup
from orch_agent.task.setup import sidecar_helper
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_FAILED, TASK_STATE_RUNNING, TASK_STATE_STARTING, TaskStatus
from orch_support.helper_protocol import HelperError
from support.agent.scripted import TaskHarness, make_harness, play


def _interrupted_start(directory: Path) -> tuple[PodLink, TaskHarness]:
    """Returns a target and its sidecar as an agent adopts them whose predecessor died while it started the sidecar."""
    pods, starting = PodLinks(), TaskStatus(state=TASK_STATE_STARTING)
    link = PodLink.of(Task(id="vpn", desired_state=TASK_STATE_RUNNING), starting, pods, has_container=True)
    sidecar = Task(id="app", desired_state=TASK_STATE_RUNNING, target_task_id="vpn")
    TaskRecords(directory).write_task(sidecar, TaskDependencies())
    return link, make_harness(directory, record=TaskRecord(sidecar, starting, TaskDependencies()), pods=pods)


def test_an_interrupted_start_waits_for_the_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted agent starts no sidecar without its target's name servers and lasting tunnels."""
    joined = []

    async def join(*arguments: object) -> None:
        joined.append(arguments[-1])

    monkeypatch.setattr(controller, "join_target", join)

    async def scenario() -> None:
        link, harness = _interrupted_start(tmp_path)
        running = asyncio.create_task(harness.controller.run())
        await asyncio.sleep(0)
        assert harness.runtime.runs == 0
        link.up(42, lambda: None)
        await harness.until(TASK_STATE_RUNNING)
        assert (joined, harness.runtime.runs) == ([42], 1)
        harness.runtime.end(0)
        await running

    play(scenario)


def test_a_sidecar_does_not_start_beside_a_stopping_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The target may become unhealthy, and lose its tunnel, during the last steps before the sidecar's start."""

    async def scenario() -> None:
        link, harness = _interrupted_start(tmp_path)
        link.up(42, lambda: None)

        async def join(*_: object) -> None:
            link.close()

        monkeypatch.setattr(controller, "join_target", join)
        await harness.controller.run()
        assert (harness.controller.status.state, harness.runtime.runs) == (TASK_STATE_FAILED, 0)
        assert not link.running

    play(scenario)


@pytest.mark.needs("root")
@pytest.mark.skipif(not os.access("/dev/net/tun", os.R_OK), reason="it needs /dev/net/tun")
def test_a_sidecar_does_not_start_beside_a_tunnel_that_would_vanish(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sandbox may deny the call. A descriptor without a device is no tunnel."""

    def deny(_pidfd: int, _number: int) -> int:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    with Path("/dev/net/tun").open("rb"):
        sidecar_helper.keep_tunnels("vpn", os.getpid())
        monkeypatch.setattr(sidecar_helper, "pidfd_getfd", deny)
        with pytest.raises(HelperError, match="pidfd_getfd"):
            sidecar_helper.keep_tunnels("vpn", os.getpid())


def test_a_target_that_has_exited_is_named_as_the_cause(tmp_path: Path) -> None:
    """Its files are gone with it, which is not what went wrong."""
    (tmp_path / "hostname").write_text("app\n")
    with pytest.raises(TaskFailure, match="is not running"):
        asyncio.run(sidecar_setup.join_target(Task(), [], tmp_path, 2**22 + 1))
