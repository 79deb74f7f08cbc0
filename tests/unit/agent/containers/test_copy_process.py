"""The helper process of a copy."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from orch_agent import helper_process
from orch_support.helper_protocol import Done


def test_abandoned_copy_ends_despite_unread_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that disconnects during a large copy leaves no process and no open pipe."""
    monkeypatch.setattr(helper_process, "python_module", lambda *_: ["yes"])

    async def scenario() -> None:
        async with (
            asyncio.timeout(60),
            helper_process.start_helper("copy", Done(), name="the copy", kill_wait_s=30) as copy,
        ):
            process: Any = copy.process
            output = process._transport.get_pipe_transport(1)
            while not process.stdout._paused:  # noqa: ASYNC110 - the buffer signals nothing when it is full
                await asyncio.sleep(0.01)
        assert process.returncode is not None
        assert output.is_closing()

    asyncio.run(scenario())
