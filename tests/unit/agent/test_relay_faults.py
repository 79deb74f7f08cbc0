"""The failure of one relayed call stays with that call."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest

from orch_agent.session import relay
from orch_proto.dispatcher_pb2 import RelayDown


@pytest.mark.parametrize("error", [grpc.aio.InternalError("the client has just gone"), RuntimeError("a bug")])
def test_a_failed_relay_does_not_end_the_session(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    """GRPC fails to close a stream whose client has just gone. That race is too rare to produce with a real stream."""
    call = RelayDown(call={"exec": {}})
    stream = Mock(write=AsyncMock(), read=AsyncMock(return_value=call), done_writing=AsyncMock(side_effect=error))
    monkeypatch.setattr(relay.dispatcher_pb2_grpc, "RelayStub", lambda _channel: Mock(Open=lambda _requests: stream))
    parts: dict[str, Any] = dict.fromkeys(("logs", "images", "builds", "volumes", "snapshots", "backups"))
    asyncio.run(relay.RelayServer(node_id="node", containers=AsyncMock(), **parts).serve("relay", Mock()))
    stream.done_writing.assert_awaited_once()
    stream.cancel.assert_called_once()
