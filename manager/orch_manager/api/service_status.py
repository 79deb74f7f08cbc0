"""Serves `Control.WatchServiceStatus`: reports on the services that a client waits for, until there is an outcome."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from orch_manager.authorization.ownership import is_visible
from orch_manager.service_status.reports import Reporter
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_proto.control_pb2 import ServiceStatusReport, ServiceStatusRequest
from orch_proto.objects_pb2 import Node, Service, Task
from orch_rpc.errors import Unavailable

#: A report visits every task of the awaited services. The stream then pauses for this many times as long as the report
#: took, so that it uses only a small share of the manager's time, however large the deploy or busy the manager.
_PAUSE_FACTOR: Final = 5
#: The shortest pause batches a burst of changes without a noticeable delay.
_SHORTEST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 1.0


async def watch_service_status(
    store: Store, request: ServiceStatusRequest, barrier: Callable[[], Awaitable[None]]
) -> AsyncGenerator[ServiceStatusReport]:
    """Yields a report whenever the status of the awaited services changes. The last report has the outcome.

    Args:
        store: the cluster state, which is only read.
        request: the change that the client waits for.
        barrier: waits until the store has all committed writes.

    Raises:
        Unavailable: the manager is stopping or has no quorum.
    """
    loop = asyncio.get_running_loop()
    await barrier()
    reporter = await in_thread(
        store, lambda: Reporter(store, request, store.clock_unix_ms(), partial(is_visible, store))
    )
    sent = None
    is_up_to_date = True
    # The events only wake this loop, so it does not matter that they overflow the queue.
    with store.watch(Service, Task, Node, predicate=reporter.is_affected_by, queue_events=1) as events:
        while True:
            events.drain()
            started_s = loop.time()
            report = await in_thread(store, lambda: reporter.report(store.clock_unix_ms()))
            took_s = loop.time() - started_s
            if report.outcome and not is_up_to_date:
                # This manager may have been cut off from the others, so confirm the outcome on the latest state.
                await barrier()
                is_up_to_date = True
                continue
            if report != sent:
                yield report
            if report.outcome:
                return
            sent = report
            is_up_to_date = False
            await asyncio.sleep(min(max(_PAUSE_FACTOR * took_s, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S))
            with suppress(TimeoutError):
                async with asyncio.timeout((reporter.review_at_ms - store.clock_unix_ms()) / 1000):
                    if await anext(events, None) is None:
                        raise Unavailable("the wait was interrupted", "the manager is stopping", "wait again")
