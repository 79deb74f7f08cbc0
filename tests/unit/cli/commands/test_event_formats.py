"""Templates for ``orch events``."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc

from orch_proto.control_pb2 import ClusterEvent
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, OBJECT_KIND_TASK
from support.cli.fake_control import FakeControl
from support.cli.running import run


class OneEvent(FakeControl):
    async def Events(self, _request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802 - named by gRPC
        yield ClusterEvent(kind=OBJECT_KIND_SERVICE, object_name="web", action="update", timestamp_unix_ms=7000)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "no more events")


def test_events_take_a_template(tmp_path: Path) -> None:
    """A template sees an event under Docker's field names."""
    template = "{{.Time}} {{.Type}} {{.Action}} {{.Actor.Attributes.name}}"
    assert run(tmp_path, OneEvent(), "events", "--format", template).out == "7 service update web\n"


class CrashLoop(FakeControl):
    async def Events(self, _request: Any, _context: Any) -> AsyncIterator[Any]:  # noqa: N802 - named by gRPC
        for second in range(5):
            yield ClusterEvent(
                kind=OBJECT_KIND_TASK,
                object_name="web.1",
                action="failed",
                reason="exit code 1",
                output="\x1b[31mTraceback\nKeyError",
                attributes={"service": "web", "node_name": "node-2"},
                timestamp_unix_ms=1000 * (second + 1),
            )


def test_repeated_failures_are_counted(tmp_path: Path) -> None:
    """A night of crashes is two sentences and the output, unless all details are requested."""
    lines = run(tmp_path, CrashLoop(), "events", "--since", "12h", "--until", "1h").out.splitlines()
    assert [line.partition(" task ")[2] or line for line in lines] == [
        "web.1 failed on node-2: exit code 1",
        "    Traceback",
        "    KeyError",
        "web.1 failed on node-2: exit code 1 (the last of 4 repeats)",
    ]
    assert run(tmp_path, CrashLoop(), "events", "--all", "--no-follow").out.count("KeyError") == 5
