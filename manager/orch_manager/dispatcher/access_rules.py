"""Gives access rules to the ingress nodes that apply them, and keeps protected routes from all other nodes."""

from __future__ import annotations

import base64
import hashlib
from copy import deepcopy

from orch_manager.store.tables import StoreReader
from orch_model.ingress.access_rules import assigned_access_rules, with_wildcard_served_hosts
from orch_model.ingress.passwords import parse_passwords
from orch_model.ingress.syntax import route_name, wildcard_of
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Secret, Service


def add_access_rules(
    reader: StoreReader, service: Service, header: ServiceEndpoints, earlier: ServiceEndpoints
) -> None:
    """Adds the access rules of a header's routes. It reuses the digests in the service's `earlier` header."""
    for route in header.routes:
        route.ClearField("access_rules")
    _add_covered_hosts(service, header)
    by_salt = {rules.password_salt: list(rules.password_digests) for rules in earlier.protected_hosts.values()}
    for host, rules in assigned_access_rules(service).items():
        if salt := rules.password_salt:
            if salt not in by_salt:
                by_salt[salt] = _digests(
                    reader.get(Secret, service.protected_hosts[host].access_rules.basic_auth_id), salt
                )
            rules.password_digests.extend(by_salt[salt])
        header.protected_hosts[host].CopyFrom(rules)
    # Admission cannot refuse the hosts that a wildcard comes to serve. Empty access rules deny, and always fit.
    if sum(rules.ByteSize() for rules in header.protected_hosts.values()) > 1.5 * defaults.ACCESS_RULES_BYTES:
        for host in service.wildcard_served_hosts:
            header.protected_hosts[host].Clear()


def _add_covered_hosts(service: Service, header: ServiceEndpoints) -> None:
    """Adds the routes of protected hosts that a wildcard serves. They reach each revision's tasks as it does."""
    own = list(header.routes)
    for route in with_wildcard_served_hosts(service, own)[len(own) :]:
        header.routes.append(route)
        original = wildcard_of(route.host) + route.path
        for targets in header.targets.values():
            if original in targets.ports:
                targets.ports[route_name(route)] = targets.ports[original]
            if original in targets.protocols:
                targets.protocols[route_name(route)] = targets.protocols[original]


def _digests(secret: Secret | None, salt: str) -> list[bytes]:
    try:
        lines = parse_passwords(secret.spec.data) if secret else []
    except ValueError:
        return []  # nobody enters
    return sorted(hashlib.sha256(salt.encode() + base64.b64encode(line)).digest() for line in lines)


def open_part(reader: StoreReader, header: ServiceEndpoints) -> ServiceEndpoints:
    """Returns a header without access rules, and without the routes that could serve a protected host."""
    routes = [
        route
        for route in header.routes
        if route.host not in header.protected_hosts and not reader.find(Service, protected=route.host)
    ]
    if len(routes) == len(header.routes):
        return header
    part = deepcopy(header)
    part.ClearField("protected_hosts")
    part.ClearField("routes")
    part.routes.extend(routes)
    return part
