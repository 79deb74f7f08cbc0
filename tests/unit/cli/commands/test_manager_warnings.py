"""A command that changes several managers warns only about their final number."""

# ruff: noqa: N802, ARG002 - the names and parameters are gRPC's

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from support.cli.fake_control import CliResult, FakeControl, orch, serving


def size_warnings(managers: int) -> list[str]:
    return [] if managers % 2 else [f"{managers} managers"]


@dataclass
class Managers(FakeControl):
    """Counts the managers. Each of them has data."""

    count: int = 0

    async def Update(self, request: Any, context: Any) -> Any:
        self.count += 1 if request.spec.node.desired_role == NODE_ROLE_MANAGER else -1
        return control.UpdateResponse(warnings=size_warnings(self.count))

    async def PlanNodeRemoval(self, request: Any, context: Any) -> Any:
        return control.NodeRemovalPlan(warnings=[*size_warnings(self.count - 1), "CA key"])

    async def Remove(self, request: Any, context: Any) -> Any:
        self.count -= 1
        return control.RemoveResponse(warnings=[f"data of {request.reference}", *size_warnings(self.count), "CA key"])


@pytest.mark.parametrize(
    ("command", "count", "warnings"),
    [
        ("promote", 1, []),
        ("promote", 2, ["4 managers"]),
        ("demote", 3, []),
        ("rm --force", 5, ["data of a", "data of b", "CA key"]),
        ("rm --force", 6, ["data of a", "data of b", "4 managers", "CA key"]),
    ],
)
def test_only_the_final_number_warns(tmp_path: Path, command: str, count: int, warnings: list[str]) -> None:
    """The warnings about each node's data remain."""
    fake = Managers(count=count)
    fake.objects[OBJECT_KIND_NODE] = {name: Node(id=name) for name in "ab"}

    async def scenario() -> CliResult:
        async with serving(tmp_path, fake) as host:
            return await orch("--host", host, "node", *command.split(), "a", "b")

    result = asyncio.run(scenario())
    assert (result.status, result.err.splitlines()) == (0, [f"warning: {each}" for each in warnings])
