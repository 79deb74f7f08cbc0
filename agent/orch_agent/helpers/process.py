"""Starts helper processes within their limits, exchanges messages with them, and turns their failures into errors.

This is the agent's side of `orch_support.helper_protocol`, and the only way to start a helper (decision 127). A helper
handles a user's data, so nothing that it sends is trusted: the size and type of each message are checked.
"""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from orch_agent.errors import HelperDied, HelperTimedOut, RelayFailed
from orch_agent.helpers.forking import FORK_SERVER, IDLE_TIMEOUT_S
from orch_agent.helpers.owners import CLUSTER, HELPER_CGROUPS, Owner, Placement
from orch_agent.host.processes import describe_exit
from orch_proto import defaults
from orch_support.helper_protocol import STOP_GRACE_S, Crashed, Done, Failure, Fork, Message, decode, encode
from orch_support.units import format_duration_ms, format_size_bytes
from orch_support.waiting import run_unless

#: The deadline of a helper that answers a call, and of one that streams data, in seconds without progress.
CALL_TIMEOUT_S: Final = defaults.DISK_CALL_TIMEOUT_MS / 1000
STREAM_TIMEOUT_S: Final = defaults.HELPER_STALL_MS / 1000
_EXIT_WAIT_S: Final = 2 * STOP_GRACE_S
#: How long the fork server stays after periodic work. It covers the other checks of the same pass.
_PERIODIC_STAY_S: Final = 3.0
#: Limits the concurrent `call_helper` calls of each client.
_turns: Final[WeakValueDictionary[str, asyncio.Semaphore]] = WeakValueDictionary()


class Helper:
    """A running helper process. Messages go through `send` and `receive`, and bulk data through `write` and `read`.

    Each of these counts as progress, and so restarts the helper's deadline.
    """

    def __init__(self, name: str, placement: Placement, timeout_s: float) -> None:
        self._name = name
        self._placement = placement
        self._oom_kills = placement.oom_kills()
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._progressed_at_s = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._timed_out: asyncio.Future[HelperTimedOut] = self._loop.create_future()
        #: The helper's process ID, or 0 until the fork server has reported it.
        self.pid = 0

    async def _connect(self, ours: ExitStack, theirs: ExitStack) -> list[int]:
        """Creates the helper's sockets and pipes. Returns its ends: control, messages, standard input and output."""
        control, self._control, far_control = await _socket(ours, theirs, defaults.RELAY_CHUNK_BYTES)
        self._messages, self._requests, far_messages = await _socket(ours, theirs, defaults.MESSAGE_BYTES)
        #: The helper's standard output. Unlike `read`, using it directly does not count as progress.
        self.output, far_output = await open_output_pipe(ours, theirs)
        far_input, near_input = os.pipe()
        theirs.callback(os.close, far_input)
        reader = asyncio.StreamReader()
        transport, protocol = await self._loop.connect_write_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(near_input, "wb", buffering=0)
        )
        self._input = asyncio.StreamWriter(transport, protocol, reader, self._loop)
        ours.callback(self._abort_input)
        self._exit = asyncio.create_task(self._follow(control), name="helper-exit")
        ours.callback(self._exit.cancel)
        ours.callback(self._cancel_timer)
        self._check_deadline()
        return [far_control, far_messages, far_input, far_output]

    async def _follow(self, control: asyncio.StreamReader) -> int | None:
        with suppress(ValueError, ConnectionError):
            self.pid = int(await control.readline())
            return int(await control.readline())
        return None

    def send(self, message: Message) -> None:
        """Sends a message to the helper without waiting. If the helper has died, the next `receive` raises an error."""
        self.note_progress()
        self._requests.write(encode(message))

    async def receive(self, expected: Any) -> Any:
        """Waits for the helper's next message and returns it. `expected` is a message class, or a union of them.

        Raises:
            RelayFailed: the helper has reported a failure, or has exceeded one of its limits.
            HelperDied: the helper has exited, or sent an unexpected message.
        """
        try:
            message = decode(await self._messages.readuntil(b"\n"), expected | Failure | Crashed)
        except asyncio.IncompleteReadError, ConnectionError:
            status = await self.exit_status()
            raise HelperDied(f"{self._name} {describe_exit(status)} without a result") from None
        except asyncio.LimitOverrunError:
            why = f"the answer of {self._name} is larger than the limit of {format_size_bytes(defaults.MESSAGE_BYTES)}"
            raise RelayFailed("RESOURCE_EXHAUSTED", why) from None
        except ValueError as error:
            raise HelperDied(f"{self._name} sent an invalid message: {error}") from error
        self.note_progress()
        if isinstance(message, Crashed):
            if message.is_out_of_memory:
                raise self._placement.out_of_memory(self._name)
            raise HelperDied(f"{self._name} has failed: {_printable(message.error)}", "see the node's log")
        if isinstance(message, Failure):
            raise RelayFailed(message.kind, _printable(message.message), message.advice)
        return message

    async def read(self, max_bytes: int) -> bytes:
        """Returns the next part of the helper's standard output, or b"" at its end."""
        data = await self.output.read(max_bytes)
        self.note_progress()
        return data

    async def write(self, data: bytes) -> None:
        """Writes to the helper's standard input.

        Raises:
            ConnectionError: the helper has stopped reading. The next `receive` says why.
        """
        self._input.write(data)
        await self._input.drain()
        self.note_progress()

    def close_input(self) -> None:
        """Ends the helper's standard input."""
        self._input.close()

    async def wait_until_done(self) -> None:
        """Waits until the helper reports success with a `Done` message. Raises the same errors as `receive`."""
        await self.receive(Done)

    async def exit_status(self) -> int:
        """Waits until the helper has exited, and returns its exit status. A negative status is a signal.

        Raises:
            RelayFailed: the helper has exceeded one of its limits.
            HelperDied: the helper was killed.
        """
        endings: list[asyncio.Future[Any]] = [self._exit, self._timed_out]
        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        if self._timed_out.done():
            raise self._timed_out.result()
        status = self._exit.result()
        if status is None:
            raise HelperDied(f"{self._name} ended together with the fork server", "try again")
        if status != -signal.SIGKILL:
            return status
        if self._placement.oom_kills() > self._oom_kills:
            raise self._placement.out_of_memory(self._name)
        if self._placement.owner.container_id:
            raise HelperDied(f"{self._name} was killed because the task ran out of memory or exited")
        raise HelperDied(f"{self._name} was killed", "check the node's free memory, and try again")

    def note_progress(self) -> None:
        """Restarts the helper's deadline."""
        self._progressed_at_s = self._loop.time()

    @contextmanager
    def without_deadline(self) -> Iterator[None]:
        """Suspends the deadline while the helper waits for its turn, which has a limit of its own."""
        self._cancel_timer()
        try:
            yield
        finally:
            self.note_progress()
            if not self._timed_out.done():
                self._check_deadline()

    def _check_deadline(self) -> None:
        deadline_s = self._progressed_at_s + self._timeout_s
        if self._loop.time() < deadline_s:
            self._timer = self._loop.call_at(deadline_s, self._check_deadline)
            return
        limit = format_duration_ms(round(self._timeout_s * 1000))
        error = HelperTimedOut(f"{self._name} was stopped at its deadline of {limit} without progress")
        # A helper that is stuck in the kernel may never exit, so nothing that waits for it can rely on that.
        self._timed_out.set_result(error)
        self._messages.set_exception(error)
        self.output.set_exception(error)
        self._ask_to_stop()
        self._abort_input()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _abort_input(self) -> None:
        transport = self._input.transport
        if not transport.is_closing() or transport.get_write_buffer_size():
            transport.abort()

    def _ask_to_stop(self) -> None:
        with suppress(OSError):
            self._control.write_eof()

    async def _stop(self) -> None:
        """Stops the helper, and waits until it and the programs that share its standard output have exited."""
        self._ask_to_stop()
        with suppress(HelperTimedOut):
            while await self.output.read(defaults.RELAY_CHUNK_BYTES):
                pass
        await asyncio.wait([self._exit])


@asynccontextmanager
async def start_helper(
    module: str,
    request: Message,
    *,
    name: str,
    owner: Owner,
    timeout_s: float,
    descriptors: Sequence[int] = (),
    exit_wait_s: float = _EXIT_WAIT_S,
    is_periodic: bool = False,
) -> AsyncIterator[Helper]:
    """Starts a helper process within its owner's limits, sends it a request, and stops it when the block ends.

    Args:
        module: the name of a module whose function `main` takes an `AgentChannel`. The agent must not import it.
        request: what the helper is to do.
        name: identifies the helper in error messages.
        owner: whom the helper works for, which decides its cgroup and its memory limit.
        timeout_s: the deadline, which restarts whenever the helper makes progress.
        descriptors: the file descriptors that the request refers to, which the helper gets under the same numbers.
        exit_wait_s: how long to wait for the stopped helper to exit. One that is stuck in the kernel may never do so.
        is_periodic: whether an idle node does this work too. It then does not keep the fork server in memory.

    Raises:
        RelayFailed: the helper cannot be placed in its owner's cgroup.
    """
    placement = await HELPER_CGROUPS.place(owner)
    helper = Helper(name, placement, timeout_s)
    fork = Fork(module, (0, 1, *descriptors), placement.cgroups, placement.is_limited, owner.memory_bytes)
    with ExitStack() as ours:
        with ExitStack() as theirs:
            ends = await helper._connect(ours, theirs)  # noqa: SLF001
            stay_s = _PERIODIC_STAY_S if is_periodic else IDLE_TIMEOUT_S
            await FORK_SERVER.send(fork, [*ends, *descriptors], stay_s=stay_s)
        try:
            helper.send(request)
            yield helper
        finally:
            await run_unless(helper._stop(), asyncio.sleep(exit_wait_s))  # noqa: SLF001


async def call_helper(
    module: str,
    request: Message,
    expected: Any,
    *,
    name: str,
    owner: Owner,
    timeout_s: float = CALL_TIMEOUT_S,
    descriptors: Sequence[int] = (),
    is_periodic: bool = False,
) -> Any:
    """Runs a helper that sends one message of the type `expected`, and returns that message.

    A client's calls beyond `defaults.CLIENT_THREADS` wait for their turn, so that a burst, such as the registry
    look-ups of a large stack, fits into the owner's memory. See `start_helper` for the arguments, and `Helper.receive`
    for the errors.
    """
    async with AsyncExitStack() as stack:
        if owner != CLUSTER:
            await stack.enter_async_context(_turns.setdefault(owner.client, asyncio.Semaphore(defaults.CLIENT_THREADS)))
        started = start_helper(
            module,
            request,
            name=name,
            owner=owner,
            timeout_s=timeout_s,
            descriptors=descriptors,
            is_periodic=is_periodic,
        )
        helper = await stack.enter_async_context(started)
        return await helper.receive(expected)


async def preload_helper(module: str) -> None:
    """Makes the fork server load a helper's module now, during a transfer that has to come first."""
    await FORK_SERVER.send(Fork(module), ())


async def open_output_pipe(ours: ExitStack, theirs: ExitStack) -> tuple[asyncio.StreamReader, int]:
    """Creates a pipe from a helper. Returns a reader, which `ours` closes, and the other end, which `theirs` closes."""
    near, far = os.pipe()
    theirs.callback(os.close, far)
    reader = asyncio.StreamReader(defaults.RELAY_CHUNK_BYTES)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(near, "rb", buffering=0)
    )
    ours.callback(transport.close)
    return reader, far


async def _socket(
    ours: ExitStack, theirs: ExitStack, line_bytes: int
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, int]:
    near, far = socket.socketpair()
    theirs.enter_context(far)
    reader, writer = await asyncio.open_unix_connection(sock=near, limit=line_bytes)
    ours.callback(writer.transport.abort)
    return reader, writer, far.fileno()


def _printable(text: str) -> str:
    """Replaces the bytes of a quoted file name that are not UTF-8, which protobuf would refuse."""
    return text.encode(errors="replace").decode()
