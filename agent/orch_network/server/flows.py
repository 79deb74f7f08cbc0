"""Schedules the deletion of stale conntrack entries, after backends or tasks were removed or a port has changed."""

from __future__ import annotations

import time
from collections.abc import Mapping

from orch_kernel.loop import Loop, Timer
from orch_network.counters import Counters
from orch_network.datapath.router import Router
from orch_network.host.node import HostNetwork

#: The delay before a flush, which batches changes. A scan takes milliseconds, because all namespaces share one
#: conntrack table.
_DELAY_S = 0.1
#: How long to wait for a removed backend's reply to a datagram, and how often to check.
_REPLY_GRACE_S = 0.1
_RETRY_S = 0.005


class FlowFlusher:
    """Deletes stale conntrack entries on the host and in all routers, after a short delay that batches changes.

    ``routers`` is a live view of the routers by network ID.
    """

    def __init__(self, loop: Loop, routers: Mapping[str, Router], node: HostNetwork, counters: Counters) -> None:
        self._loop = loop
        self._routers = routers
        self._node = node
        self._counters = counters
        self._timer: Timer | None = None
        self._grace_deadline = 0.0

    def schedule(self) -> None:
        """Schedules a flush of stale conntrack entries after a short delay, unless a flush is already pending."""
        if self._timer is None:
            self._timer = self._loop.after(_DELAY_S, self._flush)
            self._grace_deadline = time.monotonic() + _DELAY_S + _REPLY_GRACE_S

    def flush_now(self) -> bool:
        """Runs the pending flush of stale conntrack entries, if there is one, without waiting for its timer.

        Returns:
            True if the flush is complete, or False if a flow is kept a little longer because its reply is in flight.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._flush()
        return self._timer is None

    def _flush(self) -> None:
        self._timer = None  # reset first, so that the next change retries after a kernel error
        spared = 0
        for router in self._routers.values():
            for state, flushed in router.flush_stale_flows(spare_unanswered=time.monotonic() < self._grace_deadline):
                self._counters.flows_flushed += flushed.count
                self._node.flush_flows(state.family, flushed.directions, router.uplink)
                spared += flushed.spared
        if spared:
            self._timer = self._loop.after(_RETRY_S, self._flush)
            return
        states = (state for router in self._routers.values() for state in router.family_states)
        self._counters.flows_flushed += sum(state.flush_redirected_flows() for state in states)
        self._counters.flows_flushed += self._node.flush_redirected_flows()
