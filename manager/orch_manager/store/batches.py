"""The store's queued writes, and the batches that combine several writes into one log entry."""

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
    """Settles a transaction's access rules, adds its audit fields and returns its serialised changes.

    The result is empty if the transaction wrote nothing.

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
    """One queued call of `Store.update`: the function to run, and the future that its caller awaits."""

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
        """Runs the update's function in a transaction, and returns its result and its serialised changes.

        The changes are empty if the function wrote nothing.
        """
        result = self.function(transaction)
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("a function given to the store must not be async")
        return result, finish_transaction(transaction, reason=self.reason, author=self.author)

    def resolve(self, result: Any, error: BaseException | None) -> None:
        """Completes the caller's future with `error`, or with `result` if `error` is None."""
        if error is not None:
            self.fail(error)
        elif not self.done.done():
            self.done.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Fails the caller's future with an error, unless the future is already done."""
        if not self.done.done():
            self.done.set_exception(error)


@dataclass(slots=True)
class Batch:
    """A group of store updates whose transactions are committed together in one log entry."""

    #: The updates that write, in the same order as `transactions`.
    updates: list[Update] = field(default_factory=list)
    #: The serialised changes of each of those updates.
    transactions: list[bytes] = field(default_factory=list)
    #: The updates that wrote nothing but may have read this batch's uncommitted changes, each with its result and its
    #: error. These outcomes are delivered only after the commit.
    deferred_results: list[tuple[Update, Any, Exception | None]] = field(default_factory=list)
    #: The total size of the transactions.
    size_bytes: int = 0
    #: How many object changes the transactions contain.
    changes: int = 0
    #: The kind and ID of each object that the batch writes.
    written: set[tuple[AnyKind, str]] = field(default_factory=set)

    def answer(self, update: Update, result: Any, error: Exception | None = None) -> None:
        """Delivers the result or error of an update that wrote nothing.

        If the batch already contains changes, the update may have read them, so the delivery is deferred until they are
        committed.
        """
        if self.transactions:
            self.deferred_results.append((update, result, error))
        else:
            update.resolve(result, error)
