"""The manager process of a node."""

import asyncio
import os
from pathlib import Path

import pytest

from orch_agent.daemon import manager_process
from orch_agent.daemon.manager_files import ManagerFiles
from orch_agent.daemon.manager_process import ManagerRunner, ManagerSettings, ManagerStartup
from orch_agent.host.accounts import Account
from orch_support.cancellation import TaskGroup

SLOW_TO_EXIT = 'trap "sleep 0.3; exit" TERM; : > "$0"; while :; do sleep 0.01; done'


def test_second_stop_waits_for_the_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a node leaves while a demotion is stopping its manager, it waits for the process to exit."""
    started = tmp_path / "started"
    monkeypatch.setattr(manager_process, "manager_command", lambda *_: ["sh", "-c", SLOW_TO_EXIT, str(started)])

    async def scenario() -> None:
        async with TaskGroup() as group, asyncio.timeout(20):
            files = ManagerFiles(tmp_path, tmp_path, Account())
            manager = ManagerRunner(ManagerSettings(files, "n", "", "", "", ""), ManagerStartup(), group)
            while not (started.exists() and manager.running):  # noqa: ASYNC110 -- no event to wait for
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
