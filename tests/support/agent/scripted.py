"""Scripted replacements for the runtime and for task preparation."""

import asyncio
import signal
import socket
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast
from weakref import WeakValueDictionary

from orch_agent.errors import LinkRefused, TaskFailure
from orch_agent.runtime import ContainerExit, ContainerRequest, ContainerView, Runtime
from orch_agent.task.connections import connect_inside
from orch_agent.task.context import TaskContext
from orch_agent.task.controller import TaskController
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.freeze_gate import FreezeGate
from orch_agent.task.health import HealthPlan
from orch_agent.task.pods import PodLinks
from orch_agent.task.preparation import PreparedTask, TaskPreparer
from orch_agent.task.record import TaskRecord, TaskRecords
from orch_agent.task.storage import TaskStorage
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.plan import OverlayRootfs
from orch_runtime.protocol import ExecResult
from orch_support.clock import now_unix_ms

REQUEST = ContainerRequest({}, OverlayRootfs(("/l",), "/u", "/w"), None, None, None, init=False)

#: The PID of scripted containers. It is above the kernel's limit, so the agent never reads a real process's sockets.
UNUSED_PID = 2**22 + 1


@dataclass
class ScriptedRuntime:
    """A fake runtime that follows a script and records its calls."""

    refuses: str = ""
    exits_on: tuple[int, ...] = (signal.SIGTERM, signal.SIGKILL)
    probes: list[int] = field(default_factory=list)
    warnings: tuple[str, ...] = ()
    runs: int = 0
    signals: list[int] = field(default_factory=list)
    deleted: int = 0
    controller: TaskController | None = None

    async def run(self, container_id: str, _request: ContainerRequest) -> ContainerView:
        """Starts the container, or fails with the scripted error."""
        if self.refuses:
            raise LinkRefused("start_failed", self.refuses)
        self.runs += 1
        return ContainerView(container_id, UNUSED_PID, now_unix_ms(), None, warnings=self.warnings)

    async def kill(self, _container_id: str, number: int) -> None:
        """Exits the container if the script lists the signal."""
        self.signals.append(number)
        if number in self.exits_on:
            self.end(128 + number)

    async def delete(self, _container_id: str) -> None:
        """Records the call."""
        self.deleted += 1

    async def execute(self, _container_id: str, _command: object, **_options: object) -> ExecResult:
        """Returns the next scripted exit code. The last one repeats."""
        code = self.probes.pop(0) if len(self.probes) > 1 else self.probes[0]
        return ExecResult(exit_code=code, output=f"probe returned {code}")

    def end(self, code: int | None, *, oom_killed: bool = False) -> None:
        """Makes the container exit on its own."""
        assert self.controller is not None
        self.controller.container_exited(ContainerExit(code, oom_killed, now_unix_ms()))


@dataclass
class ScriptedPreparer:
    """A fake preparation that succeeds, hangs or fails."""

    failure: TaskFailure | None = None
    never: bool = False
    health: HealthPlan | None = None
    grace_s: float = 5.0
    released: int = 0
    detached: int = 0
    #: The TCP ports on which the task listens, and how often the controller has asked for them.
    ports: set[int] = field(default_factory=set)
    port_scans: int = 0
    is_process_gone: bool = False
    #: The real sockets to which connections to the task's ports lead. Other ports refuse connections.
    listeners: dict[int, socket.socket] = field(default_factory=dict)

    assigned: TaskDependencies = field(default_factory=TaskDependencies)
    prepared_with: list[TaskDependencies] = field(default_factory=list)

    def dependencies(self, _task: objects.Task) -> TaskDependencies:
        """Returns the scripted dependencies."""
        return self.assigned

    async def prepare(self, task: objects.Task, dependencies: TaskDependencies, **_options: bool) -> PreparedTask:
        """Records the dependencies and follows the script."""
        self.prepared_with.append(dependencies)
        return await self.adopt(task)

    async def adopt(self, _task: objects.Task) -> PreparedTask:
        """Returns the scripted settings."""
        if self.never:
            await asyncio.get_running_loop().create_future()
        if self.failure is not None:
            raise self.failure
        return PreparedTask("sha256:0", REQUEST, self.health, signal.SIGTERM, self.grace_s)

    @property
    def logs(self) -> ScriptedPreparer:
        """It also stands for the logs."""
        return self

    def note(self, _task: objects.Task) -> None:
        """Does nothing."""

    def path(self, _task_id: str) -> Path:
        """Returns a log that does not exist."""
        return Path("/nonexistent/log")

    @property
    def networks(self) -> ScriptedPreparer:
        """It also stands for the networks."""
        return self

    async def listening_ports(self, _pid: int) -> set[int]:
        """Returns the scripted ports."""
        self.port_scans += 1
        if self.is_process_gone:
            raise FileNotFoundError
        return set(self.ports)

    async def connect(self, _task: objects.Task, port: int) -> socket.socket:
        """Connects to the scripted listener of a port."""
        if port not in self.listeners:
            raise ConnectionRefusedError
        return await connect_inside(None, (), self.listeners[port].getsockname()[1])

    def detach(self, _task: objects.Task) -> None:
        """Records the call."""
        self.detached += 1

    async def release(self, _task: objects.Task, _kept_volumes: Collection[str] = ()) -> None:
        """Records the call."""
        self.released += 1


@dataclass
class TaskHarness:
    """A controller with fake dependencies, and the statuses that it has reported."""

    controller: TaskController
    runtime: ScriptedRuntime
    preparer: ScriptedPreparer
    reported: list[types.TaskStatus]

    @property
    def states(self) -> list[str]:
        """The names of the reported states, in order."""
        return [types.TaskState.Name(status.state).removeprefix("TASK_STATE_") for status in self.reported]

    async def until(self, state: types.TaskState.ValueType) -> None:
        """Waits until the task reaches a state."""
        async with asyncio.timeout(20):
            while self.controller.status.state < state:  # noqa: ASYNC110 -- the controller has no event to wait for
                await asyncio.sleep(0)

    def set_desired_state(self, state: types.TaskState.ValueType) -> None:
        """Changes the desired state, as the leader would."""
        task = objects.Task()
        task.CopyFrom(self.controller.task)
        task.desired_state = state
        self.controller.update(task)


def make_harness(
    directory: Path,
    *,
    runtime: ScriptedRuntime | None = None,
    preparer: ScriptedPreparer | None = None,
    desired: types.TaskState.ValueType = types.TASK_STATE_RUNNING,
    known: types.TaskState.ValueType = types.TASK_STATE_ASSIGNED,
    recorded: types.TaskStatus | None = None,
    existing: ContainerView | None = None,
    remembered: TaskDependencies | None = None,
    record: TaskRecord | None = None,
    pods: PodLinks | None = None,
    freezes: FreezeGate | None = None,
    claims: WeakValueDictionary[str, asyncio.Event] | None = None,
) -> TaskHarness:
    runtime = runtime or ScriptedRuntime()
    remembered = remembered or TaskDependencies()
    preparer = preparer or ScriptedPreparer()
    reported: list[types.TaskStatus] = []
    records = TaskRecords(directory)
    context = TaskContext(
        node_id="n1",
        runtime=cast("Runtime", runtime),
        preparer=cast("TaskPreparer", preparer),
        storage=cast("TaskStorage", preparer),
        records=records,
        finished_jobs=FinishedJobs(directory.parent / "finished-jobs"),
        report=lambda _task_id, status: reported.append(status),
        pods=PodLinks() if pods is None else pods,
        freezes=freezes or FreezeGate(),
        anonymous_volume_claims=WeakValueDictionary() if claims is None else claims,
    )
    task = record.task if record else objects.Task(id="t1", desired_state=desired, status=types.TaskStatus(state=known))
    if recorded is not None:
        records.write_task(task, remembered)
        record = TaskRecord(task, recorded, remembered)
    controller = TaskController(task, context, record=record, existing=existing)
    runtime.controller = controller
    return TaskHarness(controller, runtime, preparer, reported)


def play(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(60):
            await scenario()

    asyncio.run(bounded())
