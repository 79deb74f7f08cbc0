"""Reads what the rules of `orch_model.status` need."""

from __future__ import annotations

from orch._connection.connection import Connection
from orch._objects import Objects, T
from orch_model.status.problem import ClusterProblem, with_causes
from orch_model.status.problems import NO_LEADER, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_rpc.errors import NotFound
from orch_support.clock import now_unix_ms


class _Kind(Objects[T]):
    def __init__(self, connection: Connection, kind: type[T]) -> None:
        self._type = kind
        super().__init__(connection)

    async def by_id(self) -> dict[str, T]:
        return {each.id: each for each in await self.list(brief=True)}


async def read_snapshot(connection: Connection, info: ClusterInfoResponse) -> Snapshot:
    """Lists the objects."""
    if not info.raft_index:  # this manager has no state to list
        return Snapshot(now_unix_ms(), info)
    nodes, stacks = await _Kind(connection, Node).by_id(), await _Kind(connection, Stack).by_id()
    services, tasks = await _Kind(connection, Service).by_id(), await _Kind(connection, Task).by_id()
    return Snapshot(now_unix_ms(), info, nodes, stacks, services, tasks)


def find_status(snapshot: Snapshot, stack: str) -> list[ClusterProblem]:
    """Implements `ClusterHandle.status`."""
    problems = find_problems(snapshot)
    if not stack:
        return problems
    names = {each.annotations.name for each in snapshot.stacks.values()}
    if stack not in names.union(map(snapshot.stack_name, snapshot.services.values())) and snapshot.info.raft_index:
        raise NotFound(f"cannot show the status of the stack {stack}", "it was not found", "see `orch stack ls`")
    return with_causes(problems, lambda each: each.stack == stack or each.key == NO_LEADER)
