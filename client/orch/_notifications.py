"""The handle for the receivers of notifications."""

from __future__ import annotations

import builtins
from collections.abc import Sequence
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch_model.status.problem import Severity
from orch_proto.control_pb2 import AddReceiverRequest, ListReceiversRequest, ReceiverRequest
from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Receiver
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
    ) -> Receiver:
        """Adds a receiver, or returns the one that has this URL. No call returns the URL.

        Args:
            url: a webhook's http or https URL, or one of Apprise, such as ``ntfys://HOST/TOPIC``.
            name: by default the kind of receiver, such as ``webhook`` or ``webhook-2``.
            heartbeat: request the URL every minute while the cluster has a working leader, and send no messages.
            stacks: send only the problems of these stacks, which need not exist yet.
            severity: send only the problems that are at least this bad.

        Raises:
            InvalidArgument: the URL, the name or a limit is not valid.
            AlreadyExists: the name is taken, or the URL has another name or other limits.
        """
        request = AddReceiverRequest(
            url=url,
            name=name,
            heartbeat=heartbeat,
            stacks=[stacks] if isinstance(stacks, str) else stacks,
            only_critical=Severity(severity) is Severity.CRITICAL,
        )
        with rpc_errors("add the receiver"):
            return (await self._connection.control.AddReceiver(request, timeout=_SENDING_TIMEOUT_S)).receivers[0]

    async def list(self) -> builtins.list[Receiver]:
        """Returns the receivers, each with the result of its last delivery."""
        with rpc_errors("list the receivers"):
            return list((await self._connection.control.ListReceivers(ListReceiversRequest())).receivers)

    async def remove(self, name: str) -> Receiver:
        """Removes the receiver with this name or URL, and returns it.

        Raises:
            NotFound: there is no such receiver.
        """
        with rpc_errors("remove the receiver"):
            return (await self._connection.control.RemoveReceiver(ReceiverRequest(name=name))).receivers[0]

    async def test(self, name: str = "") -> builtins.list[Receiver]:
        """Sends a test message to one receiver, or to all. Returns them, with any failure in `last_delivery.error`.

        Raises:
            NotFound: there is no such receiver.
        """
        request = ReceiverRequest(name=name)
        with rpc_errors("send a test message"):
            response = await self._connection.control.TestReceivers(request, timeout=_SENDING_TIMEOUT_S)
        return list(response.receivers)
