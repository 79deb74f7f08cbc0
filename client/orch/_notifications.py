"""The handle for the destinations of notifications."""

from __future__ import annotations

import builtins
from collections.abc import Sequence
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch_model.status.problem import Severity
from orch_proto.control_pb2 import AddDestinationRequest, DestinationRequest, ListDestinationsRequest
from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Destination
from orch_rpc.errors import rpc_errors

_SENDING_TIMEOUT_S: Final = CALL_TIMEOUT_S + NOTIFY_SEND_TIMEOUT_MS / 1000


class Notifications:
    """Where the leader sends a message when a problem appears and when it clears. Only administrators may use it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def add(
        self,
        url: str,
        *,
        name: str = "",
        heartbeat: bool = False,
        stacks: Sequence[str] = (),
        severity: Severity = Severity.WARNING,
    ) -> Destination:
        """Adds a destination, or returns the one that has this URL. No call returns the URL.

        Args:
            url: a webhook's http or https URL, or one of Apprise, such as ``ntfys://HOST/TOPIC``.
            name: by default the kind of destination, such as ``webhook`` or ``webhook-2``.
            heartbeat: request the URL every minute while the cluster has a working leader, and send no messages.
            stacks: send only the problems of these stacks, which need not exist yet.
            severity: send only the problems that are at least this bad.

        Raises:
            InvalidArgument: the URL, the name or a limit is not valid.
            AlreadyExists: the name is taken, or the URL has another name or other limits.
        """
        request = AddDestinationRequest(
            url=url,
            name=name,
            heartbeat=heartbeat,
            stacks=[stacks] if isinstance(stacks, str) else stacks,
            only_critical=Severity(severity) is Severity.CRITICAL,
        )
        with rpc_errors("add the destination"):
            return (await self._connection.control.AddDestination(request, timeout=_SENDING_TIMEOUT_S)).destinations[0]

    async def list(self) -> builtins.list[Destination]:
        """Returns the destinations, each with the result of its last delivery."""
        with rpc_errors("list the destinations"):
            return list((await self._connection.control.ListDestinations(ListDestinationsRequest())).destinations)

    async def remove(self, name: str) -> Destination:
        """Removes the destination with this name or URL, and returns it.

        Raises:
            NotFound: there is no such destination.
        """
        with rpc_errors("remove the destination"):
            return (await self._connection.control.RemoveDestination(DestinationRequest(name=name))).destinations[0]

    async def test(self, name: str = "") -> builtins.list[Destination]:
        """Sends a test message to one destination, or to all. Returns them, with any failure in `last_delivery.error`.

        Raises:
            NotFound: there is no such destination.
        """
        request = DestinationRequest(name=name)
        with rpc_errors("send a test message"):
            response = await self._connection.control.TestDestinations(request, timeout=_SENDING_TIMEOUT_S)
        return list(response.destinations)
