"""The handle for routes and their certificates."""

from __future__ import annotations

import builtins
from collections.abc import Iterable

from orch._cluster import ClusterHandle
from orch._connection.connection import Connection
from orch._services import Services
from orch_model.ingress.listing import ServiceRoute, service_routes
from orch_proto.control_pb2 import Filter, ListTrafficRequest, RouteTraffic
from orch_rpc.errors import NotFound, rpc_errors


class Routes:
    """The hosts and paths under which services answer HTTPS requests. They are changed with their services."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self, *filters: Filter, **where: str | Iterable[str]) -> builtins.list[ServiceRoute]:
        """Returns the routes of the services that match, as in `Services.list`, ordered by host and path."""
        return service_routes(await Services(self._connection).list(*filters, **where))

    async def local_ca(self) -> str:
        """Returns the root certificate of the local CA as PEM, for clients to trust.

        Raises:
            NotFound: the local CA has not signed for any route yet.
        """
        if root := (await ClusterHandle(self._connection).get()).local_ca_pem:
            return root.decode()
        advice = "it is created for the first route; deploy a service with `x-orch: {routes: [shop.localhost]}`"
        raise NotFound("cannot export the root of the local CA", "there is none yet", advice)

    async def traffic(self, service: str = "") -> builtins.list[RouteTraffic]:
        """Returns the requests of each route on all nodes, in total and by version of the tasks. Redirects have none.

        The figures are up to one heartbeat period old. The totals start again when another manager becomes the leader.

        Args:
            service: a name or ID. The default is all services.

        Raises:
            NotFound: there is no such service.
        """
        with rpc_errors("read the requests of routes"):
            return list((await self._connection.control.ListTraffic(ListTrafficRequest(service=service))).routes)
