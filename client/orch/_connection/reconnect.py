"""Retries calls and reopens long-running streams after a manager has failed or the leader has changed."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final

from orch._connection.connection import Connection
from orch._connection.failover import probe_request
from orch._connection.notices import Notice
from orch_proto import defaults
from orch_rpc.errors import OrchError, OutcomeUnknown, Unavailable, rpc_errors

RECONNECT_S: Final = defaults.CLIENT_RECONNECT_MS / 1000
_FIRST_PAUSE_S: Final = 0.05
_LAST_PAUSE_S: Final = 1.0
#: How long `ending_at` keeps waiting after the end time, for messages that are still in transit.
_LATE_MESSAGES_S: Final = 1.0
_REPEATS: Final = 3


class Outage:
    """Tracks one loss of contact with the managers, and provides exponential backoff and a deadline for reconnecting.

    Args:
        cause: the error that started the outage.
        gives_up: whether to give up after `RECONNECT_S` seconds, instead of retrying forever.
    """

    def __init__(self, cause: OrchError, *, gives_up: bool = True) -> None:
        self._gives_up = gives_up
        self.cause: Final = cause
        self._started_s = time.monotonic()
        self._pause_s = _FIRST_PAUSE_S

    @property
    def notice(self) -> Notice:
        """The notice that tells the user what failed and that the client is reconnecting."""
        return Notice(self.cause.what, f"{self.cause.why}; reconnecting")

    def failure(self) -> Unavailable:
        """Returns the error to raise when the client gives up reconnecting."""
        why = f"{self.cause.why}, and reconnecting failed for {time.monotonic() - self._started_s:.0f} s"
        return Unavailable(self.cause.what, f"{why}; the current state is unknown", self.cause.advice)

    async def pause(self) -> None:
        """Sleeps for the current backoff delay before the next attempt to reconnect, and doubles the delay.

        Raises:
            Unavailable: the outage has lasted too long.
        """
        if self._gives_up and time.monotonic() - self._started_s >= RECONNECT_S:
            raise self.failure()
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, _LAST_PAUSE_S)


async def retrying[T](
    connection: Connection, read: Callable[[], Awaitable[T]], action: str, cause: OrchError | None = None
) -> T:
    """Retries a read with backoff until a manager answers, and returns the result.

    Args:
        connection: its notice handler is told when an outage begins and ends.
        read: makes the call. It must be safe to retry.
        action: what the read does, such as "read the logs". Error messages put "cannot" in front of it.
        cause: the error, if the caller has already lost contact.

    Raises:
        Unavailable: no manager answered for `RECONNECT_S` seconds.
    """
    outage = None
    while True:
        if cause is not None and outage is None:
            outage = Outage(cause)
            connection.on_notice(outage.notice)
        if outage is not None:
            await outage.pause()
        try:
            with rpc_errors(action):
                result = await read()
        except (Unavailable, OutcomeUnknown) as error:
            cause = error
            continue
        if outage is not None:
            connection.on_notice(Notice("reconnected"))
        return result


async def ending_at[T](until_unix_ms: int, stream: AsyncGenerator[T]) -> AsyncGenerator[T]:
    """Yields the messages of a stream, and ends once `until_unix_ms` has passed and the stream has gone quiet.

    An `until_unix_ms` of 0 means no limit.
    """
    async with aclosing(stream):
        while True:
            left_s = max(until_unix_ms / 1000 - time.time(), 0) + _LATE_MESSAGES_S if until_unix_ms else None
            try:
                async with asyncio.timeout(left_s):
                    message = await anext(stream)
            except StopAsyncIteration, TimeoutError:
                return
            yield message


async def repeating[T](connection: Connection, attempt: Callable[[], Awaitable[T]]) -> T:
    """Runs an operation, and retries it up to `_REPEATS` times if a change of leader interrupts it.

    Unlike `retrying`, it does not wait through a longer outage: if no leader answers a probe, the operation's error is
    raised.

    Args:
        connection: used to probe whether there is a leader again.
        attempt: runs the operation. It must be safe to retry.
    """
    for number in range(_REPEATS):
        try:
            return await attempt()
        except (Unavailable, OutcomeUnknown) as error:
            await asyncio.sleep(_FIRST_PAUSE_S * 4**number)
            try:
                with rpc_errors("reach the leader"):
                    await connection.control.List(probe_request(), timeout=defaults.RPC_TIMEOUT_MS / 1000)
            except OrchError:
                raise error from None
    return await attempt()


async def resuming(connection: Connection, open_stream: Callable[[], Any], action: str) -> AsyncGenerator[Any]:
    """Yields the messages of a streaming call, and reopens the stream after each outage.

    Args:
        connection: used to wait for a manager. Its notice handler is told about each outage.
        open_stream: starts the streaming call.
        action: what the stream does, such as "read the logs". Error messages put "cannot" in front of it.

    Raises:
        Unavailable: no manager answered for `RECONNECT_S` seconds.
    """
    while True:
        opened_s = time.monotonic()
        try:
            with rpc_errors(action):
                async with aclosing(open_stream()) as messages:
                    async for message in messages:
                        yield message
        except Unavailable as error:
            await retrying(connection, lambda: connection.control.List(probe_request()), action, error)
            await asyncio.sleep(opened_s + _LAST_PAUSE_S - time.monotonic())
        else:
            return
