"""Gives guards to the ingress nodes that apply them, and keeps guarded routes from all other nodes."""

from __future__ import annotations

import base64
import hashlib
from copy import deepcopy

from orch_manager.store.tables import StoreReader
from orch_model.ingress.guards import assigned_guards, with_covered_hosts
from orch_model.ingress.passwords import parse_passwords
from orch_model.ingress.syntax import route_name, wildcard_of
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Secret, Service


def add_guards(reader: StoreReader, service: Service, header: ServiceEndpoints, earlier: ServiceEndpoints) -> None:
    """Adds the guards of a header's routes. It reuses the digests in the service's `earlier` header."""
    for route in header.routes:
        route.ClearField("guard")
    _add_covered_hosts(service, header)
    by_salt = {guard.password_salt: list(guard.password_digests) for guard in earlier.guards.values()}
    for host, guard in assigned_guards(service).items():
        if salt := guard.password_salt:
            if salt not in by_salt:
                by_salt[salt] = _digests(reader.get(Secret, service.guards[host].guard.passwords_id), salt)
            guard.password_digests.extend(by_salt[salt])
        header.guards[host].CopyFrom(guard)
    # Admission cannot refuse the hosts that a wildcard comes to cover. An empty guard denies, and always fits.
    if sum(guard.ByteSize() for guard in header.guards.values()) > 1.5 * defaults.GUARDS_BYTES:
        for host in service.covered_hosts:
            header.guards[host].Clear()


def _add_covered_hosts(service: Service, header: ServiceEndpoints) -> None:
    """Adds the routes of covered hosts. They reach the tasks of each revision as their wildcard does."""
    own = list(header.routes)
    for route in with_covered_hosts(service, own)[len(own) :]:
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
    """Returns a header without guards, and without the routes that could serve a guarded host."""
    routes = [
        route
        for route in header.routes
        if route.host not in header.guards and not reader.find(Service, guarded=route.host)
    ]
    if len(routes) == len(header.routes):
        return header
    part = deepcopy(header)
    part.ClearField("guards")
    part.ClearField("routes")
    part.routes.extend(routes)
    return part
