"""Templates for ``orch events``."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc

from orch_proto.control_pb2 import ClusterEvent
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from unit.cli.fake_control import FakeControl
from unit.cli.test_commands import run


class OneEvent(FakeControl):
    async def Events(self, _request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802 - named by gRPC
        yield ClusterEvent(kind=OBJECT_KIND_SERVICE, object_name="web", action="update", timestamp_unix_ms=7000)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "no more events")


def test_events_take_a_template(tmp_path: Path) -> None:
    """A template sees an event under Docker's field names."""
    template = "{{.Time}} {{.Type}} {{.Action}} {{.Actor.Attributes.name}}"
    assert run(tmp_path, OneEvent(), "events", "--format", template).out == "7 service update web\n"
