"""Maintains the session with the leader: one stream that carries heartbeats, assignments and task statuses.

The session ends when the stream breaks, when the leader closes it, or when an assignment set is out of sequence. After
a backoff, the agent reconnects and receives a COMPLETE set. Tasks keep running in the meantime.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import grpc

from orch_agent.assignments import AssignmentSequenceError
from orch_agent.faults import FaultBoundary
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.observability.cpu_meter import CpuMeter
from orch_agent.observability.metrics import SessionStatus
from orch_agent.session.calls import NodeCallHandler
from orch_agent.session.managers import ManagerQueue
from orch_agent.session.relay import RelayServer
from orch_agent.session.timing import SessionTiming
from orch_agent.task.leases import NodeLeases
from orch_agent.worker.reporter import StatusReporter
from orch_agent.worker.worker import Worker
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as node_calls
from orch_proto import objects_pb2 as objects
from orch_proto.version import VERSION
from orch_rpc.errors import InvalidArgument, OrchError
from orch_rpc.identity import REJOIN
from orch_rpc.request_parsing import parse_request
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup
from orch_support.waiting import wait_for_event

log = loggers.get("session")
MAX_OUTGOING = 256
MAX_REDIRECTS = 3  # Breaks the loop if two managers each consider the other the leader.
CLOSE_TIMEOUT_S = 2.0
# How long a heartbeat waits for the counters of routes. Counters that are late are sent in an extra heartbeat.
TRAFFIC_WAIT_S = 0.2
_Stream = grpc.aio.StreamStreamCall[dispatcher.AgentMessage, dispatcher.ManagerMessage]


class SessionHandler(Protocol):
    """Receives the leader's updates about the node and the managers."""

    def session_opened(self, opened: dispatcher.SessionOpened) -> None:
        """Handles a new session. A COMPLETE assignment set follows."""

    def managers_changed(self, addresses: Iterable[str]) -> None:
        """Handles a new list of all managers' addresses. An empty list carries no information."""

    def node_changed(self, node: objects.Node) -> None:
        """Handles an update of this node's Node object."""

    def network_checked(self, checked: dispatcher.NetworkChecked) -> None:
        """Handles the result of the session's first network check."""


class SessionClient:
    """Maintains the agent's session with the leader, and reconnects whenever it ends.

    Args:
        node_id: this node's ID.
        managers: the managers to try.
        dial: returns a lazily connected channel to the manager at an address. The caller closes it.
        describe: returns the node's current description.
        reporter: provides the task statuses to send.
        worker: receives assignments.
        calls: handles short calls.
        relay: serves streaming calls.
        handler: receives updates about the node and the managers.
        applied: waits until the network reflects an assignment set that needs confirmation, and returns its ID.
        traffic: counts the requests to routes.
        cpu: measures the tasks that are autoscaled by CPU usage.
        leases: renews the leases of the node's volumes over the session.
        firewall_changes: returns how often the host's firewall rules have changed.
    """

    def __init__(
        self,
        *,
        node_id: str,
        managers: ManagerQueue,
        dial: Callable[[str], grpc.aio.Channel],
        describe: Callable[[], objects.NodeDescription],
        reporter: StatusReporter,
        worker: Worker,
        calls: NodeCallHandler,
        relay: RelayServer,
        handler: SessionHandler,
        applied: Callable[[], Awaitable[str]],
        traffic: TrafficCounter | None = None,
        cpu: CpuMeter | None = None,
        leases: NodeLeases | None = None,
        firewall_changes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._node_id = node_id
        self._managers = managers
        self._dial = dial
        self._channel: grpc.aio.Channel | None = None
        self._describe = describe
        self._reporter = reporter
        self._worker = worker
        self._calls = calls
        self._relay = relay
        self._handler = handler
        self._applied = applied
        self._traffic = traffic
        self._cpu = cpu
        self._leases = leases
        self._firewall_changes = firewall_changes
        self._measured_task_ids: Sequence[str] = ()
        self._timing = SessionTiming()
        self._description_changed = asyncio.Event()
        self._heard_at_s = 0.0
        #: Set when the time at which the next heartbeat is due may have changed.
        self._heartbeat_news = asyncio.Event()
        #: When the last session ended, or, if it timed out, when the leader's last message arrived. None before the
        #: first session.
        self._lost_at_s: float | None = None
        self._reconnect_requested = asyncio.Event()
        self._outdated = asyncio.Event()
        self._stop_reason = objects.NODE_STOP_REASON_NONE
        self._initial_description = objects.NodeDescription()
        self._closing = asyncio.Event()
        self._closed = asyncio.Event()
        self.status = SessionStatus()

    def resend_description(self) -> None:
        """Has the node's description sent to the leader now if it has changed, instead of at the next refresh."""
        self._description_changed.set()

    def reconnect_now(self) -> None:
        """Makes the agent reconnect without waiting for its backoff. During an attempt, the next backoff is skipped."""
        self._reconnect_requested.set()

    def replace_after(self, delay_s: float) -> None:
        """Ends the current session after `delay_s`, so that the agent reconnects with the node's latest certificate.

        It has no effect if that session has already ended by then.
        """
        asyncio.get_running_loop().call_later(delay_s, self._outdated.set)

    @property
    def is_usable(self) -> bool:
        """Whether the agent has a session with the leader that is not about to be replaced for a new certificate."""
        return self.status.connected and not self._outdated.is_set()

    def announce_stop(self, reason: objects.NodeStopReason.ValueType) -> None:
        """Notifies this leader, and every later one, that the node is about to stop all its tasks."""
        self._stop_reason = reason
        self.resend_description()
        self.reconnect_now()

    def _description(self) -> objects.NodeDescription:
        description = objects.NodeDescription(stop_reason=self._stop_reason)
        description.MergeFrom(self._describe())
        return description

    async def close(self) -> None:
        """Notifies the manager that this daemon exits, waits briefly for delivery, and stops reconnecting.

        Without a session, the manager eventually marks the node down, as it would after a crash.
        """
        self._closing.set()
        if self.status.connected:
            await wait_for_event(self._closed, CLOSE_TIMEOUT_S)

    async def run(self) -> None:
        """Connects to the leader, and reconnects with a backoff whenever the session ends, until `close`.

        A redirect to the leader is followed without the backoff.
        """
        await self._run_sessions()
        self._closed.set()

    async def _run_sessions(self) -> None:
        loop = asyncio.get_running_loop()
        redirected = 0
        while not self._closing.is_set():
            started_at = loop.time()
            address = self._managers.next()
            leader = ""
            jitter_s = 0.0
            # A reconnect request that arrives during this attempt applies to the next attempt.
            self._reconnect_requested.clear()
            try:
                with CancellationGuard():
                    await self._run_session(address)
            except _SessionBroken as broken:
                self.status.last_error = str(broken)
                leader = broken.leader
            finally:
                if self.status.connected:
                    self.status.connected = False
                    jitter_s = self._timing.jitter_s()
                    self._reporter.session_ended()
                    self._worker.session_lost()
            log.info("session.ended", manager=address, why=self.status.last_error, leader=leader or "unknown")
            if self._closing.is_set():
                return
            if self._outdated.is_set():  # The session ended for a new certificate, so the manager has not failed.
                await self._back_off(jitter_s)
                continue
            is_redirect = leader not in ("", address)
            if is_redirect and redirected < MAX_REDIRECTS:
                redirected += 1
                self._managers.set_leader(leader)
                await self._back_off(jitter_s)  # Add jitter, because a leadership transfer redirects all nodes at once.
                continue
            redirected = 0
            self._managers.mark_failed(address)
            if await self._back_off(self._timing.next_backoff_s(loop.time() - started_at)):
                self._timing.reset_backoff()

    async def _back_off(self, timeout_s: float) -> bool:
        """Waits for `timeout_s` before the next attempt. Returns True if `reconnect_now` cut the wait short."""
        await wait_for_event(self._reconnect_requested, timeout_s)
        return self._reconnect_requested.is_set()

    @property
    def channel(self) -> grpc.aio.Channel | None:
        """The channel to the session's manager, or None without a session."""
        return self._channel

    async def _run_session(self, address: str) -> None:
        self._outdated = asyncio.Event()
        try:
            channel = self._dial(address)
        except OrchError as error:
            raise _SessionBroken(str(error)) from error  # For example, an expired certificate.
        stream = dispatcher_pb2_grpc.DispatcherStub(channel).Attach(None)
        broken: _SessionBroken | None = None
        try:
            await self._attach(stream)
            self._channel = channel
            await self._serve(stream, channel)
        except* (grpc.aio.AioRpcError, AssignmentSequenceError, _SessionBroken) as errors:
            # An exception raised in this block would be wrapped in a group and crash the daemon.
            broken = _SessionBroken(_reason(errors), _leader(errors))
        finally:
            self._channel = None
            stream.cancel()
        if broken is not None:
            raise broken

    async def _attach(self, stream: _Stream) -> None:
        loop = asyncio.get_running_loop()
        self._initial_description = self._description()
        detached_for_ms = 0  # 0 means that the node has not had a session yet.
        if self._lost_at_s is not None:
            detached_for_ms = 1 + round((loop.time() - self._lost_at_s) * 1000)
        opening = dispatcher.SessionOpen(
            node_id=self._node_id,
            description=self._initial_description,
            highest_term=self.status.highest_term,
            version=VERSION,
            running_tasks=self._worker.running_task_ids(),
            detached_for_ms=detached_for_ms,
            topic_digests=self._worker.topic_digests(),
        )
        wait_s = self._timing.attach_wait_s(is_connected=False)
        try:
            async with asyncio.timeout(wait_s):
                await stream.write(dispatcher.AgentMessage(open=opening))
            wait_s = self._timing.attach_wait_s(is_connected=True)
            async with asyncio.timeout(wait_s):
                first = await stream.read()
        except TimeoutError as error:
            self._timing.attach_timed_out()
            raise _SessionBroken(f"the manager did not respond within {wait_s:.3g} s") from error
        if isinstance(first, dispatcher.ManagerMessage) and first.WhichOneof("message") == "end":
            self._handle_end(first.end)
        if not isinstance(first, dispatcher.ManagerMessage) or first.WhichOneof("message") != "opened":
            raise _SessionBroken("the manager did not open the session")
        self._check_term(first.term)
        self._timing.session_opened(first.term)
        self._timing.update(first.opened.heartbeat_period_ms, first.opened.nodes, loop.time())
        self.status.connected = True
        self.status.sessions += 1
        log.info("session.opened", session=first.opened.session_id, term=first.term)
        self._handler.session_opened(first.opened)

    def _handle_end(self, end: dispatcher.SessionEnd) -> None:
        self._timing.guess_size(end.nodes)
        self._handler.managers_changed(end.managers)
        raise _SessionBroken(end.reason or "the manager ended the session", end.leader_address)

    async def _serve(self, stream: _Stream, channel: grpc.aio.Channel) -> None:
        loop = asyncio.get_running_loop()
        self._heard_at_s = loop.time()
        try:
            async with asyncio.timeout(None) as silence:
                await self._exchange(stream, channel, silence)
        except TimeoutError as error:
            raise _SessionBroken(f"no message from the manager for {loop.time() - self._heard_at_s:.1f} s") from error
        finally:
            self._lost_at_s = self._heard_at_s if silence.expired() else loop.time()

    async def _exchange(self, stream: _Stream, channel: grpc.aio.Channel, silence: asyncio.Timeout) -> None:  # noqa: PLR0912 -- one case for each message
        outgoing: asyncio.Queue[dispatcher.AgentMessage] = asyncio.Queue(MAX_OUTGOING)
        async with TaskGroup() as group:
            group.create_task(self._send(stream, outgoing))
            group.create_task(self._send_heartbeats(outgoing, silence))
            group.create_task(self._send_statuses(outgoing))
            group.create_task(self._send_descriptions(outgoing))
            group.create_task(self._send_applied(outgoing))
            group.create_task(self._send_leaving(outgoing))
            group.create_task(self._end_when_outdated())
            if self._leases is not None:
                group.create_task(self._leases.renew(partial(self._send_lease_request, outgoing, silence)))
            if self._traffic is not None:
                group.create_task(_send_queued(self._traffic, outgoing))
            while True:
                message = await stream.read()
                if not isinstance(message, dispatcher.ManagerMessage):
                    raise _SessionBroken("the manager ended the session")
                self._check_term(message.term)
                self._heard_at_s = asyncio.get_running_loop().time()
                silence.reschedule(None)
                match message.WhichOneof("message"):
                    case "assignments":
                        if batch := message.assignments.acknowledged_batch:
                            self._reporter.acknowledged(batch)
                        self._worker.apply_assignments(message.assignments)
                    case "status_ack":
                        self._reporter.acknowledged(message.status_ack.batch)
                    case "traffic_drained":
                        self._worker.mark_drained(message.traffic_drained)
                    case "heartbeat":
                        self._handle_heartbeat_ack(message.heartbeat)
                    case "leases" if self._leases is not None:
                        self._leases.receive(message.leases)
                    case "call":
                        group.create_task(self._handle_call(message.call, outgoing))
                    case "relay":
                        group.create_task(self._relay.serve(message.relay.relay_id, channel))
                    case "relay_abandoned":
                        self._relay.abandon(message.relay_abandoned.relay_id)
                    case "node":
                        self._handler.node_changed(message.node)
                    case "network_checked":
                        self._handler.network_checked(message.network_checked)
                    case "end":
                        self._handle_end(message.end)

    def _handle_heartbeat_ack(self, ack: dispatcher.HeartbeatAck) -> None:
        # The leader also sends an unsolicited acknowledgement when the period or the managers change.
        is_answer = ack.sequence > 0
        self._timing.update(ack.period_ms, ack.nodes, self._heard_at_s, is_answer=is_answer)
        self._heartbeat_news.set()
        if is_answer:
            self._measured_task_ids = ack.measured_task_ids
        self._worker.leader_reports(cannot_write=ack.cannot_write)
        self._handler.managers_changed(ack.managers)

    def _check_term(self, term: int) -> None:
        if term < self.status.highest_term:
            raise _SessionBroken(
                f"the manager is in term {term}, but this node has already seen term {self.status.highest_term}"
            )
        self.status.highest_term = term

    async def _send(self, stream: _Stream, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        with suppress(asyncio.InvalidStateError):  # The call has ended, and the reader is about to learn why.
            while True:
                await stream.write(await outgoing.get())

    async def _send_heartbeats(
        self, outgoing: asyncio.Queue[dispatcher.AgentMessage], silence: asyncio.Timeout
    ) -> None:
        """Sends heartbeats to the leader periodically, with the counts of requests and the CPU usage of tasks.

        A heartbeat is sent on time even if HAProxy or the supervisor is slow to provide those counters. Each heartbeat
        arms the `silence` timeout, which ends the session if the leader does not answer.
        """
        loop = asyncio.get_running_loop()
        counting: asyncio.Task[dispatcher.Heartbeat] | None = None
        async with TaskGroup() as group:
            for sequence in itertools.count(1):
                await self._until_heartbeat_due(counting)
                if counting is None:
                    counting = group.create_task(self._measure())
                await asyncio.wait([counting], timeout=TRAFFIC_WAIT_S)
                if counting.done():
                    heartbeat = counting.result()
                    counting = None
                else:
                    heartbeat = dispatcher.Heartbeat()
                    counting.add_done_callback(lambda _: self._heartbeat_news.set())
                give_up_s = self._timing.heartbeat_sent(loop.time())
                if silence.when() is None:  # The oldest unanswered heartbeat sets the deadline.
                    silence.reschedule(give_up_s)
                heartbeat.sequence = sequence
                heartbeat.firewall_changes = self._firewall_changes()
                await outgoing.put(dispatcher.AgentMessage(heartbeat=heartbeat))

    async def _send_lease_request(
        self, outgoing: asyncio.Queue[dispatcher.AgentMessage], silence: asyncio.Timeout, asked: dispatcher.LeaseRequest
    ) -> None:
        """Sends a lease request, and arms the `silence` timeout as a heartbeat does.

        The node must find the successor of a silent leader before its leases expire, however rare its heartbeats are.
        """
        if silence.when() is None:
            silence.reschedule(self._timing.answer_deadline_s(asyncio.get_running_loop().time()))
        await outgoing.put(dispatcher.AgentMessage(leases=asked))

    async def _until_heartbeat_due(self, late_counters: asyncio.Task[dispatcher.Heartbeat] | None) -> None:
        """Waits until the next heartbeat is due, or until the counters that missed the last heartbeat are ready."""
        with suppress(TimeoutError):
            while late_counters is None or not late_counters.done():
                self._heartbeat_news.clear()
                async with asyncio.timeout_at(self._timing.heartbeat_due_s):
                    await self._heartbeat_news.wait()

    async def _measure(self) -> dispatcher.Heartbeat:
        traffic = cpu = None
        with FaultBoundary("route counters"):
            traffic = await self._traffic.report() if self._traffic else None
        with FaultBoundary("CPU usage"):
            cpu = await self._cpu.report(self._measured_task_ids) if self._cpu else None
        return dispatcher.Heartbeat(traffic=traffic, cpu=cpu)

    async def _send_statuses(self, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        while True:
            await outgoing.put(dispatcher.AgentMessage(statuses=await self._reporter.next_batch()))

    async def _send_descriptions(self, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        last = self._initial_description
        while True:
            await wait_for_event(self._description_changed, defaults.DESCRIPTION_REFRESH_MS / 1000)
            self._description_changed.clear()
            now = self._description()
            if now != last:
                await outgoing.put(dispatcher.AgentMessage(description=now))
                last = now

    async def _send_applied(self, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        while True:
            applied = dispatcher.Applied(assignments=await self._applied())
            await outgoing.put(dispatcher.AgentMessage(applied=applied))

    async def _send_leaving(self, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        await self._closing.wait()
        await outgoing.put(dispatcher.AgentMessage(leaving=dispatcher.Leaving(reason=self._stop_reason)))

    async def _end_when_outdated(self) -> None:
        await self._outdated.wait()
        # While closing, keep this session: no later session would tell the leader that the node is leaving.
        if not self._closing.is_set():
            raise _SessionBroken("the node has a new certificate")

    async def _handle_call(self, call: node_calls.NodeCall, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
        message = dispatcher.AgentMessage(call_result=await self._calls.handle(call))
        # Sending a response that the manager refuses would end the session.
        if reason := await _refusal_reason(message):
            error = node_calls.CallError(code="RESOURCE_EXHAUSTED", message=reason)
            message.call_result.CopyFrom(node_calls.NodeCallResult(call_id=call.call_id, error=error))
        await outgoing.put(message)


async def _send_queued(traffic: TrafficCounter, outgoing: asyncio.Queue[dispatcher.AgentMessage]) -> None:
    while True:
        await outgoing.put(dispatcher.AgentMessage(requests_queued=await traffic.next_queued()))


async def _refusal_reason(message: dispatcher.AgentMessage) -> str:
    """Returns why the manager would refuse a call's response for exceeding a request limit, or an empty string."""
    data = message.SerializeToString()
    if len(data) > defaults.REQUEST_BYTES:
        return f"the node's response has {len(data)} bytes and the limit is {defaults.REQUEST_BYTES} bytes"
    try:
        await parse_request("Dispatcher/Attach", dispatcher.AgentMessage, data)
    except InvalidArgument as error:
        return f"the node's response exceeds a limit ({error.why}); remove unused images and volumes"
    return ""


class _SessionBroken(Exception):  # noqa: N818 -- named for the condition
    """Raised when the session ends or cannot be opened. `leader` is the leader's address, if the manager gave it."""

    def __init__(self, reason: str, leader: str = "") -> None:
        super().__init__(reason)
        self.leader = leader


def _leader(errors: BaseExceptionGroup) -> str:
    for error in errors.exceptions:
        if isinstance(error, BaseExceptionGroup) and (leader := _leader(error)):
            return leader
        if isinstance(error, _SessionBroken) and error.leader:
            return error.leader
    return ""


def _is_untrusted(error: grpc.aio.AioRpcError) -> bool:
    """Returns whether a gRPC error means that this node does not trust the manager's certificate.

    gRPC shows this only in the error text of its TLS library.
    """
    return "CERTIFICATE_VERIFY_FAILED" in (error.details() or "")


def _reason(errors: BaseExceptionGroup) -> str:
    reasons = []
    for error in errors.exceptions:
        if isinstance(error, BaseExceptionGroup):
            reasons.append(_reason(error))
        elif isinstance(error, grpc.aio.AioRpcError) and _is_untrusted(error):
            reasons.append(
                f"this node does not trust the manager's certificate ({error.details()}); if the cluster was "
                f"restored from a backup that is older than a root CA rotation, {REJOIN}"
            )
        elif isinstance(error, grpc.aio.AioRpcError):
            lines = (error.details() or error.code().name).splitlines()
            reasons.append("; ".join(line.strip() for line in lines))
        else:
            reasons.append(str(error))
    return "; ".join(dict.fromkeys(reasons))
