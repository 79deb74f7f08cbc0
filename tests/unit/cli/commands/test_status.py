"""How `orch status` prints problems, and its exit status."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from orch import ClusterProblem, Severity
from orch_cli.commands.status import print_problems
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import RolloutUpdate, Service
from orch_proto.types_pb2 import CANARY_STAGE_WAITING, OBJECT_KIND_SERVICE
from orch_rpc.errors import FailedPrecondition
from support.cli.fake_control import FakeControl, orch, serving


def test_consequences_follow_their_cause_and_foreign_text_forges_no_line(capsys: pytest.CaptureFixture[str]) -> None:
    """A cause ranks as high as its worst consequence."""
    print_problems(
        [
            ClusterProblem("db", Severity.CRITICAL, "service", "db", "waits", "", caused_by="node"),
            ClusterProblem("job", Severity.WARNING, "service", "job", "failed", "x\nCRITICAL", output="a\rb\nCRITICAL"),
            ClusterProblem("node", Severity.WARNING, "node", "n", "is down", "\x1b[2J"),
        ]
    )
    output = capsys.readouterr().out
    headings = [line for line in output.splitlines() if line[:1].strip()]
    assert headings == ["WARNING   node n is down", "CRITICAL  └ service db waits", "WARNING   service job failed"]
    assert output.replace("\n", "").isprintable()


def test_explain_does_not_offer_itself(capsys: pytest.CaptureFixture[str]) -> None:
    """The user has just run it."""
    print_problems([ClusterProblem("k", Severity.WARNING, "node", "n", "", "", "", "orch explain n")], "orch explain n")
    assert "Run:" not in capsys.readouterr().out


def test_the_status_is_unknown_without_a_manager(tmp_path: Path) -> None:
    """A monitor reads the exit status and standard output."""
    result = asyncio.run(orch("--host", f"unix://{tmp_path}/none.sock", "status", "--format=json"))
    assert (result.status, json.loads(result.out)["status"]) == (3, "unknown")


def test_the_status_needs_no_leader(tmp_path: Path) -> None:
    """It makes no call that only a leader answers."""

    class Leaderless(FakeControl):
        async def ClusterInfo(self, *_: Any) -> Any:  # noqa: N802 -- gRPC's name
            return ClusterInfoResponse(no_leader_for_ms=60_000)

        async def List(self, *_: Any) -> Any:  # noqa: N802 -- gRPC's name
            raise FailedPrecondition("cannot list", "there is no leader")

    async def scenario() -> None:
        async with serving(tmp_path, Leaderless()) as host:
            result = await orch("--host", host, "status")
        assert (result.status, "has no leader" in result.out) == (2, True)

    asyncio.run(scenario())


def test_a_canary_is_mentioned_without_a_leader(tmp_path: Path) -> None:
    """Only a leader knows its requests."""

    class Leaderless(FakeControl):
        async def ClusterInfo(self, *_: Any) -> Any:  # noqa: N802 -- gRPC's name
            return ClusterInfoResponse(no_leader_for_ms=60_000, raft_index=1)

        async def Events(self, *_: Any) -> Any:  # noqa: N802 -- gRPC's name
            yield ClusterEvent()

    async def scenario() -> None:
        waiting = RolloutUpdate(kind=RolloutUpdate.KIND_UPDATE, canary=CANARY_STAGE_WAITING)
        manager, canary = Leaderless(), Service(id="web", rollout={"update": waiting})
        canary.spec.endpoint.routes.add(host="a.test", port=80)
        manager.put(OBJECT_KIND_SERVICE, canary)
        async with serving(tmp_path, manager) as host:
            result = await orch("--host", host, "status")
        assert (result.status, "awaits promotion" in result.out) == (2, True)

    asyncio.run(scenario())
