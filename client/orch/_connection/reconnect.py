"""Reopens the streams of calls that wait or follow, after the manager or the leader has failed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final, TypeVar

from orch._connection.connection import Connection
from orch._connection.failover import probe_request
from orch._connection.notices import Notice
from orch_proto import defaults
from orch_rpc.errors import OrchError, OutcomeUnknown, Unavailable, rpc_errors

RECONNECT_S: Final = defaults.CLIENT_RECONNECT_MS / 1000
_FIRST_PAUSE_S: Final = 0.05
_LAST_PAUSE_S: Final = 1.0
#: How long after its time a message may still be on its way.
_LATE_MESSAGES_S: Final = 1.0
_REPEATS: Final = 3
T = TypeVar("T")


class Outage:
    """A loss of contact with the managers. It spaces out reconnection attempts and enforces a deadline.

    Args:
        cause: the error that started the outage.
        gives_up: whether there is a deadline.
    """

    def __init__(self, cause: OrchError, *, gives_up: bool = True) -> None:
        self._gives_up = gives_up
        self.cause: Final = cause
        self._started_s = time.monotonic()
        self._pause_s = _FIRST_PAUSE_S

    @property
    def notice(self) -> Notice:
        """The message for the user."""
        return Notice(self.cause.what, f"{self.cause.why}; reconnecting")

    def failure(self) -> Unavailable:
        """Returns the error for a call that gives up."""
        why = f"{self.cause.why}, and reconnecting failed for {time.monotonic() - self._started_s:.0f} s"
        return Unavailable(self.cause.what, f"{why}; the current state is unknown", self.cause.advice)

    async def pause(self) -> None:
        """Waits before the next attempt.

        Raises:
            Unavailable: the outage has lasted too long.
        """
        if self._gives_up and time.monotonic() - self._started_s >= RECONNECT_S:
            raise self.failure()
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, _LAST_PAUSE_S)


async def retrying(
    connection: Connection, read: Callable[[], Awaitable[T]], action: str, cause: OrchError | None = None
) -> T:
    """Repeats a read until a manager answers.

    Args:
        connection: is told about an outage.
        read: must be safe to repeat.
        action: for messages, as in "cannot read the logs".
        cause: the error, if contact has been lost already.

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


async def ending_at(until_unix_ms: int, stream: AsyncGenerator[T]) -> AsyncGenerator[T]:
    """Yields the messages of a stream until a time has passed and no more are on their way. 0 means no limit."""
    async with aclosing(stream):
        while True:
            left_s = max(until_unix_ms / 1000 - time.time(), 0) + _LATE_MESSAGES_S if until_unix_ms else None
            try:
                async with asyncio.timeout(left_s):
                    message = await anext(stream)
            except (StopAsyncIteration, TimeoutError):
                return
            yield message


async def repeating(connection: Connection, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeats an operation that a change of leader has interrupted. Unlike `retrying`, it does not outlast an outage.

    Args:
        connection: is asked whether there is a leader again.
        attempt: must be safe to repeat.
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
    """Yields the messages of a stream, and opens it again after each outage.

    Args:
        connection: is told about an outage.
        open_stream: makes the call.
        action: for messages, as in "cannot read the logs".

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
