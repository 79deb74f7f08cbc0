"""A node of `many_nodes.py`: it speaks the agent's protocol, but runs no containers."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Sequence
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache

import grpc.aio

from orch_agent.assignments import Assignments
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.timing import SessionTiming
from orch_model.compatibility import AGENT_PROTOCOL_VERSION
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as wire
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import NodeCallResult
from orch_rpc import tls
from orch_rpc.channels import SESSION_OPTIONS
from orch_rpc.identity import Identity
from orch_support.clock import now_unix_ms

PREPARING, RUNNING = types.TASK_STATE_PREPARING, types.TASK_STATE_RUNNING
SHUTDOWN, FAILED = types.TASK_STATE_SHUTDOWN, types.TASK_STATE_FAILED
#: Real nodes have processors of their own. These take turns to dial, so that their timeouts measure the manager.
DIALLING = asyncio.Lock()


@dataclass(slots=True)
class HeldTask:
    """What a node keeps of a task."""

    service: str
    slot: int
    state: int
    desired_state: int = 0


@dataclass
class Observations:
    """What all nodes have seen. Times are in seconds of the monotonic clock."""

    counts: Counter[str] = field(default_factory=Counter)
    #: Why sessions have ended, other than on purpose.
    broken: Counter[str] = field(default_factory=Counter)
    #: The tasks whose RUNNING the manager has acknowledged.
    running: dict[str, HeldTask] = field(default_factory=dict)
    #: When the latest task of each service and slot reached a node.
    arrived_s: dict[tuple[str, int], float] = field(default_factory=dict)
    #: When a manager last sent anything but the answer to a heartbeat.
    active_s: float = 0.0


@lru_cache(maxsize=1000)
def digest_in(frame: bytes) -> tuple[int, str]:
    """Returns a frame's topic and digest. All nodes get the same frames, and share a processor."""
    batch = wire.EndpointBatch.FromString(zstd.decompress(frame))
    return batch.topic, batch.digest


class Node:
    """One node's side of the protocol."""

    def __init__(self, seen: Observations, number: int, identity: Identity) -> None:
        self.seen, self.id, self.identity = seen, identity.name, identity
        self.description = objects.NodeDescription(
            hostname=f"host-{number}",
            platform=types.Platform(os="linux", architecture="amd64"),
            resources=types.Resources(nano_cpus=64_000_000_000, memory_bytes=256 << 30),
            engine=objects.EngineDescription(protocol_version=AGENT_PROTOCOL_VERSION),
            data_path_address=f"198.18.{number // 250}.{number % 250 + 1}",  # only a label: nothing is sent to it
        )
        self.witness: Assignments | None = None
        self.tasks: dict[str, HeldTask] = {}
        self.digests: dict[int, str] = {}
        self.queued: dict[str, int] = {}
        self.in_flight: dict[str, int] = {}
        self.ack_may_wait = False
        self.drained: set[str] = set()
        self.batch, self.holds, self.is_complete, self.is_cut_off = 0, "", False, False
        self.outgoing: asyncio.Queue[wire.AgentMessage] = asyncio.Queue()
        self.timing, self.rescheduled = SessionTiming(), asyncio.Event()
        self.running: asyncio.Task[None] | None = None

    def start(self, managers: Sequence[str]) -> None:
        self.managers, self.has_one_manager = ManagerQueue(managers), len(set(managers)) == 1
        self.running = asyncio.create_task(self.run())

    async def stop(self) -> None:
        running, self.running = self.running, None
        if running is not None:
            running.cancel()
            await asyncio.wait([running])

    async def run(self) -> None:
        """Runs one session after another, as `orch_agent.session.client` does."""
        channels = tls.ManagerChannels(self, SESSION_OPTIONS)
        try:
            await asyncio.sleep(self.timing.jitter_s())
            while True:
                async with DIALLING:
                    await asyncio.sleep(0.001)
                began, address, self.leader = time.monotonic(), self.managers.next(), ""
                had_session = await self.attempt(channels.only(address))
                if self.leader and self.leader != address:
                    self.managers.set_leader(self.leader)
                    await asyncio.sleep(self.timing.jitter_s() if had_session else 0)
                else:
                    self.managers.mark_failed(address)
                    await asyncio.sleep(self.timing.next_backoff_s(time.monotonic() - began))
        finally:
            await channels.close()

    def current(self) -> Identity:
        return self.identity

    async def attempt(self, channel: grpc.aio.Channel) -> bool:
        """Runs one session, and counts why it ended unless a phase has cut the node off on purpose."""
        call, workers = channel.stream_stream("/orch.v1.Dispatcher/Attach", wire.AgentMessage.SerializeToString)(), []
        try:
            why = await self.session(call, workers)
        except TimeoutError:
            self.timing.attach_timed_out()
            why = "no answer to `open` in time"
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            why = (await call.details())[-60:] if workers else ""
        except asyncio.CancelledError:
            if self.running is not asyncio.current_task():
                raise
            why = "the manager was silent"
        finally:
            self.is_complete, self.queued, self.in_flight = False, self.in_flight | self.queued, {}
            call.cancel()
            for worker in workers:
                worker.cancel()
        if why and not (self.is_cut_off and (workers or not self.has_one_manager)):
            self.seen.broken[why] += 1
        return bool(workers)

    async def session(self, call: grpc.aio.StreamStreamCall, workers: list[asyncio.Task[None]]) -> str:
        """Serves one session and returns why it ended."""
        counts = self.seen.counts
        opening = wire.SessionOpen(node_id=self.id, description=self.description, topic_digests=self.digests.values())
        async with asyncio.timeout(self.timing.attach_wait_s(is_connected=False)):
            await call.write(wire.AgentMessage(open=opening))
        async with asyncio.timeout(self.timing.attach_wait_s(is_connected=True)):
            first = wire.ManagerMessage.FromString(await call.read() or b"")
        if not first.HasField("opened"):
            self.leader = first.end.leader_address
            self.timing.guess_size(first.end.nodes)
            return "" if self.leader else "refused"
        self.is_cut_off = False
        self.outgoing, self.give_up_s = asyncio.Queue(), math.inf
        self.timing.update(first.opened.heartbeat_period_ms, first.opened.nodes, time.monotonic())
        workers += [asyncio.create_task(self.send(call)), asyncio.create_task(self.beat(call))]
        if self.witness:
            self.witness.reset()
        self.flush()
        while data := await call.read():
            message, self.heard_s = wire.ManagerMessage.FromString(data), time.monotonic()
            counts["messages"] += 1
            counts["sent_bytes"] += len(data)
            kind = message.WhichOneof("message")
            self.give_up_s = math.inf
            if kind == "heartbeat":
                ack = message.heartbeat
                self.timing.update(ack.period_ms, ack.nodes, self.heard_s, is_answer=ack.sequence > 0)
                self.rescheduled.set()
            else:
                self.seen.active_s = self.heard_s
            if kind == "assignments":
                if message.assignments.acknowledged_batch == self.batch:
                    self.acknowledged()
                self.assigned(message.assignments)
            elif kind == "status_ack" and message.status_ack.batch == self.batch:
                self.acknowledged()
            elif kind == "traffic_drained":
                self.drained.update(message.traffic_drained.task_ids)
                for task_id in message.traffic_drained.task_ids:
                    self.advance(task_id)
            elif kind == "call":
                result = NodeCallResult(call_id=message.call.call_id)
                result.image_inspect.image.id = "sha256:" + "1" * 64
                self.outgoing.put_nowait(wire.AgentMessage(call_result=result))
            elif kind == "end":
                self.leader = message.end.leader_address
                return message.end.reason
            self.flush()
        return "closed"

    async def send(self, call: grpc.aio.StreamStreamCall) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                await call.write(await self.outgoing.get())

    async def beat(self, call: grpc.aio.StreamStreamCall) -> None:
        while (now_s := time.monotonic()) < self.give_up_s:
            if now_s >= self.timing.heartbeat_due_s:
                self.give_up_s = min(self.give_up_s, self.timing.heartbeat_sent(now_s))
                self.outgoing.put_nowait(wire.AgentMessage(heartbeat=wire.Heartbeat(sequence=1)))
            self.rescheduled.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(self.timing.heartbeat_due_s, self.give_up_s) - now_s):
                    await self.rescheduled.wait()
        call.cancel()

    def assigned(self, assignments: wire.AssignmentSet) -> None:
        if self.witness:
            self.witness.apply(assignments)
        if assignments.type == wire.ASSIGNMENT_SET_TYPE_COMPLETE and assignments.results_in != self.holds:
            self.digests, self.holds = {}, assignments.results_in
        self.digests.update(map(digest_in, assignments.endpoint_batches))
        for topic in assignments.dropped_topics:
            del self.digests[topic]
        for change in assignments.changes:
            if not change.assignment.HasField("task"):
                continue
            task = change.assignment.task
            if change.action == wire.ASSIGNMENT_ACTION_REMOVE:
                self.tasks.pop(task.id, None)
                self.seen.running.pop(task.id, None)
                continue
            if task.id not in self.tasks:
                self.tasks[task.id] = HeldTask(task.service_name, task.slot, task.status.state)
                self.seen.arrived_s[task.service_name, task.slot] = time.monotonic()
            self.tasks[task.id].desired_state = task.desired_state
            self.advance(task.id)
        if not assignments.more:
            self.is_complete, self.holds = True, assignments.results_in
            if assignments.confirm:
                self.outgoing.put_nowait(wire.AgentMessage(applied=wire.Applied(assignments=assignments.results_in)))

    def advance(self, task_id: str) -> None:
        """Moves a task one step towards its desired state."""
        task = self.tasks.get(task_id)
        if task is None or task.state > RUNNING or task_id in self.queued or task_id in self.in_flight:
            return
        desired, state = task.desired_state, task.state
        if desired > RUNNING and state == RUNNING and task_id not in self.drained:
            asyncio.get_running_loop().call_later(defaults.STOP_DELAY_MS / 1000, self.stop_delay_over, task_id)
            return
        after = SHUTDOWN if desired > RUNNING else PREPARING if state < PREPARING else desired
        if after > state:
            self.report(task_id, after)

    def stop_delay_over(self, task_id: str) -> None:
        if task_id not in self.drained:
            self.seen.counts["drains_timed_out"] += 1
            self.drained.add(task_id)
            self.advance(task_id)
            self.flush()

    def report(self, task_id: str, state: int) -> None:
        self.tasks[task_id].state = self.queued[task_id] = state

    def flush(self) -> None:
        if not self.queued or (self.in_flight and not self.ack_may_wait):
            return
        self.ack_may_wait = not self.in_flight and set(self.queued.values()) == {RUNNING}
        chosen, self.queued, self.batch = self.queued, {}, self.batch + 1
        self.in_flight |= chosen
        batch = wire.StatusBatch(batch=self.batch, ack_may_wait=self.ack_may_wait)
        for task_id, state in chosen.items():
            status = types.TaskStatus(state=state, timestamp_unix_ms=now_unix_ms(), message="reported")
            batch.updates.add(task_id=task_id, status=status)
        self.outgoing.put_nowait(wire.AgentMessage(statuses=batch))

    def acknowledged(self) -> None:
        done, self.in_flight = self.in_flight, {}
        for task_id, state in done.items():
            if state == RUNNING and task_id in self.tasks:
                self.seen.running[task_id] = self.tasks[task_id]
            else:
                self.seen.running.pop(task_id, None)
            self.advance(task_id)
