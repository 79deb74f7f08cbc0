"""Runs the store reads of API requests in worker threads, to keep them off the event loop."""

from collections.abc import Callable

from orch_manager.store.store import Store
from orch_rpc.authorization import current_call
from orch_rpc.caller_categories import Callers, category_of


async def in_thread[Result](store: Store, function: Callable[[], Result]) -> Result:
    """Runs a function that reads the store in a worker thread, on a consistent view, and returns its result.

    Each user or team gets one thread at a time, so that nobody can occupy them all. Administrators and managers have no
    such limit. See `Store.read_in_thread`.
    """
    caller = current_call().caller
    is_trusted = category_of(caller) & (Callers.ADMINS | Callers.MANAGER)
    return await store.read_in_thread("" if is_trusted else caller.share or str(caller), function)
