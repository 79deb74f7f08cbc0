"""Sends requests to the network process in a valid order, and logs the requests that it refuses."""

import asyncio
from collections.abc import Callable, Coroutine

from orch_agent.errors import LinkRefused
from orch_agent.packet_client import JsonObject, PacketLink
from orch_support import loggers

log = loggers.get("network")


class NetworkRequests:
    """Sends requests to the network process, so that none overtakes the request that creates its network.

    Args:
        link: the connection to the network process.
        is_assigned: returns whether the network with an ID is assigned to this node now.
    """

    def __init__(self, link: PacketLink, is_assigned: Callable[[str], bool]) -> None:
        self._link = link
        self._is_assigned = is_assigned
        #: Whether a request was refused since the complete state was last sent.
        self.was_refused = False
        #: The number of requests that have been scheduled and have not been sent yet.
        self._scheduled = 0

    def schedule(self, sending: Coroutine[None, None, JsonObject]) -> asyncio.Task[JsonObject]:
        """Starts a coroutine that sends a request as an asyncio task, which the caller must await.

        The coroutine must send the request before it first suspends. `wait_for_scheduled` waits for that to happen.
        """
        request = asyncio.get_running_loop().create_task(sending)
        self._scheduled += 1
        # Callbacks run in order, so this one follows the task's first step, which sends the request.
        asyncio.get_running_loop().call_soon(self._count_as_sent)
        return request

    def _count_as_sent(self) -> None:
        self._scheduled -= 1

    async def wait_for_scheduled(self) -> None:
        """Waits until all scheduled requests have been sent."""
        while self._scheduled:  # noqa: ASYNC110 -- they are sent in the next iteration of the loop
            await asyncio.sleep(0)

    async def send_about(self, concerned_id: str, operation: str, **fields: object) -> None:
        """Sends a request that concerns the network `concerned_id`, after all scheduled requests have been sent.

        One of those may create the network. The request is dropped if the network is no longer assigned to this node.
        """
        await self.wait_for_scheduled()
        if self._is_assigned(concerned_id):
            await self.send(operation, **fields)

    async def send(self, operation: str, **fields: object) -> JsonObject:
        """Sends a request to the network process, and returns the response.

        A refusal is logged and returns an empty response, so that it does not prevent later requests.
        """
        try:
            return await self._link.call_now(operation, fields)
        except LinkRefused as error:
            self.report_refusal(operation, error)
            return {}

    def report_refusal(self, operation: str, error: LinkRefused) -> None:
        """Logs that the network process has refused a request, and sets `was_refused`."""
        self.was_refused = True
        log.warning("network.refused", operation=operation, why=str(error))
