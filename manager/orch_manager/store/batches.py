"""Queued writes, and the batches in which they share a log entry."""

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from orch_manager.store.access_rules import settle_access_rules
from orch_manager.store.changes import FRAME_BYTES
from orch_manager.store.errors import TransactionTooLarge
from orch_manager.store.schema import AnyKind
from orch_manager.store.transaction import Transaction
from orch_proto.defaults import TRANSACTION_BYTES


def finish_transaction(transaction: Transaction, *, reason: str, author: str) -> bytes:
    """Completes a transaction and returns its serialised changes, which are empty if it has only read.

    Raises:
        TransactionTooLarge: the changes exceed the size limit.
    """
    settle_access_rules(transaction)
    changes = transaction.changes
    if not changes.changes:
        return b""
    changes.reason, changes.author = reason, author
    changes.proposed_at_unix_ms = transaction.now_unix_ms
    data = changes.SerializeToString()
    if FRAME_BYTES + len(data) > TRANSACTION_BYTES:
        raise TransactionTooLarge(FRAME_BYTES + len(data), TRANSACTION_BYTES)
    return data


@dataclass(slots=True, eq=False)
class Update:
    """A queued write function and its eventual result."""

    function: Callable[[Transaction], Any]
    reason: str
    done: asyncio.Future[Any]
    in_thread: bool
    author: str
    starts_batch: bool = False
    result: Any = None
    wrote: bool = False
    timer: asyncio.TimerHandle | None = None
    is_running: bool = False

    def run(self, transaction: Transaction) -> tuple[Any, bytes]:
        """Runs the function. Returns its result and its serialised changes, which are empty if it only reads."""
        result = self.function(transaction)
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("a function given to the store must not be async")
        return result, finish_transaction(transaction, reason=self.reason, author=self.author)

    def resolve(self, result: Any, error: BaseException | None) -> None:
        """Gives the caller the error, if there is one, or else the result."""
        if error is not None:
            self.fail(error)
        elif not self.done.done():
            self.done.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Gives the caller an error, if it is still waiting."""
        if not self.done.done():
            self.done.set_exception(error)


@dataclass(slots=True)
class Batch:
    """Updates that share a log entry."""

    #: The updates that write, in the same order as `transactions`.
    updates: list[Update] = field(default_factory=list)
    #: Their serialised changes.
    transactions: list[bytes] = field(default_factory=list)
    #: The results of read-only updates that saw uncommitted changes. They are delivered after the commit.
    deferred_results: list[tuple[Update, Any, Exception | None]] = field(default_factory=list)
    #: The total size of the transactions.
    size_bytes: int = 0
    #: How many objects they change.
    changes: int = 0
    #: Kind and ID of those objects.
    written: set[tuple[AnyKind, str]] = field(default_factory=set)

    def answer(self, update: Update, result: Any, error: Exception | None = None) -> None:
        """Delivers the outcome of a read-only update, or defers it if it depends on uncommitted changes."""
        if self.transactions:
            self.deferred_results.append((update, result, error))
        else:
            update.resolve(result, error)
