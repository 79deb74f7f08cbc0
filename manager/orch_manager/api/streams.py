"""Connects clients' streams for logs, exec sessions and image data to nodes, through the relay."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from orch_manager.authorization.image_scope import confine_image_call
from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.authorization.scope import check_again
from orch_manager.logs.stream import LogStream
from orch_manager.logs.targets import LogTargets
from orch_manager.relay.broker import Relay, RelayBroker
from orch_manager.relay.permits import NodePermits
from orch_manager.state import task_states
from orch_manager.state.image_sources import record_source
from orch_manager.state.logins import add_credentials
from orch_manager.state.owners import team_of
from orch_manager.state.queries import name_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_model.nodes import FILE_CALLS
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_standalone, is_stopped, start_command
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import CallError, LogLines, RelayCall, RelayOutput
from orch_proto.objects_pb2 import Node, Service, Task
from orch_rpc.audit_wording import node_call_action, task_action
from orch_rpc.authorization import current_call
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError
from orch_rpc.servers import END_OF_STREAM

type _Context = Any


class StreamApi:
    """Handles the streaming requests that nodes serve: logs, exec sessions and image transfers.

    Args:
        store: the cluster state.
        broker: opens relays to nodes.
        permits: records the temporary permits of nodes.
        node_id: this manager's node.
    """

    def __init__(self, store: Store, broker: RelayBroker, permits: NodePermits, node_id: str) -> None:
        self._store = store
        self._broker = broker
        self._permits = permits
        self._node_id = node_id

    # ---- logs ----------------------------------------------------------------------------------------

    async def logs(self, request: LogsRequest) -> AsyncIterator[LogLines]:
        """Streams the log lines of the requested tasks, including tasks that no longer exist."""
        targets = await in_thread(self._store, lambda: LogTargets(self._store, request))
        async with aclosing(LogStream(self._store, self._broker, targets, request.options).batches()) as batches:
            async for batch in batches:
                yield batch

    def _hostname(self, node_id: str) -> str:
        node = self._store.get(Node, node_id)
        return node.description.hostname if node is not None else node_id

    # ---- exec ----------------------------------------------------------------------------------------

    async def exec(self, context: _Context) -> AsyncIterator[RelayOutput]:
        """Relays an exec, or another call such as copy or attach, to a task's node, and pipes its input and output."""
        first = await context.read()
        if first is END_OF_STREAM or first.WhichOneof("message") != "start":
            raise InvalidArgument("cannot run a command", "the first message must be `start`")
        kind = first.start.task_call.WhichOneof("call")

        def admitted_task() -> Task:
            task = self._running_task(first.start.target, kind)
            current_call().action = task_action(first.start, task, self._hostname(task.node_id))
            check_again(self._store, first)
            if kind == "image_commit":
                confine_image_call(self._store, current_call().caller, first.start.task_call)
            return task

        task = await in_thread(self._store, admitted_task)
        if kind == "image_commit":
            await record_source(self._store, task.node_id, first.start.task_call)
        call = RelayCall(exec=first.start.call)
        if kind is not None:
            call = first.start.task_call
        getattr(call, kind or "exec").task_id = task.id
        async for output in self._pipe(context, task.node_id, call):
            yield output

    def _running_task(self, target: str, kind: str | None) -> Task:
        """Returns the task that an exec or a similar call should reach: the target's running task with the lowest slot.

        `kind` is the kind of call, or None for an exec. A task that is shutting down is found only by its full ID. For
        calls on files, a standalone container need not be running.

        Raises:
            FailedPrecondition: no task is running, or several are and the call is a pause, a kill or a copy into the
                task.
        """
        what = f"cannot reach '{target}'"
        service_id, tasks = find_target(self._store, target)
        service = self._store.get(Service, service_id)
        if service and is_stopped(service) and not any(task.id == target for task in tasks):
            raise FailedPrecondition(what, "it is stopped", f"start it first: {start_command(service)}")
        if service and service.idle_since_unix_ms:
            raise FailedPrecondition(what, "it is idle", "a request to one of its routes starts it")
        runs = (task for task in tasks if is_standalone(task) and task.node_id)
        if kind in FILE_CALLS and (run := task_states.newest(runs)):
            return run
        tasks = [task for task in tasks if task_states.should_run(task) or task.id == target]
        running = [task for task in tasks if task.status.state in (task_states.RUNNING, task_states.STARTING)]
        # A client attaches to a standalone container before it starts.
        if not running:
            running = [task for task in tasks if is_standalone(task) and task.status.state == task_states.READY]
        if not running:
            raise FailedPrecondition(what, "none of its tasks is running", "check them with orch ps")
        if kind in ("pause", "kill", "copy_in") and len(running) > 1:
            names = ", ".join(name_of(task) for task in running[:3])
            raise FailedPrecondition(what, f"it runs {len(running)} tasks", f"name one of them: {names}")
        if kind == "port_forward":  # During an update, prefer a task that has passed its health check.
            running = [task for task in running if task.status.state == task_states.RUNNING] or running
        return min(running, key=lambda task: task.slot)

    async def send_to_node(self, context: _Context) -> AsyncIterator[RelayOutput]:
        """Relays an image operation, such as a load, import or build, to a node, and pipes its data and output."""
        first = await context.read()
        if first is END_OF_STREAM or first.WhichOneof("message") != "start":
            raise InvalidArgument("cannot send to a node", "the first message must be `start`")
        reference = first.start.node
        call = current_call()
        # Default to the manager that the client contacted, even if it forwarded the call.
        own_id = call.caller.forwarded_by or self._node_id
        node_id = resolve(self._store, Node, reference).id if reference else own_id
        if first.start.call.HasField("image_build"):
            is_chosen = bool(reference) and not first.start.call.image_build.is_automatic
            node_id = self._build_node_id(call.caller.team, node_id, is_chosen=is_chosen)
        call.action = node_call_action(first.start.call, self._hostname(node_id), node_id)
        await in_thread(self._store, lambda: confine_image_call(self._store, call.caller, first.start.call))
        await record_source(self._store, node_id, first.start.call)
        kind = first.start.call.WhichOneof("call") or ""
        if kind in ("image_pull", "image_push"):
            add_credentials(self._store, getattr(first.start.call, kind))
        with self._permits.permitting(node_id, first.start.call):
            async for output in self._pipe(context, node_id, first.start.call):
                yield output

    def _build_node_id(self, team: str, node_id: str, *, is_chosen: bool) -> str:
        """Returns the ID of the node that runs an image build: `node_id`, or another if the team may not use it.

        A build's steps are containers, so they must meet the team's placement constraints.

        Raises:
            FailedPrecondition: the user has chosen (`is_chosen`) a node that the team may not use, or no active node
                meets the constraints.
        """
        constraints = tuple(team_of(self._store, team).constraints)
        wanted = self._store.get(Node, node_id) or Node()
        broken = first_violated(constraints, wanted)
        if not broken:
            return node_id
        if is_chosen:
            why = f"team {team} runs only on nodes with {broken}"
            advice = "use orch build without --node, which chooses a node"
            raise FailedPrecondition(f"cannot build on {self._hostname(node_id)}", why, advice)

        def preference(node: Node) -> tuple[bool, str]:
            """Returns a sort key that puts nodes of the wanted architecture first, and then orders them by name.

            The order is stable, so that repeated builds go to the node that has their cache.
            """
            return node.description.platform.architecture != wanted.description.platform.architecture, name_of(node)

        for node in sorted(self._store.all(Node), key=preference):
            if not task_states.unschedulable_reason(node) and not first_violated(constraints, node):
                return node.id
        why = f"no active node meets the constraints of team {team}: {', '.join(constraints)}"
        raise FailedPrecondition("cannot build the image", why, "ask an admin to label or activate a node")

    async def _pipe(self, context: _Context, node_id: str, call: RelayCall) -> AsyncIterator[RelayOutput]:
        async with self._broker.open(node_id, call) as relay:
            feeding = asyncio.create_task(self._feed(context, relay), name="relay-feed")
            try:
                async for output in relay.outputs():
                    yield output
            finally:
                feeding.cancel()
                await asyncio.gather(feeding, return_exceptions=True)

    @staticmethod
    async def _feed(context: _Context, relay: Relay) -> None:
        """Forwards the client's input frames to a node's relay, and fails the relay if a frame is invalid."""
        try:
            while (message := await context.read()) is not END_OF_STREAM:
                if message.HasField("input"):
                    await relay.send(message.input)
        except OrchError as error:
            await relay.ended(CallError(code=error.code.name, message=error.to_details()))
