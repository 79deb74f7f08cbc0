"""The `client.notifications` handle, which manages the receivers of notifications."""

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
    """Manages receivers: the webhooks and other services that the leader notifies when a problem appears or clears.

    Only administrators may use this handle.
    """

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
        """Adds a notification receiver and returns it. If a receiver already has this URL, that receiver is returned.

        The URL is write-only: no call returns it.

        Args:
            url: a webhook's http or https URL, or an Apprise URL such as ``ntfys://HOST/TOPIC``.
            name: the receiver's name. The default is its kind, such as ``webhook`` or ``webhook-2``.
            heartbeat: instead of sending messages, request the URL every minute while the cluster has a working leader.
            stacks: send only the problems of these stacks, which need not exist yet.
            severity: send only the problems that have at least this severity.

        Raises:
            InvalidArgument: the URL, the name, `stacks` or `severity` is not valid.
            AlreadyExists: the name is taken, or a receiver with this URL has another name, stacks or severity.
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
        """Sends a test message to the named receiver, or by default to all receivers, and returns those receivers.

        A failed delivery raises no error, but is reported in the receiver's `last_delivery.error`.

        Raises:
            NotFound: there is no such receiver.
        """
        request = ReceiverRequest(name=name)
        with rpc_errors("send a test message"):
            response = await self._connection.control.TestReceivers(request, timeout=_SENDING_TIMEOUT_S)
        return list(response.receivers)
