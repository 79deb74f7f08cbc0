"""Confirms an assignment set once both the network process and the routes have it.

The ID of a set arrives through `flushed` once the network process has the set. `applied` returns it once the routes
have it too. A later ID replaces one that still waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from orch_agent.faults import FaultBoundary
from orch_agent.network.route_endpoints import RoutedTasks


class Confirmations:
    """Passes the changes in `routes` on to the proxy, without delaying the network."""

    def __init__(self, routes: RoutedTasks) -> None:
        self._routes = routes
        #: Awaited after any assignment has reached the network process, and before it is confirmed. It gets the IDs of
        #: the changed services that have or had routes, which may be none. It must limit its wait, but does not
        #: delay the network.
        self.on_flushed: Callable[[set[str]], Awaitable[None]] | None = None
        #: The assignment set that waits for `on_flushed`.
        self._flushed = ""
        self._has_flushed = asyncio.Event()
        #: Until the first full state, `on_flushed` would take the node to have no routes.
        self._knows_routes = False
        #: The latest assignment set that has been applied.
        self._confirmed = ""
        self._has_confirmed = asyncio.Event()

    def flushed(self, confirm: str = "") -> None:
        """Notes that changes have reached the network process. `confirm` is their set, if it needs confirmation."""
        if confirm:
            self._flushed = confirm
        self._has_flushed.set()

    def include_routes(self) -> None:
        """Passes changes on to the proxy from now on. Call it once `routes` has all assigned services."""
        self._knows_routes = True

    async def run(self) -> None:
        """Calls `on_flushed` and confirms the sets, until cancelled."""
        while True:
            await self._has_flushed.wait()
            self._has_flushed.clear()
            confirm, self._flushed = self._flushed, ""
            if self.on_flushed is not None and self._knows_routes:
                changed, self._routes.changed = self._routes.changed, set()
                with FaultBoundary("routes"):
                    await self.on_flushed(changed)
            if confirm:
                self._confirmed = confirm
                self._has_confirmed.set()

    async def applied(self) -> str:
        """Waits until an assignment set that needs confirmation has taken effect, and returns the latest such set."""
        await self._has_confirmed.wait()
        self._has_confirmed.clear()
        return self._confirmed
