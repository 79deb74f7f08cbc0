"""How `orch status` prints problems, and its exit status."""

import asyncio
import json
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch import ClusterProblem, Severity
from orch_cli.commands.status import print_problems
from orch_model.status.problems import NO_LEADER
from orch_proto.control_pb2 import ClusterStatusResponse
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


def test_a_canary_is_mentioned_without_a_leader(tmp_path: Path) -> None:
    """Only a leader knows its requests, so the command makes no other call."""

    class Leaderless(FakeControl):
        async def ClusterStatus(self, *_: Any) -> Any:  # noqa: N802 -- gRPC's name
            problem = ClusterProblem(NO_LEADER, Severity.CRITICAL, "cluster", "cluster", "has no leader", "")
            return ClusterStatusResponse(problems=[problem.to_message()], awaiting_promotion=["web"])

    async def scenario() -> None:
        async with serving(tmp_path, Leaderless()) as host:
            result = await orch("--host", host, "status")
        assert (result.status, "has no leader" in result.out, "awaits promotion" in result.out) == (2, True, True)

    asyncio.run(scenario())


def test_a_manager_of_an_older_version_is_explained(tmp_path: Path) -> None:
    """It does not know the call, so the status is unknown until that manager is upgraded."""

    class Old(FakeControl):
        async def ClusterStatus(self, _request: Any, context: Any) -> Any:  # noqa: N802 -- gRPC's name
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")

    async def scenario() -> None:
        async with serving(tmp_path, Old()) as host:
            result = await orch("--host", host, "status")
        assert (result.status, "orch node upgrade" in result.err) == (3, True)

    asyncio.run(scenario())
