"""The manager process of a node."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from orch_agent.daemon import manager_process
from orch_agent.daemon.manager_process import ManagerChild, ManagerSettings, ManagerStartup

STUBBORN = 'trap "sleep 0.3; exit" TERM; : > "$0"; while :; do sleep 0.01; done'


def test_a_manager_that_is_told_twice_to_stop_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A demotion stops the process; when the node leaves in that moment, it has ended before the node has left."""
    started = tmp_path / "started"
    monkeypatch.setattr(manager_process, "manager_command", lambda *_: ["sh", "-c", STUBBORN, str(started)])

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group, asyncio.timeout(20):
            manager = ManagerChild(ManagerSettings(tmp_path, tmp_path, "n", "", "", "", ""), ManagerStartup(), group)
            while not started.exists():  # noqa: ASYNC110 -- a file tells nobody
                await asyncio.sleep(0.01)
            pid = manager._child.pid
            assert pid is not None
            demotion = group.create_task(manager.stop())
            await asyncio.sleep(0.1)
            demotion.cancel()
            await manager.stop()
            with pytest.raises(ProcessLookupError):
                os.kill(pid, 0)

    asyncio.run(scenario())
