"""Counts the bytes that a manager holds for its callers: their requests, and the answers that they have not read yet.

`call_limits.py` applies this budget to every call, so no handler needs a limit of its own. See decision 127.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from orch_proto import defaults
from orch_rpc.callers import Caller
from orch_rpc.errors import ResourceExhausted

#: A message is in memory twice: as bytes, and either parsed or in gRPC's own buffer. With the gaps that this leaves in
#: the heap, an unread answer was measured at 2.6 times its size.
_COST_FACTOR: Final = 3
#: A message is stalled if it is still waiting after two such intervals. A single timer would also expire for every
#: healthy message if the event loop itself was late.
_STALL_CHECK_S: Final = 0.25


class BudgetExceeded(ResourceExhausted):
    """Raised when a call is ended because its caller's budget of bytes is full."""


class ByteBudget:
    """The bytes that the open calls of a manager hold, for each certificate and in total.

    A message is accepted as long as its caller is below the limit, so one message may be larger than the budget.
    """

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._total_bytes = 0

    def add(self, caller: Caller, size_bytes: int) -> None:
        """Counts bytes as held for a caller. A negative size releases them."""
        key = _key_of(caller)
        self._total_bytes += size_bytes
        self._held[key] += size_bytes
        if not self._held[key]:
            del self._held[key]

    def refusal(self, caller: Caller) -> BudgetExceeded | None:
        """Returns the error for a caller that may not hold any more bytes, or None if the budget has room."""
        held_bytes = self._held[_key_of(caller)]
        if held_bytes >= defaults.CALL_BYTES_PER_CERTIFICATE:
            limit = f"{defaults.CALL_BYTES_PER_CERTIFICATE // defaults.MIB} MiB for each certificate"
            return _refusal(f"the manager holds too much data for {caller}", limit)
        is_privileged = not caller.share  # an administrator or a node
        limit_bytes = defaults.CALL_BYTES - (0 if is_privileged else defaults.CALL_BYTES_RESERVE)
        # A caller that holds almost no bytes has not caused the overload, and can still make one call at a time.
        if self._total_bytes >= limit_bytes and held_bytes > _COST_FACTOR * defaults.SMALL_REQUEST_BYTES:
            return _refusal("the manager holds too much data for its clients", f"{limit_bytes // defaults.MIB} MiB")
        return None


def _key_of(caller: Caller) -> str:
    # Tasks that use the Docker API have no certificate. They share the budget of their team or their service.
    return caller.serial or caller.share or str(caller)


def _refusal(problem: str, limit: str) -> BudgetExceeded:
    return BudgetExceeded(
        "cannot continue the call",
        f"{problem}: requests and unread answers are limited to {limit}",
        "close the streams that nobody reads, or make fewer calls at once; "
        "if this call makes a change, check whether it has been applied",
    )


class CallAccount:
    """Counts the messages of one call against its caller's budget, and ends the call if they do not fit."""

    def __init__(self, budget: ByteBudget, caller: Caller) -> None:
        self._budget = budget
        self._caller = caller
        #: Cancels the block of `running`, and is None outside it.
        self._cancel_scope: asyncio.Timeout | None = None
        self._refusal: BudgetExceeded | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Wraps the call's handler, so that it can be cancelled wherever it waits.

        Raises:
            BudgetExceeded: a message of the call did not fit into the budget.
        """
        try:
            async with asyncio.timeout(None) as self._cancel_scope:
                yield
        except TimeoutError:
            if self._refusal is None:
                raise
            raise self._refusal from None
        finally:
            self._cancel_scope = self._refusal = None

    def take(self, message: bytes) -> Callable[[], None]:
        """Counts a message, and returns the function that releases it.

        This never refuses a small message, so an overloaded caller can still look around and end what it has started,
        one call at a time. The limit on open calls bounds their total.

        Raises:
            BudgetExceeded: the caller's budget is full.
        """
        if len(message) > defaults.SMALL_REQUEST_BYTES and (refusal := self._budget.refusal(self._caller)):
            self._end(refusal)  # A background task of the handler may be the one that reads the message.
            raise refusal
        size_bytes = _COST_FACTOR * len(message)
        self._budget.add(self._caller, size_bytes)
        return lambda: self._budget.add(self._caller, -size_bytes)

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Counts `size_bytes` for the duration of the block.

        Raises:
            BudgetExceeded: the caller's budget is full.
        """
        if refusal := self._budget.refusal(self._caller):
            raise refusal
        self._budget.add(self._caller, size_bytes)
        try:
            yield
        finally:
            self._budget.add(self._caller, -size_bytes)

    @contextmanager
    def counting_if_stalled(self, backlog_bytes: int) -> Iterator[None]:
        """Counts `backlog_bytes` for the rest of the block if it stalls, or ends the call if the budget is full.

        While a stream stalls, data backs up in gRPC's buffers, where it cannot be measured. `backlog_bytes` is the most
        that those buffers can hold.
        """
        loop = asyncio.get_running_loop()
        counted_bytes = 0
        timer: asyncio.TimerHandle

        def check_again() -> None:
            nonlocal timer
            timer = loop.call_later(_STALL_CHECK_S, count_backlog)

        def count_backlog() -> None:
            nonlocal counted_bytes
            if refusal := self._budget.refusal(self._caller):
                self._end(refusal)
            else:
                counted_bytes = backlog_bytes
                self._budget.add(self._caller, counted_bytes)

        timer = loop.call_later(_STALL_CHECK_S, check_again)
        try:
            yield
        finally:
            timer.cancel()
            self._budget.add(self._caller, -counted_bytes)

    def _end(self, refusal: BudgetExceeded) -> None:
        if self._cancel_scope is not None and self._refusal is None:
            self._refusal = refusal
            self._cancel_scope.reschedule(0)
