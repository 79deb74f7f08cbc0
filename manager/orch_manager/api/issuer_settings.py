"""Handles the API calls that configure ACME certificates: DNS zones and the external account binding.

No response or error contains their credentials.
"""

import ipaddress
import re
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from orch_manager.errors import translate_errors
from orch_manager.route_certificates.dns_orders import DnsOrders
from orch_manager.state.dns_zones import CNAME_ONLY, KEYS_ID, challenge_name, issuer_keys, zone_of
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.cluster_settings import EXTERNAL_ACCOUNT_ADVICE, external_account_problem
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.ingress.syntax import CHALLENGE_PREFIX, is_local_host, is_valid_host, is_wildcard
from orch_proto import defaults
from orch_proto.control_pb2 import DnsZoneSummary, RemoveDnsZoneRequest, SetDnsZoneRequest, SetExternalAccountRequest
from orch_proto.objects_pb2 import DnsZone, IssuerKeys, Service
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted

_SEE_HELP: Final = "see orch dns-zone create --help"


async def set_zone(store: Store, orders: DnsOrders, request: SetDnsZoneRequest) -> None:
    """Adds or replaces a DNS zone for ACME challenges, after testing its credentials at the DNS provider.

    Raises:
        InvalidArgument: the name, the provider or its options are not valid.
        ResourceExhausted: there are too many zones.
    """
    name, what = request.name, "cannot set the DNS zone"
    zone = DnsZone(provider=request.provider, options=request.options, resolvers=request.resolvers)
    domain = name.removeprefix(CHALLENGE_PREFIX)
    if not is_valid_host(domain) or is_wildcard(domain) or "." not in domain:
        raise InvalidArgument(what, f"{name!r} is not a valid zone", "write a name such as example.com")
    if is_local_host(name):
        raise InvalidArgument(what, f"the local CA signs for all names in {name}", "deploy their routes without a zone")
    if not re.fullmatch(r"[a-z0-9]+", zone.provider):
        raise InvalidArgument(what, "a provider's name has only lower-case letters and digits", _SEE_HELP)
    for resolver in zone.resolvers:
        try:
            ipaddress.ip_address(resolver)
        except ValueError:
            raise InvalidArgument(what, f"the resolver {resolver!r} is not an IP address", _SEE_HELP) from None
    if zone.provider == CNAME_ONLY:
        if zone.options:
            raise InvalidArgument(what, f"the provider {CNAME_ONLY} takes no credentials", "leave out --env-file")
    elif reason := await orders.zone_problem(name, zone):
        raise InvalidArgument(what, reason, _SEE_HELP)

    def edit(transaction: Transaction, keys: IssuerKeys) -> None:
        zone.updated_at_unix_ms = transaction.now_unix_ms
        keys.dns_zones[name].CopyFrom(zone)
        keys.dns_revision += 1
        size = sum(each.ByteSize() for each in keys.dns_zones.values())
        if len(keys.dns_zones) > defaults.DNS_ZONES or size > defaults.DNS_ZONES_BYTES:
            reason = f"the limit is {defaults.DNS_ZONES} zones, with {defaults.DNS_ZONES_BYTES} bytes of credentials"
            raise ResourceExhausted(what, reason, "remove one with orch dns-zone rm")

    await _edit_keys(store, what, edit)


async def remove_zone(store: Store, request: RemoveDnsZoneRequest) -> None:
    """Removes a DNS zone and its credentials.

    Raises:
        NotFound: there is no such zone.
        FailedPrecondition: routes need the zone to renew their certificates, and `force` is not set.
    """
    what = "cannot remove the DNS zone"

    def edit(transaction: Transaction, keys: IssuerKeys) -> None:
        if request.name not in keys.dns_zones:
            raise NotFound(what, f"none is named {request.name!r}", "list them with orch dns-zone ls")
        hosts = _hosts_by_zone(transaction)[request.name]
        if hosts and not request.force:
            more = f" and {len(hosts) - 1} more" if len(hosts) > 1 else ""
            advice = "remove those routes first, or use --force; without a zone, wildcards and private hosts expire"
            raise FailedPrecondition(what, f"it is used to renew {min(hosts)}{more}", advice)
        del keys.dns_zones[request.name]
        keys.dns_revision += 1

    await _edit_keys(store, what, edit)


def list_zones(reader: StoreReader) -> list[DnsZoneSummary]:
    """Returns a summary of each DNS zone, without its credentials, ordered by name."""
    hosts = _hosts_by_zone(reader)
    return [
        DnsZoneSummary(
            name=name,
            provider=zone.provider,
            hosts=len(hosts[name]),
            updated_at_unix_ms=zone.updated_at_unix_ms,
            resolvers=zone.resolvers,
        )
        for name, zone in sorted(issuer_keys(reader).dns_zones.items())
    ]


def _hosts_by_zone(reader: StoreReader) -> defaultdict[str, list[str]]:
    zones = issuer_keys(reader).dns_zones
    routes = [
        route for service in reader.all(Service) if not service.pending_delete for route in claimed_routes(service)
    ]
    hosts = defaultdict(list)
    for host in {route.host for route in routes} - {route.host for route in routes if route.certificate_id}:
        hosts[zone_of(challenge_name(host), zones)].append(host)
    return hosts


async def set_external_account(store: Store, request: SetExternalAccountRequest) -> None:
    """Stores the ACME external account binding (RFC 8555, section 7.3.4), or removes it if it is empty.

    Raises:
        InvalidArgument: the key ID or the HMAC key is not valid.
    """
    what = "cannot set the external account"
    if problem := external_account_problem(request.key_id, request.hmac_key):
        raise InvalidArgument(what, problem, EXTERNAL_ACCOUNT_ADVICE)
    key = request.hmac_key.strip().rstrip("=").replace("+", "-").replace("/", "_")

    def edit(transaction: Transaction, keys: IssuerKeys) -> None:
        cluster = copy_of(cluster_of(transaction))
        if request.key_id not in ("", cluster.acme_eab_id):
            # Discard the ACME account, because a CA applies a binding only when an account is created.
            keys.acme_account_key_pem = b""
        cluster.acme_eab_id, keys.acme_eab_key = request.key_id, key
        transaction.update(cluster)

    await _edit_keys(store, what, edit)


async def _edit_keys(store: Store, what: str, edit: Callable[[Transaction, IssuerKeys], None]) -> None:
    def write(transaction: Transaction) -> None:
        keys = copy_of(issuer_keys(transaction))
        edit(transaction, keys)
        if transaction.get(IssuerKeys, KEYS_ID) is None:
            transaction.create(keys)
        else:
            transaction.update(keys)

    with translate_errors(what):
        await store.update(write, reason="certificate settings")
