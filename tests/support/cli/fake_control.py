"""An in-memory Control service, served over a real socket."""

# ruff: noqa: N802, ARG002 - the names and parameters are gRPC's

import asyncio
import io
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from orch import Outcome
from orch_cli import main
from orch_cli.dispatch import Invocation, dispatch
from orch_cli.output.waiting import EXIT_STATUS
from orch_manager.service_status.reports import Reporter, outcome_of
from orch_manager.store.tables import State
from orch_model.builds import session as build_session
from orch_model.builds.session import BuildSession
from orch_model.enums import enum_word
from orch_model.services.rollout_status import RolloutInputs, evaluate_rollout
from orch_model.services.task_counts import count_tasks
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlServicer, add_ControlServicer_to_server
from orch_proto.node_pb2 import LogLine, LogLines, NodeCallResult, RelayOutput, RelayResult
from orch_proto.objects_pb2 import Cluster, Node, Object, Service, Stack, StackRelease, Task
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import (
    OBJECT_KIND_NODE,
    OBJECT_KIND_SERVICE,
    OBJECT_KIND_STACK,
    OBJECT_KIND_TASK,
    ObjectKind,
    TaskState,
)
from orch_rpc.errors import FailedPrecondition, NotFound
from orch_rpc.servers import new_server, start_on_unix_socket, stop
from orch_support.clock import now_unix_ms

_FIELDS = {
    OBJECT_KIND_NODE: "node",
    OBJECT_KIND_STACK: "stack",
    OBJECT_KIND_SERVICE: "service",
    OBJECT_KIND_TASK: "task",
}


def wrap(kind: int, item: Message) -> Object:
    """Wraps a message in an `Object`."""
    wrapper = Object()
    getattr(wrapper, _FIELDS[kind]).CopyFrom(item)  # type: ignore[index] # the kinds above
    return wrapper


@dataclass
class FakeControl(ControlServicer):
    """A Control service that stores objects by kind and ID. ``on_apply`` advances the tasks after each apply."""

    objects: dict[int, dict[str, Any]] = field(default_factory=lambda: {kind: {} for kind in _FIELDS})
    images: set[str] = field(default_factory=set)
    image_ids: dict[str, str] = field(default_factory=dict)
    watchers: list[asyncio.Queue[control.WatchEvent]] = field(default_factory=list)
    on_apply: Callable[[FakeControl], AsyncIterator[None]] | None = None
    refuse: str = ""
    built: list[dict[str, Any]] = field(default_factory=list)
    applied: list[control.ApplyStackRequest] = field(default_factory=list)
    running: set[asyncio.Task[None]] = field(default_factory=set)

    def put(self, kind: int, item: Any) -> None:
        """Stores an object and notifies the watchers."""
        new = item.id not in self.objects[kind]
        copied = type(item)()
        copied.CopyFrom(item)
        self.objects[kind][item.id] = copied
        action = control.WATCH_ACTION_CREATED if new else control.WATCH_ACTION_UPDATED
        self.notify(action, wrap(kind, item))
        if kind in (OBJECT_KIND_SERVICE, OBJECT_KIND_TASK):
            self._evaluate()

    def _evaluate(self) -> None:
        for service in self.services():
            tasks = [task for task in self.objects[OBJECT_KIND_TASK].values() if task.service_id == service.id]
            status = evaluate_rollout(RolloutInputs(service, tasks, lambda _: False, now_unix_ms()))
            if (status.phase, status.cause) != (service.rollout.phase, service.rollout.evaluation.cause):
                service.rollout.phase, service.rollout.evaluation.cause = status.phase, status.cause
                self.notify(control.WATCH_ACTION_UPDATED, wrap(OBJECT_KIND_SERVICE, service))

    def drop(self, kind: int, identifier: str) -> None:
        """Removes an object and notifies the watchers."""
        self.notify(control.WATCH_ACTION_REMOVED, wrap(kind, self.objects[kind].pop(identifier)))

    def notify(self, action: control.WatchAction.ValueType, item: Object) -> None:
        for queue in self.watchers:
            queue.put_nowait(control.WatchEvent(action=action, object=item))

    def set_task(self, service: Service, slot: int, state: TaskState.ValueType, **status: Any) -> Task:
        """Creates or updates the task in a slot."""
        task = Task(
            id=f"task{slot}{service.id}",
            service_id=service.id,
            service_name=service.spec.annotations.name,
            slot=slot,
            node_id="node1",
            spec=service.spec.task,
            spec_version=service.spec_version,
            desired_state=TaskState.TASK_STATE_RUNNING,
            stack_id=service.stack_id,
            service_labels=dict(service.spec.annotations.labels),
        )
        task.status.state = state
        task.status.timestamp_unix_ms = task.meta.created_at_unix_ms = now_unix_ms()
        for name, value in status.items():
            setattr(task.status, name, value)
        self.put(OBJECT_KIND_TASK, task)
        return task

    def services(self) -> list[Service]:
        return list(self.objects[OBJECT_KIND_SERVICE].values())

    # ---- calls ---------------------------------------------------------------------------------------

    async def ApplyStack(self, request: Any, context: Any) -> Any:
        if self.refuse:
            raise FailedPrecondition("cannot deploy stack shop", self.refuse, "do something")
        self.applied.append(request)
        stack = Stack(id="stack1", current=StackRelease(number=1, spec=request.spec, author=request.author))
        stack.annotations.name = request.spec.name
        self.put(OBJECT_KIND_STACK, stack)
        changes = []
        for spec in request.spec.services:
            service = Service(id=f"id-{spec.annotations.name}", spec=spec, spec_version=5, stack_id="stack1")
            self.put(OBJECT_KIND_SERVICE, service)
            changes.append(
                control.ObjectChange(
                    change=control.CHANGE_KIND_CREATE, kind=OBJECT_KIND_SERVICE, name=spec.annotations.name
                )
            )
        if self.on_apply is not None:
            task = asyncio.create_task(self._run(self.on_apply(self)))
            self.running.add(task)
            task.add_done_callback(self.running.discard)
        return control.ApplyStackResponse(stack_id="stack1", release=1, changes=changes)

    async def _run(self, steps: AsyncIterator[None]) -> None:
        async for _ in steps:
            await asyncio.sleep(0)

    async def GetStackSource(self, request: Any, context: Any) -> Any:
        return control.GetStackSourceResponse(running={"name": request.name})

    async def PlanStack(self, request: Any, context: Any) -> Any:
        change = control.ObjectChange(change=control.CHANGE_KIND_REPLACE, kind=OBJECT_KIND_SERVICE, name="shop_web")
        change.fields.add(path="image", old_value="web:1", new_value="web:2", restarts_tasks=True)
        placement = control.PlacementPlan(
            service_name="shop_web", placed=1, unplaced=1, explanation="insufficient memory on 1 node"
        )
        return control.PlanStackResponse(changes=[change], placements=[placement])

    async def RemoveStack(self, request: Any, context: Any) -> Any:
        if not self.objects[OBJECT_KIND_STACK]:
            raise NotFound(f"cannot remove stack {request.name}", "there is none")
        for kind in (OBJECT_KIND_TASK, OBJECT_KIND_SERVICE, OBJECT_KIND_STACK):
            for identifier in list(self.objects[kind]):
                self.drop(kind, identifier)
        return control.RemoveStackResponse(
            stack_id="stack1",
            changes=[
                control.ObjectChange(change=control.CHANGE_KIND_REMOVE, kind=OBJECT_KIND_SERVICE, name="shop_web")
            ],
        )

    async def Get(self, request: Any, context: Any) -> Any:
        for item in self.objects.get(request.kind, {}).values():
            name = (
                item.annotations.name
                if request.kind == OBJECT_KIND_STACK
                else getattr(getattr(item, "spec", None), "annotations", None)
            )
            if item.id.startswith(request.reference) or request.reference in (name, getattr(name, "name", None)):
                return control.GetResponse(object=wrap(request.kind, item))
        word = ObjectKind.Name(request.kind).removeprefix("OBJECT_KIND_").lower()
        raise NotFound(f"cannot find {word} {request.reference!r}", "no such name", "list them")

    async def List(self, request: Any, context: Any) -> Any:
        items = self.objects.get(request.kind, {})
        if request.task_counts:
            tasks = self.objects[OBJECT_KIND_TASK].values()
            own = {key: [task for task in tasks if task.service_id == key] for key in items}
            return control.ListResponse(task_counts={key: count_tasks(items[key], own[key], ()) for key in items})
        objects = [wrap(request.kind, item) for item in items.values()]
        return control.ListResponse(objects=objects, ids=items, revision=str(time.monotonic_ns()))

    async def Watch(self, request: Any, context: Any) -> AsyncIterator[Any]:
        queue: asyncio.Queue[control.WatchEvent] = asyncio.Queue()
        self.watchers.append(queue)
        for kind in request.kinds:
            for item in list(self.objects[kind].values()):
                yield control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT, object=wrap(kind, item))
        yield control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT_END)
        while True:
            yield await queue.get()

    async def WatchServiceStatus(self, request: Any, context: Any) -> AsyncIterator[Any]:
        queue: asyncio.Queue[control.WatchEvent] = asyncio.Queue()
        self.watchers.append(queue)
        state = State()
        self._copy_to(state)
        reporter = Reporter(state, request, now_unix_ms(), lambda _: True)
        while True:
            yield reporter.report(now_unix_ms())
            with suppress(TimeoutError):
                await asyncio.wait_for(queue.get(), (reporter.review_at_ms - now_unix_ms()) / 1000)
            self._copy_to(state)

    def _copy_to(self, state: State) -> None:
        for old in (*state.all(Service), *state.all(Task)):
            state.remove(type(old), old.id)
        for kind in (OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_TASK):
            for item in self.objects[kind].values():
                state.put(deepcopy(item))

    async def ClusterInfo(self, request: Any, context: Any) -> Any:
        return control.ClusterInfoResponse(
            version="0.1.0",
            node_id="node1",
            nodes_by_state={"ready": 1},
            cluster=Cluster(id="cluster1"),
            datastore_type="embedded",
        )

    async def CallNodes(self, request: Any, context: Any) -> Any:
        result = NodeCallResult()
        if request.call.HasField("image_inspect") and request.call.image_inspect.reference in self.images:
            name = request.call.image_inspect.reference
            result.image_inspect.image.id = self.image_ids.get(name, "sha256:1")
        else:
            result.error.code, result.error.message = "NOT_FOUND", "cannot find the image\nit is not here\nbuild it"
        return control.CallNodesResponse(
            answers=[control.NodeResponse(node_id="node1", node_hostname="n1", result=result)]
        )

    async def Logs(self, request: Any, context: Any) -> AsyncIterator[Any]:
        line = LogLine(
            task_id="task1",
            service_name="shop_web",
            slot=1,
            node_hostname="n1",
            stream="stdout",
            line=b"out of cheese\n",
        )
        yield LogLines(lines=[line])

    async def SendToNode(self, requests: Any, context: Any) -> AsyncIterator[Any]:
        client, node = socket.socketpair()

        def build() -> None:
            session = BuildSession(node)
            build_request = session.expect(build_session.REQUEST)
            self.built.append(build_request)
            self.images |= set(build_request["names"])
            session.send_json(build_session.EVENT, ["started", 1, "[1/1] FROM scratch", 0])
            session.send_json(
                build_session.RESULT, {"id": "sha256:1", "digest": "", "manifests": {}, "local_bases": {}}
            )
            node.close()

        async for request in requests:
            if request.HasField("start"):
                if not request.start.call.HasField("image_build"):  # an image delivery produces no output
                    break
                building = asyncio.create_task(asyncio.to_thread(build))
                yield RelayOutput(ready=True)
            else:
                client.sendall(request.input.data)
                break
        else:
            return
        if request.HasField("input"):
            await building
            yield RelayOutput(data=client.recv(65536))
        client.close()
        node.close()
        yield RelayOutput(result=RelayResult())


@asynccontextmanager
async def serving(directory: Path, fake: FakeControl) -> AsyncIterator[str]:
    """Serves ``fake`` on a socket in ``directory`` and yields the address for ``--host``."""
    path = directory / "manager.sock"
    server = new_server()
    add_ControlServicer_to_server(fake, server)
    await start_on_unix_socket(server, path)
    node = Node(id="node1")
    node.description.hostname = "n1"
    fake.objects[OBJECT_KIND_NODE]["node1"] = node
    try:
        yield f"unix://{path}"
    finally:
        await stop(server, grace_s=0)


@dataclass(frozen=True)
class CliResult:
    """The exit status and output of a command."""

    status: int
    out: str
    err: str


async def orch(*arguments: str) -> CliResult:
    """Runs a command on the current event loop."""
    out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2))
    found: int | Invocation = 1
    with redirect_stdout(out), redirect_stderr(err):
        try:
            found = dispatch(arguments)
            result = found if isinstance(found, int) else found.handler.run(found.arguments)
            status = result if isinstance(result, int) else await result
        except Exception as error:
            status = main.report(error, found)
    return CliResult(status, out.buffer.getvalue().decode(), err.buffer.getvalue().decode())


def spec_of(fake: FakeControl) -> StackSpec:
    """Returns the most recently applied stack."""
    spec: StackSpec = fake.applied[-1].spec
    return spec


def exit_status(services: Sequence[control.ServiceStatus]) -> int | None:
    """Returns the exit status of a deploy that has reached this state, or None if it keeps waiting."""
    outcome = outcome_of(services)
    return EXIT_STATUS[Outcome[enum_word(control.ServiceStatusReport.Outcome, outcome).upper()]] if outcome else None
