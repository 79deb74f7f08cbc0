"""Runs work on the store's state in other threads, so that the event loop keeps serving Raft and the agents."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import override
from weakref import WeakValueDictionary

from orch_manager.store.changes import Event
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState

#: The size of each thread pool. The threads share one core, so having several adds no throughput. It only keeps a slow
#: request from delaying the other requests until it ends.
_THREADS = 8


class FrozenState(PendingState):
    """A read-only view of the store at one log index, which worker threads read while the store changes.

    Nothing is copied. Instead, an overlay keeps the old version of each object that changes afterwards.

    Args:
        state: the live state.
        index: the log index of the live state at this moment.
        lock: the lock that is held while the live state changes.
    """

    def __init__(self, state: State, index: int, lock: threading.Lock) -> None:
        super().__init__(state)
        self.index = index
        self._lock = lock

    @override
    def get[T: StoreObject](self, kind: type[T], object_id: str) -> T | None:
        """Returns an object by ID, or None."""
        with self._lock:
            return super().get(kind, object_id)

    @override
    def find[T: StoreObject](self, kind: type[T], **keys: object) -> list[T]:
        """Returns the objects of a kind that matched every index key at the frozen log index."""
        with self._lock:
            found = self._base.find(kind, **keys)
            own = self._overrides.get(kind)
            if own is None:
                return found
            hidden = set(own.items)
            earlier = own.find(keys)
        # Filter outside the lock, because a write that waits for the lock blocks the event loop.
        return [item for item in found if item.id not in hidden] + earlier

    def hide(self, events: Iterable[Event]) -> None:
        """Keeps this view unchanged by saving the old versions of objects that changed in the live state.

        The caller must hold the lock.
        """
        for event in events:
            # Only an object's first change carries the version that it had at the frozen index.
            if not self.overrides(event.kind, event.object_id):
                self.set(event.kind, event.object_id, event.old)


class ThreadPools:
    """The store's worker threads, shared fairly: each owner (requester) can use only one at a time.

    Work without an owner comes from trusted callers. It runs in a separate pool, and so never waits for an owner's
    work.
    """

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(_THREADS, "store")
        self._reserved = ThreadPoolExecutor(_THREADS, "store")
        self._owner_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run[R](self, owner: str, function: Callable[[], R]) -> R:
        """Runs a function in a worker thread once the owner's earlier functions have ended, and returns its result.

        If the caller is cancelled, the owner's next function still waits until this function has ended. An empty owner
        uses the reserved pool without waiting.
        """
        if not owner:
            return await asyncio.get_running_loop().run_in_executor(self._reserved, call_for_future, function)
        owner_lock = self._owner_locks.setdefault(owner, asyncio.Lock())
        await owner_lock.acquire()
        result = asyncio.get_running_loop().run_in_executor(self._pool, call_for_future, function)
        result.add_done_callback(lambda _: owner_lock.release())
        return await asyncio.shield(result)


def call_for_future[R](function: Callable[[], R]) -> R:
    """Calls a function and returns its result, converting a StopIteration into a RuntimeError.

    The outcome is meant for an asyncio future, which rejects StopIteration and would then never complete.
    """
    try:
        return function()
    except StopIteration as error:
        raise RuntimeError("a function raised StopIteration") from error
