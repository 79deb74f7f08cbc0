"""Adds the access rules of routes, such as basic auth, to the service discovery data that nodes receive.

Only ingress nodes enforce access rules. All other nodes receive neither the rules nor the routes that they protect.
"""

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
    """Adds the access rules of a service's protected hosts to `header`, the service's description for nodes.

    Basic auth passwords are added as salted digests. To save hashing them again, the digests in `earlier`, the
    service's previous header, are reused if the salt is the same.
    """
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
    # Admission cannot enforce the size limit for a host that falls back to a wildcard route later. If the rules have
    # grown too large, those hosts get empty access rules, which deny every request and always fit.
    if sum(rules.ByteSize() for rules in header.protected_hosts.values()) > 1.5 * defaults.ACCESS_RULES_BYTES:
        for host in service.wildcard_served_hosts:
            header.protected_hosts[host].Clear()


def _add_covered_hosts(service: Service, header: ServiceEndpoints) -> None:
    """Adds a copy of each wildcard route to `header` for every protected host that the wildcard serves.

    Each copy reaches the tasks of each revision on the same port, and with the same protocol, as the wildcard route.
    """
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
        return []  # without valid passwords, every login is refused
    return sorted(hashlib.sha256(salt.encode() + base64.b64encode(line)).digest() for line in lines)


def open_part(reader: StoreReader, header: ServiceEndpoints) -> ServiceEndpoints:
    """Returns the version of a service's header for the nodes that do not enforce access rules.

    It has no access rules, and no route for a host that any service protects. If there is no such route, `header`
    itself is returned.
    """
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
