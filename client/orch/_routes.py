"""The `client.routes` handle, for HTTPS routes, their certificates and their traffic."""

import asyncio
import builtins
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from orch._cluster import ClusterHandle
from orch._connection.connection import Connection
from orch._connection.reconnect import repeating
from orch._convergence.wait import WAIT_TIMEOUT_S
from orch._node_calls import ask_nodes
from orch._nodes import Nodes
from orch._services import Services
from orch._usage import RequestCounts, read_requests
from orch_model.ingress.access_rules import assigned_access_rules
from orch_model.ingress.listing import ServiceRoute, routes_digest, service_routes
from orch_model.status.problem import ClusterProblem
from orch_model.status.route_problems import NO_INGRESS, route_problems, serving_nodes
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import (
    ClusterInfoResponse,
    DnsZoneSummary,
    Filter,
    ListDnsZonesRequest,
    ListTrafficRequest,
    RemoveDnsZoneRequest,
    RouteTraffic,
    SetDnsZoneRequest,
    SetExternalAccountRequest,
)
from orch_proto.node_pb2 import NodeCall, RoutesServedCall, UsageCall
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import NotFound, rpc_errors
from orch_support.clock import now_unix_ms


@dataclass(frozen=True, slots=True)
class RouteReport:
    """The state of a set of routes, as `Routes.wait` reports it.

    The routes are being served if `waits_for` is empty and no problem is critical.
    """

    #: The routes, ordered by host and path.
    routes: Sequence[ServiceRoute] = ()
    #: The problems with the routes' certificates and with the ingress nodes, as in `ClusterHandle.status`.
    problems: Sequence[ClusterProblem] = ()
    #: The ingress nodes that serve the routes.
    nodes: Sequence[Node] = ()
    #: What is still pending, such as "the certificate for shop.example.com", or an empty string.
    waits_for: str = ""


@dataclass
class _Known:
    """The results that `Routes.wait` caches between polls, so that it need not request them again."""

    nodes: Mapping[str, Node] = field(default_factory=dict)
    revision: str = ""
    #: The IDs of the nodes that have confirmed that they serve the routes, by the digest of those routes.
    served: dict[object, set[str]] = field(default_factory=dict)


class Routes:
    """Inspects routes, and configures how their certificates are issued.

    A route is a host and path under which a service answers HTTPS requests. To add or change a route, update its
    service.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self, *filters: Filter, **where: str | Iterable[str]) -> builtins.list[ServiceRoute]:
        """Returns the routes of services, ordered by host and path.

        The arguments select the services, as in `Services.list`.
        """
        return service_routes(await Services(self._connection).list(*filters, brief=False, **where))

    async def wait(
        self,
        *,
        timeout_s: float = WAIT_TIMEOUT_S,
        on_progress: Callable[[RouteReport, float], None] = lambda _report, _waited_s: None,
        **where: str | Iterable[str],
    ) -> RouteReport:
        """Waits until the routes are ready to serve requests, and returns a report of their state.

        The wait ends when every host has a certificate or its certificate order has failed, and every working ingress
        node serves the routes. It does not wait for tasks, so call `Stacks.wait_converged` first.

        Args:
            timeout_s: the timeout in seconds. A timeout raises no error, but `RouteReport.waits_for` in the result says
                what is still pending.
            on_progress: called with each intermediate report, and the seconds since the wait began.
            **where: selects the services, as in `list`.
        """
        started_s = time.monotonic()
        known = _Known()
        while True:
            report = await repeating(self._connection, partial(self._check, known, **where))
            waited_s = time.monotonic() - started_s
            if not report.waits_for or waited_s >= timeout_s:
                return report
            on_progress(report, waited_s)
            await asyncio.sleep(min(0.05 + waited_s / 10, 1))

    async def _check(self, known: _Known, /, **where: str | Iterable[str]) -> RouteReport:
        if not (routes := await self.list(**where)):
            return RouteReport()
        info = ClusterInfoResponse(cluster=await ClusterHandle(self._connection).get())
        services = {each.service.id: each.service for each in routes}
        known.nodes, known.revision = await Nodes(self._connection).refresh(known.nodes, known.revision)
        snapshot = Snapshot(now_unix_ms(), info, known.nodes, services=services)
        problems = route_problems(snapshot)
        nodes = serving_nodes(snapshot)
        if not nodes:
            is_hopeless = any(each.key == NO_INGRESS for each in problems)
            return RouteReport(routes, problems, (), "" if is_hopeless else "an ingress node")
        if hosts := {each.route.host for each in routes if not each.has_certificate and not each.certificate.error}:
            delays = [each.certificate.delay for each in routes if each.route.host in hosts and each.certificate.delay]
            reason = f": {delays[0]}" if delays else ""
            return RouteReport(routes, problems, (), f"the certificate for {_some(hosts)}{reason}")
        expiries = {
            each.route.host: 0 if each.is_served_by_wildcard else each.certificate.not_after_unix_ms for each in routes
        }
        rules_by_host = map(assigned_access_rules, services.values())
        digest = routes_digest((each.route for each in routes), expiries.__getitem__, rules_by_host)
        call = NodeCall(routes_served=RoutesServedCall(service_ids=services, digest=digest))
        served = known.served.setdefault(digest, set())
        unconfirmed = {node.id for node in nodes} - served
        answers = await ask_nodes(self._connection, call, "check the routes", among=unconfirmed)
        served.update(each.node_id for each in answers if each.result.routes_served)
        # Keep waiting for a node that does not answer: it will either catch up or be marked as down.
        behind = [snapshot.node_name(node.id) for node in nodes if node.id not in served]
        return RouteReport(routes, problems, nodes, f"the proxy on {_some(behind)}" if behind else "")

    async def local_ca(self) -> str:
        """Returns the root certificate of the local CA as PEM, for clients to trust.

        The local CA signs the certificates of routes that have none from an ACME server.

        Raises:
            NotFound: the local CA has not signed a certificate for any route yet.
        """
        if root := (await ClusterHandle(self._connection).get()).local_ca_pem:
            return root.decode()
        advice = "it is created for the first route; deploy a service with `x-orch: {routes: [shop.localhost]}`"
        raise NotFound("cannot export the root of the local CA", "there is none yet", advice)

    async def set_dns_zone(
        self, name: str, provider: str, options: Mapping[str, str], *, resolvers: Sequence[str] = ()
    ) -> None:
        """Configures a DNS zone, so that certificates for its hosts are validated with the ACME DNS challenge.

        Failed certificate orders for these hosts are retried immediately.

        Args:
            name: the zone's domain in lower case. The zone includes all names below it.
            provider: the name of a dns-lexicon provider, or ``cname`` if CNAME records delegate the challenges to
                another zone.
            options: the provider's options, such as ``auth_token``. They are write-only: no call returns them.
            resolvers: the IP addresses of up to three resolvers that see the zone as the CA does. They are needed only
                if the managers' own resolvers do not.

        Raises:
            InvalidArgument: the provider or an option is unknown, or the leader cannot sign in to the provider.
        """
        request = SetDnsZoneRequest(name=name, provider=provider, options=options, resolvers=resolvers)
        timeout_s = (defaults.DNS_SIGN_IN_TIMEOUT_MS + defaults.RPC_TIMEOUT_MS) / 1000
        with rpc_errors("set the DNS zone"):
            await self._connection.control.SetDnsZone(request, timeout=timeout_s)

    async def dns_zones(self) -> builtins.list[DnsZoneSummary]:
        """Returns the DNS zones that `set_dns_zone` has configured, without their credentials, ordered by name."""
        with rpc_errors("list the DNS zones"):
            return list((await self._connection.control.ListDnsZones(ListDnsZonesRequest())).zones)

    async def remove_dns_zone(self, name: str, *, force: bool = False) -> None:
        """Removes a DNS zone and its credentials. The zone's hosts keep their certificates until these expire.

        Raises:
            NotFound: there is no such zone.
            FailedPrecondition: routes use the zone, and `force` is not set.
        """
        with rpc_errors("remove the DNS zone"):
            await self._connection.control.RemoveDnsZone(RemoveDnsZoneRequest(name=name, force=force))

    async def set_external_account(self, key_id: str, hmac_key: str) -> None:
        """Stores the ACME external account binding (EAB) that some CAs require. Two empty strings remove it.

        Raises:
            InvalidArgument: only one of the two values is given, or `hmac_key` is not in Base64.
        """
        request = SetExternalAccountRequest(key_id=key_id, hmac_key=hmac_key)
        with rpc_errors("set the external account"):
            await self._connection.control.SetExternalAccount(request)

    async def history(
        self, service_id: str, span_ms: int = defaults.USAGE_FINE_KEPT_MS, *, steps: int = 60, wait_ms: int = 0
    ) -> RequestCounts:
        """Returns the recent history of requests, errors and response times for a service's routes.

        Routes that redirect are not counted.

        Args:
            service_id: the service's ID.
            span_ms: how far to look back, at most a week. The length of a step is a multiple of 10 seconds, of 5
                minutes if the span exceeds an hour, or of an hour if it exceeds a day.
            steps: the maximum number of steps in each time series.
            wait_ms: a shorter timeout for slow nodes than other calls have, or 0 for the usual timeout.
        """
        call = UsageCall(detail=UsageCall.DETAIL_REQUESTS, service_id=service_id, steps=steps, wait_ms=wait_ms)
        return await read_requests(self._connection, call, span_ms)

    async def traffic(self, service: str = "") -> builtins.list[RouteTraffic]:
        """Returns the request counts of each route, summed over all nodes, in total and for each service revision.

        Routes that redirect have no counts. The figures are up to one heartbeat period old, and the totals are reset
        when another manager becomes the leader.

        Args:
            service: the name or ID of a service. The default is all services.

        Raises:
            NotFound: there is no such service.
        """
        with rpc_errors("read the requests of routes"):
            return list((await self._connection.control.ListTraffic(ListTrafficRequest(service=service))).routes)


def _some(names: Collection[str]) -> str:
    return min(names) + (f" and {len(names) - 1} more" if len(names) > 1 else "")
