"""Runs a scenario against a real manager process."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from support.simulation.wire_agent import ManagerProcess, WireAgent


@asynccontextmanager
async def attached(manager: ManagerProcess) -> AsyncIterator[WireAgent]:
    agent = WireAgent(manager.socket)
    serving = asyncio.create_task(agent.serve())
    try:
        yield agent
    finally:
        serving.cancel()
        for outcome in await asyncio.gather(serving, return_exceptions=True):
            assert outcome is None or isinstance(outcome, asyncio.CancelledError), outcome
        await agent.close()


def with_manager(directory: Path, scenario: Callable[[ManagerProcess], Awaitable[None]]) -> None:
    async def run() -> None:
        manager = ManagerProcess(directory)
        await manager.start()
        try:
            await scenario(manager)
        finally:
            await manager.stop(signal.SIGKILL)

    asyncio.run(run())
