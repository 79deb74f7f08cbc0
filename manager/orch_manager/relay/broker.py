"""Matches callers that need a stream to a node with the streams that agents open."""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc.aio

from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.session import CHECK_NODE_ADVICE, AgentSession
from orch_manager.state.volumes.copies import node_name
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ManagerMessage, RelayDirective, RelayDown
from orch_proto.node_pb2 import CallError, RelayCall, RelayInput, RelayOutput
from orch_proto.objects_pb2 import NODE_STATE_READY, Node
from orch_rpc.authorization import current_call
from orch_rpc.callers import Caller
from orch_rpc.errors import InvalidArgument, NotFound, ResourceExhausted, Unavailable
from orch_rpc.servers import END_OF_STREAM
from orch_support import loggers
from orch_support.fair_share import FairPermits
from orch_support.waiting import run_unless

_log = loggers.get("relay")
#: The frames buffered in each direction, in addition to what gRPC buffers. A full queue applies backpressure.
_QUEUE_FRAMES: Final = 2
#: The limit on concurrent relays, plus `_RELAYS_PER_NODE` for each node, because reading a service's logs takes one
#: relay per node.
_MAX_RELAYS: Final = 500
_RELAYS_PER_NODE: Final = 4
_OPEN_TIMEOUT_S: Final = defaults.NODE_STREAM_WAIT_MS / 1000
_HELLO_TIMEOUT_S: Final = defaults.NODE_CALL_TIMEOUT_MS / 1000
_POLL_S: Final = 0.2
type _Context = Any


class Relay:
    """One relayed stream between a caller and a node, with a bounded queue of frames in each direction.

    The caller uses `send` and `outputs`. The broker uses the other methods, for the node's side.
    """

    def __init__(self, relay_id: str, call: RelayCall, session: AgentSession) -> None:
        self.relay_id = relay_id
        #: Set when the node's session closes. The agent ends its relays with its session, so there is no need to wait
        #: for a keepalive to fail.
        self.session_closed = session.is_closed
        self.node_id = session.node_id
        self.call = call
        #: The last output if the stream breaks. It comes from the broker, and not from the node.
        self.interruption = CallError(
            code="UNAVAILABLE", message=f"the stream to node {session.node_name} was interrupted"
        )
        self.opened = asyncio.Event()
        self.done = asyncio.Event()
        #: Whether the command is killed when the caller is gone, even if it was meant to outlive the caller.
        self.kills_command = False
        #: Whether the node has ended the call with a result or an error.
        self.is_answered = False
        self._down: asyncio.Queue[RelayDown] = asyncio.Queue(maxsize=_QUEUE_FRAMES)
        self._up: asyncio.Queue[RelayOutput] = asyncio.Queue(maxsize=_QUEUE_FRAMES)

    async def send(self, message: RelayInput) -> None:
        """Sends a frame to the node, or drops it if the stream has closed."""
        frame = RelayDown(input=message)
        if not self.done.is_set():
            await _put_unless(self._down, frame, self.done)

    async def outputs(self) -> AsyncIterator[RelayOutput]:
        """Yields the node's output, up to and including its result or error."""
        while True:
            output = await self._up.get()
            yield output
            if output.WhichOneof("output") in ("result", "error"):
                return

    # ---- the node's side -----------------------------------------------------------------------------

    async def next_input(self) -> RelayDown:
        """Waits for the next frame that the caller has sent, and returns it to be written to the node."""
        return await self._down.get()

    async def put_output(self, output: RelayOutput) -> None:
        """Queues a frame from the node for the caller. Waits while the queue is full, unless the caller has gone."""
        self.is_answered |= output.WhichOneof("output") in ("result", "error")
        await _put_unless(self._up, output, self.done)

    async def ended(self, error: CallError) -> None:
        """Tells the caller that the node's stream has ended. The caller sees `error` unless the node has answered."""
        await _put_unless(self._up, RelayOutput(error=error), self.done)


async def _put_unless[Frame](queue: asyncio.Queue[Frame], item: Frame, over: asyncio.Event) -> None:
    """Puts an item into a queue, waiting for room if necessary. Gives up if `over` is set during the wait."""
    if not queue.full():
        queue.put_nowait(item)
        return
    putting = asyncio.ensure_future(queue.put(item))
    leaving = asyncio.ensure_future(over.wait())
    try:
        await asyncio.wait((putting, leaving), return_when=asyncio.FIRST_COMPLETED)
    finally:
        putting.cancel()
        leaving.cancel()


class RelayBroker:
    """Sets up relayed streams to nodes: asks an agent to open a stream, and connects it to the waiting caller.

    The request travels over the agent's session, and the agent answers by calling `Relay.Open`.

    Args:
        registry: the agents' sessions.
        is_revoked: returns whether a caller's certificate is no longer valid.
    """

    def __init__(self, registry: SessionRegistry, is_revoked: Callable[[Caller], bool] = lambda _: False) -> None:
        self._is_revoked = is_revoked
        self._registry = registry
        self._relays: dict[str, Relay] = {}
        self._permits = FairPermits(_MAX_RELAYS)

    def is_awaited(self, node_id: str) -> bool:
        """Returns whether a node counts as ready but has not connected to this leader yet."""
        node = self._registry.store.get(Node, node_id)
        return node is not None and node.status.state == NODE_STATE_READY and node_id not in self._registry.sessions

    async def wait_for(self, node_id: str) -> None:
        """Waits until a node that counts as ready has connected to this leader, or is marked down."""
        while self.is_awaited(node_id):  # noqa: ASYNC110 -- both events have their own time limits
            await asyncio.sleep(_POLL_S)

    @asynccontextmanager
    async def open(self, node_id: str, call: RelayCall) -> AsyncIterator[Relay]:
        """Opens a stream to a node for one call. Leaving the context cancels the call on the node.

        A busy node may first have to work through the calls of other users. So the wait is long, and it is the session
        that tells whether the node is dead.

        Raises:
            Unavailable: the node is not attached, disconnects, or does not open the stream in time.
            ResourceExhausted: too many relays are open.
        """
        await self._registry.wait_for_agents(node_id)
        session = self._registry.sessions.get(node_id)
        what = f"cannot reach node {session.node_name if session else node_name(self._registry.store, node_id)}"
        if session is None:
            raise Unavailable(what, "its agent is not attached", CHECK_NODE_ADVICE)
        caller = current_call().caller
        call.client = caller.share
        refusal = ResourceExhausted(what, "too many streams are open", "close some")
        self._permits.limit = _MAX_RELAYS + _RELAYS_PER_NODE * len(self._registry.sessions)
        with self._permits.acquire(call.client, refusal):
            relay = Relay(self._registry.ids.new(), call, session)
            self._relays[relay.relay_id] = relay
            try:
                session.send(ManagerMessage(relay=RelayDirective(relay_id=relay.relay_id)))
                try:
                    async with asyncio.timeout(_OPEN_TIMEOUT_S):
                        await run_unless(relay.opened.wait(), session.is_closed.wait())
                except TimeoutError as error:
                    reason = f"its agent did not open a stream in {_OPEN_TIMEOUT_S:g} s"
                    raise Unavailable(what, reason, CHECK_NODE_ADVICE) from error
                if not relay.opened.is_set():
                    raise Unavailable(what, "its agent disconnected", CHECK_NODE_ADVICE)
                yield relay
            finally:
                relay.kills_command = (call.exec.interactive or call.exec.tty) and self._is_revoked(caller)
                relay.done.set()
                if not relay.is_answered:  # The node may not be reading the stream, so its session says this too.
                    session.send(ManagerMessage(relay_abandoned=RelayDirective(relay_id=relay.relay_id)))
                self._relays.pop(relay.relay_id, None)

    async def serve(self, request_iterator: Any, context: _Context) -> None:
        """Connects a stream that an agent has opened to its waiting caller, and pipes frames until one side ends.

        The protocol is defined in dispatcher.proto.
        """
        del request_iterator  # read through the context
        try:
            async with asyncio.timeout(_HELLO_TIMEOUT_S):
                first = await context.read()
        except TimeoutError as error:
            raise InvalidArgument("cannot open a relay", "no message arrived in time") from error
        if first is END_OF_STREAM or first.WhichOneof("message") != "hello":
            raise InvalidArgument("cannot open a relay", "the first message must be `hello`")
        current_call().require_node(first.hello.node_id)
        relay = self._relays.get(first.hello.relay_id)
        if relay is None or relay.node_id != first.hello.node_id or relay.opened.is_set():
            raise NotFound(
                "cannot open a relay", f"unknown relay {first.hello.relay_id}", "the caller has disconnected"
            )
        relay.opened.set()
        caller_gone = asyncio.create_task(relay.done.wait(), name="relay-done")
        session_gone = asyncio.create_task(relay.session_closed.wait(), name="relay-session")
        pumps: list[asyncio.Task[Any]] = [caller_gone, session_gone]
        try:
            await context.write(RelayDown(call=relay.call))
            upward = asyncio.create_task(self._pump_up(relay, context), name="relay-up")
            pumps += [upward, asyncio.create_task(self._pump_down(relay, context), name="relay-down")]
            await asyncio.wait((upward, caller_gone, session_gone), return_when=asyncio.FIRST_COMPLETED)
            if relay.done.is_set() and not upward.done():
                if relay.kills_command:
                    await context.write(RelayDown(input=RelayInput(signal=signal.SIGKILL)))
                await context.write(RelayDown(input=RelayInput(cancel=True)))
        # gRPC raises InternalError if an input frame is still being written.
        except grpc.aio.UsageError, grpc.aio.InternalError:
            _log.debug("relay.stream_closed", node=relay.node_id)
        finally:
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
            if not relay.done.is_set():
                await relay.ended(relay.interruption)

    @staticmethod
    async def _pump_up(relay: Relay, context: _Context) -> None:
        while True:
            message = await context.read()
            if message is END_OF_STREAM:
                return
            if message.WhichOneof("message") == "output":
                await relay.put_output(message.output)

    @staticmethod
    async def _pump_down(relay: Relay, context: _Context) -> None:
        while True:
            await context.write(await relay.next_input())
