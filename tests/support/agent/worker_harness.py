"""A worker on a scripted node."""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from orch_agent.errors import LinkLost
from orch_agent.network.sync import NetworkSync
from orch_agent.runtime import ContainerRequest, ContainerView, Runtime
from orch_agent.task.context import TaskContext
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.preparation import TaskPreparer
from orch_agent.task.record import TaskRecords
from orch_agent.task.storage import TaskStorage
from orch_agent.worker.reporter import StatusReporter
from orch_agent.worker.worker import Worker
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup
from orch_support.clock import now_unix_ms
from support.agent.scripted import UNUSED_PID, ScriptedPreparer


@dataclass
class ScriptedNode:
    """A fake runtime that holds a node's containers and records its calls."""

    there: dict[str, ContainerView] = field(default_factory=dict)
    requested: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    link_failures: int = 0

    async def subscribe(self) -> None:
        """Does nothing."""

    async def set_quota_groups(self, _memory_bytes: object) -> None:
        """Does nothing."""

    async def containers(self) -> dict[str, ContainerView]:
        """Returns the containers."""
        return dict(self.there)

    async def run(self, container_id: str, _request: ContainerRequest) -> ContainerView:
        """Starts a container, or waits for one that already exists."""
        self.requested.append(container_id)
        self.there[container_id] = ContainerView(container_id, UNUSED_PID, now_unix_ms(), None)
        return self.there[container_id]

    async def delete(self, container_id: str) -> None:
        """Records the call."""
        self.deleted.append(container_id)
        self.there.pop(container_id, None)

    async def delete_now(self, container_id: str) -> None:
        """Raises LinkLost the scripted number of times."""
        if self.link_failures:
            self.link_failures -= 1
            raise LinkLost("the runtime process went away")
        await self.delete(container_id)


class ScriptedStores(ScriptedPreparer):
    """A fake preparation with nothing to sweep."""

    def sweep(self, _live: Collection[str]) -> None:
        """Does nothing."""

    async def sweep_mounts(self, _live: Collection[str]) -> None:
        pass

    def retain_containers(self, _tasks: object, _group: object) -> None:
        """Does nothing."""


class NullNetwork:
    """A fake network sync that ignores all changes."""

    def apply(self, _assigned_objects: object, _delta: object, *, confirm: str) -> list[Any]:
        """Returns no requests."""
        del confirm
        return []


@dataclass
class Node:
    """A worker with fake dependencies."""

    worker: Worker
    runtime: ScriptedNode
    preparer: ScriptedStores
    records: TaskRecords
    reporter: StatusReporter

    async def until(self, task_id: str, state: types.TaskState.ValueType) -> None:
        """Waits until a task reaches a state."""
        async with asyncio.timeout(20):
            while self.state_of(task_id) < state:  # noqa: ASYNC110 -- no event to wait for
                await asyncio.sleep(0.001)

    def state_of(self, task_id: str) -> int:
        """Returns a task's state, or 0 if the task is unknown."""
        controller = self.worker.controllers.get(task_id)
        return controller.status.state if controller is not None else 0


def make_node(directory: Path, group: TaskGroup, runtime: ScriptedNode) -> Node:
    records, reporter, preparer = TaskRecords(directory), StatusReporter(), ScriptedStores()
    context = TaskContext(
        node_id="n1",
        runtime=cast("Runtime", runtime),
        preparer=cast("TaskPreparer", preparer),
        storage=cast("TaskStorage", preparer),
        records=records,
        finished_jobs=FinishedJobs(directory.parent / "finished-jobs"),
        report=reporter.report,
    )
    worker = Worker(context, reporter, cast("NetworkSync", NullNetwork()), group)
    return Node(worker, runtime, preparer, records, reporter)


def make_task(
    task_id: str = "t1", *, state: types.TaskState.ValueType = types.TASK_STATE_ASSIGNED, slot: int = 1
) -> objects.Task:
    return objects.Task(
        id=task_id, slot=slot, desired_state=types.TASK_STATE_RUNNING, status=types.TaskStatus(state=state)
    )


def assigned(*tasks: objects.Task) -> dispatcher.AssignmentSet:
    received = dispatcher.AssignmentSet(type=dispatcher.ASSIGNMENT_SET_TYPE_COMPLETE, results_in="s-1")
    for task in tasks:
        change = received.changes.add(action=dispatcher.ASSIGNMENT_ACTION_UPDATE)
        change.assignment.task.CopyFrom(task)
    return received


def cancel_controllers(worker: Worker) -> None:
    for run in worker._runs.values():
        run.cancel()
