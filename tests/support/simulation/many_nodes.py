"""A real manager process with simulated nodes, each with its own certificate, TLS connection and session.

The nodes run no containers. They report their tasks as an agent would, and answer usage calls from a real
`UsageHistory` with invented readings. Nothing needs root, and all traffic stays on loopback.
"""

import asyncio
import math
import os
import random
import sys
import time
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc.aio

from orch_agent.daemon.bootstrap import create_trust
from orch_agent.observability.request_history import RequestHistory
from orch_agent.observability.usage_history import Reading, UsageHistory
from orch_model.compatibility import AGENT_PROTOCOL_VERSION
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as wire
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2_grpc import DispatcherStub
from orch_proto.node_pb2 import NodeCall, NodeCallResult
from orch_proto.version import VERSION
from orch_rpc import tls
from orch_rpc.certificates import Authority, CertificateRole, Subject, new_key, new_request
from orch_rpc.channels import is_listening
from orch_rpc.identity import Identity, IdentityStore
from orch_support.clock import now_unix_ms
from support.free_ports import free_ports

MIB = 1 << 20
STEP_MS = defaults.USAGE_FINE_STEP_MS
RUNNING = types.TASK_STATE_RUNNING


def cpu_s(pid: int) -> float:
    """Returns the CPU time of all threads of a process; see clock_getcpuclockid(3)."""
    return time.clock_gettime((~pid << 3) | 2)


def invented(task: objects.Task, at_unix_ms: int) -> Reading:
    """Returns a reading that follows a slow wave, which differs between services."""
    seed = zlib.crc32(task.service_name.encode())
    wave = 1 + math.sin(at_unix_ms / (2e5 + seed % 5e5) + seed) / 2
    return Reading((seed % 40 + 2) / 100 * wave * random.uniform(0.8, 1.2), (seed % 250 + 40 * wave + task.slot) * MIB)


class SimulatedNode:
    """One node's side of the session."""

    def __init__(self, number: int, identity: Identity) -> None:
        self.identity = identity
        self.description = objects.NodeDescription(
            hostname=f"node-{number + 1}",
            platform=types.Platform(os="linux", architecture="amd64"),
            resources=types.Resources(nano_cpus=16 * 10**9, memory_bytes=32 << 30),
            engine=objects.EngineDescription(protocol_version=AGENT_PROTOCOL_VERSION, version=VERSION),
            data_path_address=f"198.18.{number // 250}.{number % 250 + 1}",  # only a label: nothing is sent to it
        )
        self.tasks: dict[str, objects.Task] = {}
        self.history = UsageHistory()
        #: With None, the node answers with an error.
        self.requests: RequestHistory | None = RequestHistory()
        self.attached = asyncio.Event()
        self.usage_calls = 0
        self.next_step = 0
        #: A slow node sends its heartbeats, but answers no call.
        self.is_slow = False
        self._outgoing: asyncio.Queue[wire.AgentMessage] = asyncio.Queue()
        self._batch = 0

    def running(self) -> list[objects.Task]:
        return [task for task in self.tasks.values() if task.status.state == RUNNING]

    def sample(self, at_unix_ms: int) -> None:
        readings = [(task, invented(task, at_unix_ms)) for task in self.running()]
        cores, memory = (sum(reading[index] for _, reading in readings) for index in (0, 1))
        self.history.record(at_unix_ms, Reading(cores + 0.1, memory + 900 * MIB, 40 << 30), readings)

    def kill(self, task: objects.Task) -> None:
        """Reports that a task has run out of memory."""
        task.status.error, task.status.reason = "out of memory", types.FAILURE_REASON_OOM
        task.status.container.oom_killed, task.status.container.exit_code = True, 137
        self._report([(task, types.TASK_STATE_FAILED)])

    async def run(self, address: str) -> None:
        """Keeps a session until cancelled."""
        async with tls.manager_channel(address, self.identity) as channel:
            while True:
                with suppress(grpc.aio.AioRpcError):
                    await self._serve(DispatcherStub(channel))
                await asyncio.sleep(0.5)

    async def _messages(self, outgoing: asyncio.Queue[wire.AgentMessage]) -> AsyncIterator[wire.AgentMessage]:
        yield wire.AgentMessage(open=wire.SessionOpen(node_id=self.identity.name, description=self.description))
        period_s = defaults.HEARTBEAT_PERIOD_MS / 1000
        beat_s = time.monotonic() + random.uniform(0, period_s)
        while True:
            try:
                message = await asyncio.wait_for(outgoing.get(), beat_s - time.monotonic())
            except TimeoutError:
                message, beat_s = wire.AgentMessage(heartbeat=wire.Heartbeat(sequence=1)), time.monotonic() + period_s
            yield message

    async def _serve(self, dispatcher: DispatcherStub) -> None:
        self._outgoing = asyncio.Queue()
        async for message in dispatcher.Attach(self._messages(self._outgoing)):
            self.attached.set()
            if message.HasField("assignments"):
                self._take(message.assignments)
            elif message.HasField("call"):
                self._answer(message.call)

    def _answer(self, call: NodeCall) -> None:
        result = NodeCallResult(call_id=call.call_id)
        if call.usage.detail == call.usage.DETAIL_REQUESTS and self.requests:
            result.usage.CopyFrom(self.requests.answer(call.usage))
        elif call.usage.detail == call.usage.DETAIL_REQUESTS:
            result.error.code, result.error.message = "INTERNAL", "it has no history of requests"
        elif call.HasField("usage"):
            self.usage_calls += 1
            result.usage.CopyFrom(self.history.answer(call.usage, 0))  # the last readings never grow old
            result.usage.disk_size_bytes = 200 << 30
        elif call.HasField("image_inspect"):
            result.image_inspect.image.id = "sha256:" + "1" * 64
        if not self.is_slow:
            self._outgoing.put_nowait(wire.AgentMessage(call_result=result))

    def _take(self, assignments: wire.AssignmentSet) -> None:
        changes = []
        for change in assignments.changes:
            if not (assigned := change.assignment.task).id:
                continue
            if change.action == wire.ASSIGNMENT_ACTION_REMOVE:
                self.tasks.pop(assigned.id, None)
                continue
            task = self.tasks.setdefault(assigned.id, assigned)
            goal = min(assigned.desired_state, types.TASK_STATE_SHUTDOWN)
            if task.status.state <= RUNNING and assigned.status.state < goal:  # the last report may have been lost
                changes.append((task, max(goal, task.status.state)))
        if changes:
            self._report(changes)
        if assignments.confirm and not assignments.more:
            self._outgoing.put_nowait(wire.AgentMessage(applied=wire.Applied(assignments=assignments.results_in)))

    def _report(self, changes: list[tuple[objects.Task, types.TaskState.ValueType]]) -> None:
        self._batch += 1
        batch = wire.StatusBatch(batch=self._batch)
        for task, state in changes:
            task.status.state, task.status.timestamp_unix_ms = state, now_unix_ms()
            if state == RUNNING:
                task.status.container.started_at_unix_ms = now_unix_ms()
            elif state > RUNNING:
                self.history.record_end(task, task.status)
            batch.updates.add(task_id=task.id, status=task.status)
        self._outgoing.put_nowait(wire.AgentMessage(statuses=batch))


class SimulatedCluster:
    """The manager's process and the nodes. The first node is the manager's."""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory, self.socket = directory, directory / "manager.sock"
        self.nodes: list[SimulatedNode] = []
        self.sessions: dict[SimulatedNode, asyncio.Task[None]] = {}
        self.pid = 0
        ids = [f"{random.getrandbits(100):025x}" for _ in range(count)]
        trust = create_trust("cluster", ids[0])
        IdentityStore(directory).save(trust.identity)
        authority, first = Authority(trust.root_ca.certificate_pem, trust.root_ca.key_pem), objects.StoreChanges()
        cluster = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.cluster
        cluster.CopyFrom(objects.Cluster(id="cluster", root_ca=trust.root_ca))
        cluster.spec.annotations.name = "default"
        for number, node_id in enumerate(ids):
            identity, role = trust.identity, specs.NODE_ROLE_WORKER if number else specs.NODE_ROLE_MANAGER
            if number:
                key, subject = new_key(), Subject(node_id, CertificateRole.WORKER, "cluster")
                pem = authority.issue(new_request(key), subject, lifetime_ms=90 * 86_400_000, now_unix_ms=now_unix_ms())
                identity = Identity(pem, key, authority.certificate_pem)
            node = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.node
            node.id, node.role, node.spec.desired_role = node_id, role, role
            node.spec.availability, node.status.state = specs.NODE_AVAILABILITY_ACTIVE, objects.NODE_STATE_DOWN
            node.spec.annotations.labels["zone"] = "abc"[3 * number // count]
            node.status.since_unix_ms = now_unix_ms()
            node.certificate.CopyFrom(trust.node_certificate)
            node.certificate.role, node.certificate.certificate_pem = role, identity.certificate_pem
            self.nodes.append(SimulatedNode(number, identity))
        (directory / "first.pb").write_bytes(first.SerializeToString())

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Starts the manager and attaches the nodes. Both stop when the block ends."""
        address, directory = f"127.0.0.1:{free_ports(2)}", self.directory
        arguments = ["--state-dir", directory / "state", "--run-dir", directory, "--identity-dir", directory]
        arguments += ["--node-id", self.nodes[0].identity.name, "--bootstrap", directory / "first.pb"]
        arguments += ["--listen-address", address, "--metrics-address", "", "--log-level", "error"]
        arguments += ["--parent-pid", str(os.getpid())]
        manager = await asyncio.create_subprocess_exec(sys.executable, "-m", "orch_manager", *arguments)
        self.pid = manager.pid
        try:
            async with asyncio.timeout(120):
                while not is_listening(self.socket):
                    assert manager.returncode is None, "the manager ended at its start"
                    await asyncio.sleep(0.05)
                for node in self.nodes:
                    self.sessions[node] = asyncio.create_task(node.run(address))
                    await node.attached.wait()
            yield
        finally:
            for session in self.sessions.values():
                session.cancel()
            await asyncio.gather(*self.sessions.values(), return_exceptions=True)
            with suppress(ProcessLookupError):
                manager.kill()
            await manager.wait()

    async def sample(self, past_steps: int) -> None:
        """Gives the nodes a past, if asked to, and records the steps that have ended since."""
        for node in self.nodes:
            current = now_unix_ms() // STEP_MS
            for step in range(node.next_step or current - past_steps - 1, current):
                node.sample(step * STEP_MS)
                await asyncio.sleep(0)
            node.next_step = current
