"""Runs work on the store's state in other threads, so that the event loop keeps serving Raft and the agents."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar
from weakref import WeakValueDictionary

from orch_manager.store.changes import Event
from orch_manager.store.schema import T
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState

R = TypeVar("R")
#: The threads share one core. Several of them only keep a slow request from delaying the others for its whole length.
_THREADS = 8


class FrozenState(PendingState):
    """The state at one index. Nothing is copied: an overlay keeps the old version of whatever changes afterwards.

    Args:
        state: the live state.
        index: its log index.
        lock: held while the live state changes.
    """

    def __init__(self, state: State, index: int, lock: threading.Lock) -> None:
        super().__init__(state)
        self.index = index
        self._lock = lock

    def get(self, kind: type[T], object_id: str) -> T | None:
        """Returns an object by ID, or None."""
        with self._lock:
            return super().get(kind, object_id)

    def find(self, kind: type[T], **keys: object) -> list[T]:
        """Returns the objects that match every key."""
        with self._lock:
            found = self._base.find(kind, **keys)
            own = self._overrides.get(kind)
            if own is None:
                return found
            hidden = set(own.items)
            earlier = own.find(keys)
        # A write waits for the lock on the event loop, so the slow part runs without it.
        return [item for item in found if item.id not in hidden] + earlier

    def hide(self, events: Iterable[Event]) -> None:
        """Hides changes to the live state. The caller holds the lock."""
        for event in events:
            # Only the first change of an object has its version at the frozen index.
            if not self.overrides(event.kind, event.object_id):
                self.set(event.kind, event.object_id, event.old)


class ThreadPools:
    """Threads of which each owner uses one at a time. Work without an owner has its own threads and does not wait."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(_THREADS, "store")
        self._reserved = ThreadPoolExecutor(_THREADS, "store")
        self._owner_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self, owner: str, function: Callable[[], R]) -> R:
        """Runs a function after the owner's earlier ones. Cancelling the caller does not release its lock early."""
        if not owner:
            return await asyncio.get_running_loop().run_in_executor(self._reserved, call_for_future, function)
        owner_lock = self._owner_locks.setdefault(owner, asyncio.Lock())
        await owner_lock.acquire()
        result = asyncio.get_running_loop().run_in_executor(self._pool, call_for_future, function)
        result.add_done_callback(lambda _: owner_lock.release())
        return await asyncio.shield(result)


def call_for_future(function: Callable[[], R]) -> R:
    """Calls a function whose outcome goes to a future. A future refuses StopIteration, and would never be done."""
    try:
        return function()
    except StopIteration as error:
        raise RuntimeError("a function raised StopIteration") from error
