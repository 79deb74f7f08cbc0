"""Decides when the agent can confirm to the leader that a set of assignments has taken effect.

A set has taken effect once both the network process and the proxy have applied it. `Confirmations.flushed` is called
with the set's ID when the network process has the set, and `Confirmations.applied` returns the ID when the proxy has it
too. A later ID replaces an earlier one that is still waiting.
"""

import asyncio
from collections.abc import Awaitable, Callable

from orch_agent.faults import FaultBoundary
from orch_agent.network.route_endpoints import RoutedTasks


class Confirmations:
    """Forwards changes of routed services to the proxy, and then confirms their assignment sets.

    It runs as a separate loop, so that a slow proxy does not delay updates of the network process.
    """

    def __init__(self, routes: RoutedTasks) -> None:
        self._routes = routes
        #: The callback that updates the proxy. It is awaited after any assignment has reached the network process, and
        #: before the assignment is confirmed. It gets the IDs of the changed services that have or had routes, which
        #: may be none. It must return within a limited time, although it does not delay the network process.
        self.on_flushed: Callable[[set[str]], Awaitable[None]] | None = None
        #: The ID of the assignment set that is waiting for `on_flushed`, or "".
        self._flushed = ""
        self._has_flushed = asyncio.Event()
        #: Whether the first full state has arrived. Before that, `on_flushed` would conclude that the node has no
        #: routes.
        self._knows_routes = False
        #: The ID of the latest assignment set that has been applied.
        self._confirmed = ""
        self._has_confirmed = asyncio.Event()

    def flushed(self, confirm: str = "") -> None:
        """Records that changes have reached the network process, so that the proxy is updated next.

        `confirm` is the ID of their assignment set if the leader wants a confirmation, and otherwise empty.
        """
        if confirm:
            self._flushed = confirm
        self._has_flushed.set()

    def include_routes(self) -> None:
        """Enables the updates of the proxy. Call it once `routes` has all services that are assigned to the node."""
        self._knows_routes = True

    async def run(self) -> None:
        """Calls `on_flushed` after each `flushed`, and then marks the assignment set as applied.

        Runs until cancelled.
        """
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
        """Waits until an assignment set that needs confirmation has taken effect, and returns the latest such ID."""
        await self._has_confirmed.wait()
        self._has_confirmed.clear()
        return self._confirmed
