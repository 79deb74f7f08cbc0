"""orchd's implementation of the Control API, which serves requests about this node without a manager.

It enforces the same authorisation as a manager. Unsupported methods return an error that directs the caller to a
manager.
"""
# ruff: noqa: N802 - gRPC defines the method names

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any, Final, NoReturn, cast

import grpc.aio

from orch_agent.local_control.relay import relay_locally
from orch_agent.local_control.scope import filter_for_team
from orch_agent.local_control.view import LOCAL_KINDS, LocalView, needs_manager, public_object
from orch_model.nodes import READ_ONLY_CALLS
from orch_model.volumes.anonymous import creator_key
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlServicer, add_ControlServicer_to_server
from orch_proto.node_pb2 import LogLines, LogsCall, RelayCall, RelayOutput, VolumeRemoveCall
from orch_proto.types_pb2 import OBJECT_KIND_NODE, OBJECT_KIND_TASK
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction, task_action
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial, InvalidArgument, Unavailable, from_call_error
from orch_support.waiting import wait_for_event

#: The kinds of node call that are served without a manager. The other kinds need the cluster's state: for example, only
#: a manager knows which volumes services still need.
_NODE_CALLS: Final = READ_ONLY_CALLS | {"image_tag", "image_remove", "image_resolve", "volume_create", "volume_remove"}
_NODE_RELAYS: Final = frozenset(
    {"registry_check", *(f"image_{verb}" for verb in ("build", "import", "load", "prune", "pull", "push", "save"))}
)
#: How often a watch looks for changes that come from the leader, such as a new desired state.
_WATCH_POLL_S: Final = 1.0


class LocalControlService:
    """The subset of the Control API that orchd serves without a manager, for this node's own objects.

    `current_view` returns None while the node is not in a cluster.
    """

    def __init__(self, current_view: Callable[[], LocalView | None]) -> None:
        self._current_view = current_view

    def add_to(self, server: grpc.aio.Server) -> None:
        """Registers this service with a gRPC server. Control methods that it lacks tell the caller to use a manager."""
        methods = control.DESCRIPTOR.services_by_name["Control"].methods_by_name
        handlers = SimpleNamespace(**{name: getattr(self, name, _refuse) for name in methods})
        add_ControlServicer_to_server(cast("ControlServicer", handlers), server)

    async def Get(self, request: control.GetRequest, _context: Any) -> control.GetResponse:
        """Returns one of this node's tasks or networks, or the node itself, by ID or name."""
        return control.GetResponse(object=public_object(self._view().resolve(request.kind, request.reference)))

    async def List(self, request: control.ListRequest, _context: Any) -> control.ListResponse:
        """Lists this node's objects of one kind that match the filters, in full and without pagination."""
        view = self._current_view()
        if view is None:
            return control.ListResponse()
        return control.ListResponse(objects=map(public_object, view.select(request.kind, request.filters)))

    async def Watch(self, request: control.WatchRequest, _context: Any) -> AsyncIterator[control.WatchEvent]:
        """Streams a snapshot of this node's objects, and then their changes. Rapid changes may be merged into one."""
        view = self._view()
        kinds = list(request.kinds or LOCAL_KINDS)

        def snapshot() -> dict[str, Any]:
            return {item.id: public_object(item) for kind in kinds for item in view.select(kind, request.filters)}

        changed = view.events.next_change
        current = snapshot()
        for item in current.values():
            yield control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT, object=item)
        yield control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT_END)
        while self._current_view() is view:
            await wait_for_event(changed, _WATCH_POLL_S)
            changed = view.events.next_change
            previous = current
            current = snapshot()
            for key, item in current.items():
                if item != previous.get(key):
                    action = control.WATCH_ACTION_UPDATED if key in previous else control.WATCH_ACTION_CREATED
                    yield control.WatchEvent(action=action, object=item)
            for key in previous.keys() - current.keys():
                yield control.WatchEvent(action=control.WATCH_ACTION_REMOVED, object=previous[key])
        raise Unavailable("the watch was interrupted", "the node's agent has stopped", "start a new watch")

    async def CallNodes(self, request: control.CallNodesRequest, _context: Any) -> control.CallNodesResponse:
        """Runs a unary node call, such as listing images or removing a volume, on this node only."""
        view = self._view(request.node)
        kind = request.call.WhichOneof("call") or ""
        if kind not in _NODE_CALLS:
            raise needs_manager(f"run {kind.replace('_', ' ')}")
        if request.call.volume_create.options:
            raise needs_manager("create a volume with driver options")
        request.call.client = current_call().caller.share
        if kind == "volume_remove":
            _check_removal(view, request.call.volume_remove)
            request.call.volume_remove.is_local = True
        result = await view.calls.handle(request.call)
        if kind == "volume_list" and not result.HasField("error"):
            result.volume_list.ClearField("removed")
        filter_for_team(result, (controller.task for controller in view.controllers.values()), view.teams())
        answer = control.NodeResponse(node_id=view.node.id, node_hostname=view.node.description.hostname, result=result)
        return control.CallNodesResponse(answers=[answer])

    async def ReportRefusal(
        self, request: control.ReportRefusalRequest, _context: Any
    ) -> control.ReportRefusalResponse:
        """Records for the audit log that the gateway denied a request. The agent forwards the record to the leader."""
        self._view()  # This raises if the node is not in a cluster. The gateway then logs the refusal instead.
        call = current_call()
        record_refusal(
            call.method, call.caller, AuditAction(request.action, request.object), Denial.reported(request.reason)
        )
        return control.ReportRefusalResponse()

    async def Logs(self, request: control.LogsRequest, _context: Any) -> AsyncIterator[LogLines]:
        """Streams the logs of tasks on this node."""
        if request.stack:
            raise needs_manager("show the logs of a stack")
        view = self._view()
        task_ids = [view.resolve(OBJECT_KIND_TASK, target).id for target in request.targets]
        call = RelayCall(logs=LogsCall(task_ids=task_ids, options=request.options))
        async with aclosing(relay_locally(view, call)) as outputs:
            async for output in outputs:
                if output.HasField("error"):
                    raise from_call_error(output.error.code, output.error.message)
                if output.HasField("log_lines"):
                    yield output.log_lines

    async def Exec(self, requests: AsyncIterator[control.ExecRequest], _context: Any) -> AsyncIterator[RelayOutput]:
        """Runs a command, or another container call such as attach or cp, in one of this node's tasks."""
        start: control.ExecStart = await _start_of(requests)
        view = self._view()
        controller = view.controllers.get(view.resolve(OBJECT_KIND_TASK, start.target).id)
        if controller is None:
            raise needs_manager("open a container that stopped before the last reboot")
        call = start.task_call if start.task_call.WhichOneof("call") else RelayCall(exec=start.call)
        kind = call.WhichOneof("call") or "exec"
        task = controller.task
        current_call().action = task_action(start, task, view.node.description.hostname)
        getattr(call, kind).task_id = task.id
        async with aclosing(relay_locally(view, call, requests)) as outputs:
            async for output in outputs:
                yield output

    async def SendToNode(
        self, requests: AsyncIterator[control.SendToNodeRequest], _context: Any
    ) -> AsyncIterator[RelayOutput]:
        """Runs a streaming image operation, such as a build, pull or save, on this node."""
        start: control.SendToNodeStart = await _start_of(requests)
        kind = start.call.WhichOneof("call") or ""
        if kind not in _NODE_RELAYS:
            raise needs_manager(f"run {kind.replace('_', ' ')}")
        async with aclosing(relay_locally(self._view(start.node), start.call, requests)) as outputs:
            async for output in outputs:
                yield output

    def _view(self, node: str = "") -> LocalView:
        """Returns a view of the running agent, after checking that `node` is empty or refers to this node."""
        view = self._current_view()
        if view is None:
            raise Unavailable(
                "cannot serve the request",
                "this node is not in a cluster",
                "run docker swarm init or docker swarm join",
            )
        if node:
            view.resolve(OBJECT_KIND_NODE, node)
        return view


async def _start_of(requests: AsyncIterator[Any]) -> Any:
    first = await anext(requests, None)
    if first is None or not first.HasField("start"):
        raise InvalidArgument("cannot serve the call", "the first message must be `start`")
    return first.start


async def _refuse(_request: Any, _context: Any) -> NoReturn:
    raise needs_manager("serve the request")


def _check_removal(view: LocalView, call: VolumeRemoveCall) -> None:
    """Refuses to remove a named volume while this node has no session with the leader, by raising `Unavailable`.

    A node that is cut off cannot tell whether its copy of the volume has been replaced, and contains writes that no
    other copy has.
    """
    if not view.has_leader() and not creator_key(call.name):
        raise Unavailable(
            f"cannot remove the volume {call.name}",
            "this node has no leader, so it cannot tell whether the copy has data that no other has",
            "try again when the node is connected",
        )
