"""Reads the access rules in force on a service's hosts, and decides who may answer their forward auth.

A host with access rules is called *protected*. See docs/decisions/0103-access-rules.md.
"""

import hashlib
from copy import deepcopy
from typing import Final

from orch_model.ingress.routes_and_ports import served_routes
from orch_model.ingress.syntax import wildcard_of
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.dispatcher_pb2 import AssignedAccessRules
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import AccessRules, Route

#: Advice on how to accept a forward-auth service that now belongs to another owner.
REBIND_ADVICE: Final = "repeat `orch deploy` for this service, or change its forward_auth, for example by adding ?v=2"
_SALT_LENGTH: Final = 32


def owner_key(service: Service) -> str:
    """Returns a key for the owner of a service's routes: its team and its stack, as in "sales/stack shop".

    A service without a stack is its own owner. The key is made of names, so it stays the same when a stack is removed
    and deployed again.
    """
    annotations = service.spec.annotations
    stack = annotations.labels.get(NAMESPACE_LABEL)
    return f"{service.team}/stack {stack}" if stack else f"{service.team}/service {annotations.name}"


def owner_team(key: str) -> str:
    """Returns the team in an `owner_key`."""
    return key.partition("/")[0]


def owner_name(key: str) -> str:
    """Returns an `owner_key` without its team, for display, as in "stack shop"."""
    return key.partition("/")[2]


def may_authenticate_for(forward_auth_owner: str, service: Service) -> bool:
    """Returns whether a forward-auth service of the given owner may authenticate requests to `service`.

    A forward-auth service sees the clients' cookies and decides who gets in, so it must belong to the administrators or
    to the same team. `forward_auth_owner` is an `owner_key`.
    """
    team = owner_team(forward_auth_owner)
    return not team or team == service.team  # the administrators have no team


def forward_auth_host(rules: AccessRules) -> str:
    """Returns the host in the rules' forward-auth address, or an empty string."""
    return rules.forward_auth.partition("/")[0]


def with_wildcard_served_hosts(service: Service, routes: list[Route]) -> list[Route]:
    """Returns `routes` plus copies of its wildcard routes for the protected hosts that those wildcards serve.

    Such a host has access rules but no route of its own (`Service.wildcard_served_hosts`). Each copy has that host in
    place of the wildcard.
    """
    copies = []
    for host in service.wildcard_served_hosts:
        wildcard = wildcard_of(host)
        for route in routes:
            if route.host == wildcard:
                copies.append(deepcopy(route))
                copies[-1].host = host
    return routes + copies


def assigned_routes(service: Service) -> list[Route]:
    """Returns the routes that the proxy is configured with for a service.

    These are the routes that the service currently serves, plus copies of its wildcard routes for the protected hosts
    that have no route of their own.
    """
    return with_wildcard_served_hosts(service, served_routes(service))


def protected_names(service: Service) -> set[str]:
    """Returns a service's hosts that have access rules, and the wildcards that could serve those hosts.

    Only ingress nodes get the routes for these names. If any host uses forward auth, all of the service's hosts count,
    because a node needs the access rules to remove a forged identity from requests.
    """
    if service.pending_delete:
        return set()
    hosts = set(service.protected_hosts)
    if any(each.access_rules.forward_auth for each in service.protected_hosts.values()):
        hosts.update(route.host for route in served_routes(service))
    return {*hosts, *map(wildcard_of, hosts)}


def assigned_access_rules(service: Service) -> dict[str, AssignedAccessRules]:
    """Returns the access rules of a service's hosts in the form that is sent to nodes, by host.

    The digests of the basic auth passwords are not filled in.
    """
    assigned = {}
    for host in {route.host for route in assigned_routes(service) if route.host in service.protected_hosts}:
        stored = service.protected_hosts[host]
        rules = stored.access_rules
        assigned[host] = AssignedAccessRules(
            allow_ips=rules.allow_ips, forward_auth=rules.forward_auth, public_paths=rules.public_paths
        )
        if rules.basic_auth or rules.basic_auth_id:
            # A secret's ID is random and its content never changes, so the salt also identifies which passwords a node
            # has.
            assigned[host].password_salt = hashlib.sha256(rules.basic_auth_id.encode()).hexdigest()[:_SALT_LENGTH]
        # Check again, because either service may have moved to another team.
        if may_authenticate_for(stored.forward_auth_owner, service):
            assigned[host].forward_auth_owner = stored.forward_auth_owner
            assigned[host].forward_auth_route_path = stored.forward_auth_route_path
    return assigned
