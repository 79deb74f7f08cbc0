"""A whole manager in virtual time, called through its interceptor, with one worker that compiles its tasks."""

import asyncio
import inspect
import random
import re
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from orch_agent.daemon.bootstrap import create_trust, initial_objects
from orch_agent.errors import TaskFailure
from orch_agent.host.membership import NodeMembership
from orch_agent.task.health import plan_health
from orch_agent.task.setup import files, mounts, process
from orch_agent.task.setup.binds import BindSource
from orch_agent.task.setup.container_config import container_config, log_options, stop_signal, user_of
from orch_agent.task.setup.privileges import apply_privileges
from orch_images.model import ImageConfig
from orch_manager.clock import IdSource
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.state.owners import all_teams
from orch_manager.state.reconcile_errors import objects_with_reconcile_error
from orch_manager.store.schema import unwrap
from orch_model.access.certificate_roles import CertificateRole
from orch_model.access.paths import path_problems
from orch_model.templates.placeholders import NodeFacts, hostname_problem
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_proto import types_pb2 as types
from orch_proto.daemon_pb2 import InitClusterRequest
from orch_proto.objects_pb2 import Cluster, Node, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_PAUSE, NODE_ROLE_WORKER, Team
from orch_rpc.authorization import Authorization
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import UserRole, act_as
from orch_rpc.certificates import Authority, new_key, new_request
from orch_rpc.errors import Internal, OrchError
from orch_rpc.servers import END_OF_STREAM
from orch_runtime.config import compile_config
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import OverlayRootfs
from orch_support.clock import now_unix_ms
from support.fuzz import request_seeds
from support.fuzz.request_seeds import IMAGE_ID, WORKER
from support.fuzz.stall_meter import not_counted
from support.rpc import contract
from support.rpc.servers import TestCluster
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock

_TRUST = create_trust("cluster1", "manager1")
_AUTHORITY = TestCluster("cluster1", Authority(_TRUST.root_ca.certificate_pem, _TRUST.root_ca.key_pem))
_CERTIFICATES = {
    Callers.MANAGER: [_TRUST.identity.certificate_pem],
    Callers.WORKER: [_AUTHORITY.identity(WORKER, CertificateRole.WORKER).certificate_pem],
    Callers.ANONYMOUS: [],
}
_USERS = {
    Callers.LOCAL: (),
    Callers.ADMIN: act_as("anna", UserRole.ADMIN),
    Callers.DEPLOY: act_as("dave", UserRole.DEPLOY, "shop"),
    Callers.READ: act_as("rita", UserRole.READ),
}
ROLES = (*_USERS, *_CERTIFICATES)
_NODE = NodeFacts(WORKER, WORKER, "linux", "amd64")
#: Failures that depend on what a node has, which no manager can know.
_NODE_LACKS = re.compile(
    r"^blkio_config: |does not exist on this node|cannot mount|has no .*create it first", re.DOTALL
)


class Context:
    """What a handler sees of a call. Messages pass through as bytes, as they would on a connection."""

    def __init__(self, role: Callers) -> None:
        self._role = role
        self.requests: asyncio.Queue[Any] = asyncio.Queue()
        self.on_response: Callable[[Any], None] = lambda _response: None

    def peer(self) -> str:
        return "unix:socket" if self._role in _USERS else "ipv4:192.0.2.2:4000"

    def auth_context(self) -> dict[str, list[bytes]]:
        tls = {"transport_security_type": [b"ssl"], "ssl_tls_version": [b"TLSv1.3"]}
        return {**tls, "x509_pem_cert": _CERTIFICATES[self._role]}

    def invocation_metadata(self) -> Any:
        return _USERS.get(self._role, ())

    def send(self, request: Any) -> None:
        with not_counted():
            self.requests.put_nowait(request.SerializeToString())

    async def read(self) -> Any:
        return await self.requests.get()

    async def write(self, response: Any) -> None:
        response.SerializeToString()
        with not_counted():
            self.on_response(response)
        await asyncio.sleep(0)

    async def stream(self) -> AsyncIterator[Any]:
        while (data := await self.read()) is not END_OF_STREAM:
            yield data


class World:
    """A manager and its worker. `problems` collects what must never happen."""

    csr_pem, token = new_request(new_key()), _TRUST.worker_token

    def __init__(self, log: SharedLog | None = None) -> None:
        self.log = SharedLog()
        self.log.entries += log.entries if log else []
        self.problems: list[str] = []
        #: If set, the worker answers with these.
        self.result: calls.NodeCallResult | None = None
        self.output: dispatcher.RelayUp | None = None
        self.session = Context(Callers.WORKER)
        self._handlers: dict[str, Any] = {}
        self._tasks: list[asyncio.Task[Any]] = []
        self._assigned: dict[str, Task] = {}
        self._compiled: set[tuple[str, int]] = set()
        self._clock = clock = LoopClock(asyncio.get_running_loop())
        clock.offset_ms = now_unix_ms() - clock.unix_ms() if log is None else World._offset_ms
        World._offset_ms = clock.offset_ms
        directory = Path(tempfile.gettempdir(), "no-such-directory")
        self.manager = Manager(
            ManagerOptions(run_dir=directory, audit_dir=directory, node_id="manager1", version="1"),
            lambda machine, _: MemoryDatastore(self.log, machine, random.Random(1)),
            clock=clock,
            ids=IdSource(random.Random(len(self.log.entries))),
        )
        self.store = self.manager.store
        self._interceptor = Authorization(self.manager.policy())
        self.manager._add_all(self)  # type: ignore[arg-type]

    _offset_ms = 0

    def add_generic_rpc_handlers(self, _handlers: Any) -> None:
        """Servicers register with both this method and the next."""

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        self._handlers |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    async def start(self, init: InitClusterRequest | None = None) -> None:
        """Starts the manager and attaches the worker. An empty log gets a new cluster first."""
        await self.store.start()
        if not self.log.entries:
            membership = NodeMembership("manager1", "cluster1", "192.0.2.1:2377", "", "192.0.2.1", ())
            first = initial_objects(membership, "manager1", init or InitClusterRequest(), _TRUST)
            worker = Node(id=WORKER, role=NODE_ROLE_WORKER)
            worker.spec.desired_role, worker.spec.availability = NODE_ROLE_WORKER, NODE_AVAILABILITY_ACTIVE
            worker.image_sources.append("*")
            items = [*(unwrap(change.object) for change in first.changes), worker]
            items[1].spec.availability = NODE_AVAILABILITY_PAUSE  # type: ignore[union-attr]
            await self.store.update(lambda transaction: [transaction.create(item) for item in items], reason="init")
        self.manager.leader.changed(is_local=True)
        self._spawn(self.manager.leader_services.run())
        self._spawn(self.manager.events.run())
        await self.manager.leader_services.wait_started()
        self.session.on_response = self._on_manager_message
        self.session.send(dispatcher.AgentMessage(open={"node_id": WORKER, "description": request_seeds.description()}))  # type: ignore[arg-type]
        self._spawn(self.serve("Dispatcher/Attach", self.session))
        self._spawn(self._send_heartbeats())
        await asyncio.sleep(0.1)

    async def stop(self) -> None:
        """Stops everything, and notes what has crashed or has a reconcile error."""
        with not_counted():
            self.problems += [
                f"{type(item).__name__} is marked: {item.reconcile_error}"
                for item in objects_with_reconcile_error(self.store)
            ]
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        await self.store.stop()
        await self.manager.events.close()

    def _spawn(self, work: Any) -> None:
        self._tasks.append(asyncio.create_task(work))

    def task_id(self) -> str:
        return next(task.id for task in self._assigned.values() if task.desired_state == types.TASK_STATE_RUNNING)

    def team(self) -> Team | None:
        return all_teams(self.store).get("shop")

    def spec_of(self, kind: str) -> Any:
        return (self.store.get(Node, WORKER) or Node()).spec if kind == "node" else self.store.all(Cluster)[0].spec

    # ---- calls ---------------------------------------------------------------------------------------

    async def call(self, role: Callers, method: str, *requests: Any, within_s: float = 30) -> str:
        """Makes a call, and returns its error or an empty string. A call that does not end is cancelled."""
        context = Context(role)
        for request in requests:
            context.send(request)
        context.requests.put_nowait(END_OF_STREAM)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                return await asyncio.create_task(self.serve(method, context))
        return ""

    async def serve(self, method: str, context: Context) -> str:
        """Runs a handler as gRPC would. Raft and the daemon are stubs behind the interceptor."""
        details: Any = SimpleNamespace(method=f"/orch.v1.{method}")

        async def find(_details: Any) -> Any:
            return self._handlers.get(details.method) or contract.StubHandler().service(details)

        handler = await self._interceptor.intercept_service(find, details)
        behaviour = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        request = context.stream() if handler.request_streaming else await context.read()
        try:
            if inspect.isasyncgenfunction(behaviour):
                async for response in behaviour(request, context):
                    await context.write(response)
            elif (response := await behaviour(request, context)) is not None:
                await context.write(response)
        except Internal:
            raise
        except OrchError as error:
            return f"{error.code.name}: {error.to_details()[:300]}"
        return ""

    # ---- the worker ----------------------------------------------------------------------------------

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.session.send(dispatcher.AgentMessage(heartbeat=dispatcher.Heartbeat()))

    def _on_manager_message(self, message: dispatcher.ManagerMessage) -> None:
        if message.HasField("call"):
            self.session.send(dispatcher.AgentMessage(call_result=self._answer(message.call)))
        elif message.HasField("relay"):
            relay = Context(Callers.WORKER)
            relay.send(dispatcher.RelayUp(hello=dispatcher.RelayHello(relay_id=message.relay.relay_id, node_id=WORKER)))
            for frame in filter(None, (self.output, dispatcher.RelayUp(output={"result": {}}))):  # type: ignore[arg-type]
                relay.send(frame)
            relay.requests.put_nowait(END_OF_STREAM)
            self._spawn(self.serve("Relay/Open", relay))
        states = {}
        for change in message.assignments.changes:
            if (task := change.assignment.task).id and change.action == dispatcher.ASSIGNMENT_ACTION_UPDATE:
                self._assigned[task.id] = task
                self._compile(task)
                state = min(task.desired_state, types.TASK_STATE_SHUTDOWN)
                states |= {task.id: state} if task.status.state < min(state, types.TASK_STATE_COMPLETE) else {}
            else:
                self._assigned.pop(task.id, None)
        self._report(states)

    def _answer(self, call: calls.NodeCall) -> calls.NodeCallResult:
        result = calls.NodeCallResult()
        if self.result is not None:
            result.CopyFrom(self.result)
        elif call.HasField("image_inspect"):
            result.image_inspect.image.id = IMAGE_ID
        elif call.HasField("image_resolve"):
            result.image_resolve.pinned_reference = f"docker.io/library/web@{IMAGE_ID}"
        elif call.HasField("ports_try"):
            result.ports_try.probes.extend(calls.PortProbe(port=port) for port in call.ports_try.ports)
        result.call_id = result.call_id or call.call_id
        return result

    def _report(self, states: dict[str, Any]) -> None:
        batch = dispatcher.StatusBatch(sent_at_unix_ms=self._clock.unix_ms())
        for task_id, state in states.items():
            status = batch.updates.add(task_id=task_id).status
            status.state, status.timestamp_unix_ms = state, batch.sent_at_unix_ms
        if states:
            self.session.send(dispatcher.AgentMessage(statuses=batch))

    def fail_tasks(self) -> None:
        """Reports that the tasks have failed, so that the restart policies apply."""
        with not_counted():
            self._report(dict.fromkeys(self._assigned, types.TASK_STATE_FAILED))

    def _compile(self, task: Task) -> None:
        if (task.service_id, task.spec_version) not in self._compiled:
            self._compiled.add((task.service_id, task.spec_version))
            try:
                compile_task(task)
            except (TaskFailure, InvalidConfig) as error:
                if not _NODE_LACKS.search(str(error)):
                    self.problems.append(f"an agent cannot run the task: {str(error)[:100]}...{str(error)[-100:]}")


def compile_task(task: Task) -> None:
    """Does what an agent does with a task, up to the plan for the runtime. It reads the node but changes nothing."""
    spec, image = task.spec.container, ImageConfig(cmd=("web",))
    for problem in path_problems(task, _NODE):
        raise TaskFailure(problem, types.FAILURE_REASON_START)
    stubs: Any = SimpleNamespace(config=image, ensure=lambda *_, **__: SimpleNamespace(path="/"))
    task_mounts = mounts.build_mounts(
        task,
        stubs,
        (),
        node=_NODE,
        volumes=stubs,
        mounted={mount.target: Path("/") for mount in spec.mounts},
        binds=dict.fromkeys(range(len(spec.mounts)), BindSource("/", may_write=True)),
    )
    files.hosts_file(task, "web", "192.0.2.2")
    files.resolv_conf(task, "")
    config = container_config(task, image, process.arguments(spec, image) or ["web"], task_mounts, _NODE)
    apply_privileges(config, task)
    if problem := hostname_problem(config.hostname):
        raise TaskFailure(problem, types.FAILURE_REASON_START)
    plan_health(spec.healthcheck, None, None)
    stop_signal(task, image)
    compile_config(
        config,
        rootfs=OverlayRootfs(lower=("/lower",), upper="/upper", work="/scratch"),
        container_id=task.id,
        log=log_options(task, Path("/log")),
        user=user_of(spec, image),
        groups=[group for group in spec.groups if not group.isdecimal()],
    )
