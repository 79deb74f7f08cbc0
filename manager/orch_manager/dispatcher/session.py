"""The state of one agent's stream: outgoing messages, assignments and pending calls."""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final

from orch_manager.dispatcher.assignments import NodeAssignments
from orch_manager.dispatcher.clones import Origin
from orch_proto.dispatcher_pb2 import ManagerMessage, SessionEnd, TrafficDrained
from orch_proto.node_pb2 import NodeCall, NodeCallResult
from orch_proto.objects_pb2 import NodeDescription
from orch_rpc.batching import by_size
from orch_rpc.errors import Cancelled, ResourceExhausted, Unavailable

#: The session is closed if an agent leaves this many messages unread.
_OUTBOX_MESSAGES: Final = 1_000
#: The limit on concurrent calls to one node.
_OPEN_CALLS: Final = 100
_DRAINED_BATCH_ITEMS: Final = 1_000
CHECK_NODE_ADVICE: Final = "check its power, its network and orchd, and try again when `orch node ls` shows it as ready"


class AgentSession:
    """The leader's state for one attached agent: its outgoing messages, its assignments and the calls that it owes.

    Args:
        session_id: unique to each stream.
        node_id: the agent's node.
        node_name: what errors call that node.
        assignments: tracks what the agent has been sent.
    """

    def __init__(self, session_id: str, node_id: str, node_name: str, assignments: NodeAssignments) -> None:
        self.session_id = session_id
        self.node_id = node_id
        self.node_name = node_name
        self.assignments = assignments
        self.origin = Origin()
        #: Whether the node's daemon has announced that it will exit and leave its tasks running.
        self.expects_restart = False
        #: The count of changes to the host's firewall in the agent's last heartbeat.
        self.firewall_changes = 0
        #: Whether the agent has yet to be sent the result of a network check.
        self.awaits_network_check = True
        self.wake = asyncio.Event()
        self.assignments_dirty = False
        #: The number of the status batch that will be acknowledged with the next assignment set, or 0.
        self.batch_to_acknowledge = 0
        self.heartbeat_ack_dirty = False
        #: The node's description and source address, if writing them to the datastore failed. Each heartbeat retries
        #: the write.
        self.unwritten: tuple[NodeDescription, str] | None = None
        self.end_reason: SessionEnd | None = None
        self._outbox: deque[ManagerMessage] = deque()
        self.has_ended = asyncio.Event()
        self.is_closed = asyncio.Event()
        #: The IDs of the drained tasks that the agent has not been told about yet, grouped by `TrafficDrained.at_once`.
        self._drained: dict[bool, dict[str, None]] = {}
        self._calls: dict[str, asyncio.Future[NodeCallResult]] = {}

    def send(self, message: ManagerMessage) -> None:
        """Queues a message for the agent, or ends the session if the queue is full."""
        if len(self._outbox) >= _OUTBOX_MESSAGES:
            self.end("the agent is not reading its messages", reconnect=True)
            return
        self._outbox.append(message)
        self.wake.set()

    def has_unsent_answer(self) -> bool:
        """Returns whether the answer to one of the agent's lease requests is still waiting in the outgoing queue."""
        return any(message.HasField("leases") and not message.leases.is_prompt for message in self._outbox)

    def end(self, reason: str, *, reconnect: bool) -> None:
        """Ends the session: the sender tells the agent the reason and whether to reconnect, and then closes the stream.

        If this is called several times, the first reason is used.
        """
        if self.end_reason is None:
            self.end_reason = SessionEnd(reason=reason, reconnect=reconnect)
        self.has_ended.set()
        self.wake.set()

    def mark_assignments(self) -> None:
        """Wakes the session's sender to send the agent any assignments that have changed."""
        self.assignments_dirty = True
        self.wake.set()

    def mark_heartbeat_ack(self) -> None:
        """Wakes the sender to send the agent the heartbeat period and the list of managers straight away.

        A change to either cannot wait for the next heartbeat. An agent that keeps a longer period misses its deadline,
        and an agent with an old list may know no other manager when the leader dies.
        """
        self.heartbeat_ack_dirty = True
        self.wake.set()

    def refuse_tasks(self, task_ids: Iterable[str]) -> None:
        """Tells the agent to remove replacement tasks that it created while offline, and the leader rejected."""
        for task_id in task_ids:
            self.assignments.refuse(task_id)
            self.mark_assignments()

    def note_drained(self, task_id: str, *, at_once: bool) -> None:
        """Queues a notice to the agent that a task gets no new connections any more, and so may stop.

        With `at_once`, the agent does not wait for open connections either. This does not wake the sender.
        """
        self._drained.setdefault(at_once, {})[task_id] = None

    def take_outbox(self) -> list[ManagerMessage]:
        """Removes and returns the messages queued for the agent, followed by the notices about drained tasks."""
        messages = list(self._outbox)
        self._outbox.clear()
        while self._drained:
            at_once, task_ids = self._drained.popitem()
            parts = by_size(task_ids, lambda _: 1, _DRAINED_BATCH_ITEMS)
            messages += (ManagerMessage(traffic_drained=TrafficDrained(task_ids=ids, at_once=at_once)) for ids in parts)
        return messages

    async def call(self, call: NodeCall, timeout_s: float) -> NodeCallResult:
        """Sends a request to the agent and waits for the result.

        Raises:
            Unavailable: the request timed out, or the agent disconnected.
            ResourceExhausted: too many requests are in progress.
        """
        if len(self._calls) >= _OPEN_CALLS:
            raise ResourceExhausted(
                f"cannot query node {self.node_name}", f"{_OPEN_CALLS} requests are in progress", "try again"
            )
        response: asyncio.Future[NodeCallResult] = asyncio.get_running_loop().create_future()
        self._calls[call.call_id] = response
        try:
            self.send(ManagerMessage(call=call))
            async with asyncio.timeout(timeout_s):
                return await response
        except TimeoutError as error:
            reason = f"no response within {timeout_s:g} s"
            raise Unavailable(f"cannot query node {self.node_name}", reason, CHECK_NODE_ADVICE) from error
        finally:
            self._calls.pop(call.call_id, None)

    def set_result(self, result: NodeCallResult) -> None:
        """Passes the agent's result to the `call` that waits for it.

        A result that arrives after the timeout is dropped.
        """
        response = self._calls.get(result.call_id)
        if response is not None and not response.done():
            response.set_result(result)

    def closed(self) -> None:
        """Marks the session as closed, and fails all pending calls to the agent with `Unavailable`."""
        self.is_closed.set()
        for response in self._calls.values():
            if not response.done():
                response.set_exception(
                    Unavailable(f"cannot query node {self.node_name}", "its agent disconnected", CHECK_NODE_ADVICE)
                )
        self._calls.clear()


def ended_error(session: AgentSession) -> Cancelled:
    """Returns the `Cancelled` error that the sender raises to close an ended session's stream, with the reason."""
    reason = session.end_reason.reason if session.end_reason is not None else "closed"
    return Cancelled(f"session of node {session.node_id} ended", reason)
