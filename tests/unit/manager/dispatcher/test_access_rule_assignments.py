"""Which nodes get access rules and protected routes, and what a client asks them to confirm."""

import base64
import hashlib
from typing import Any

import pytest

from orch_manager.dispatcher.access_rules import add_access_rules, open_part
from orch_model.ingress.access_rules import assigned_access_rules
from orch_model.ingress.listing import routes_digest
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Cluster, Secret, Service
from orch_proto.types_pb2 import ROUTE_PROTOCOL_H2C, Route
from support.manager.edge_harness import HOST, Edge, task

pytestmark = pytest.mark.guarantee("access rules fail closed")


class ProtectedEdge(Edge):
    """It runs a task of the protected service, and so learns of it even if it serves no routes."""

    def __init__(self) -> None:
        super().__init__()
        self.put(task("local", "old", node_id="edge"))
        self.put(Secret(id="users", spec={"data": b"ann:one\n"}))

    def protect(self, secret_id: str) -> None:
        """Changes only this service, as the dispatcher's watch would. An empty ID opens the host."""
        service = self.edit(Service, "web")
        service.stack_id = "shop"
        service.ClearField("protected_hosts")
        if secret_id:
            service.protected_hosts[HOST].access_rules.basic_auth_id = secret_id
        self.state.put(service)
        self.feed.service_changed("web")

    def header(self, service_id: str = "web") -> ServiceEndpoints:
        self.deliver()
        return self.agent.assigned.services[service_id]


def test_only_ingress_nodes_get_digests() -> None:
    """No node gets the secret, and a missing secret still asks for a password."""
    edge = ProtectedEdge()
    edge.protect("users")
    rules = edge.header().protected_hosts[HOST]
    digest = hashlib.sha256(rules.password_salt.encode() + base64.b64encode(b"ann:one")).digest()
    assert rules.password_digests == [digest]
    assert not edge.agent.assigned.secrets
    for constraints, count in ((["node.id == far"], 0), ([], 1)):
        cluster = edge.edit(Cluster, "cluster")
        cluster.spec.ingress.constraints[:] = constraints
        edge.put(cluster)
        assert len(edge.header().protected_hosts) == len(edge.header().routes) == count
    edge.protect("gone")
    assert edge.header().protected_hosts[HOST].password_salt
    assert not edge.header().protected_hosts[HOST].password_digests
    edge.protect("")
    assert (len(edge.header().routes), len(edge.header().protected_hosts)) == (1, 0)


def test_a_node_without_access_rules_gets_no_route_that_could_serve_a_protected_host() -> None:
    """That includes the wildcard of another service."""
    edge = ProtectedEdge()
    routes = [Route(host=host, port=80) for host in ("*.example.com", "open.example.com")]
    for secret_id, expected in (("", routes), ("users", routes[1:]), ("", routes)):
        edge.protect(secret_id)
        assert list(open_part(edge.state, ServiceEndpoints(routes=routes)).routes) == expected


def test_a_covered_host_reaches_each_revision_as_its_wildcard_does() -> None:
    """Only the copy of the route has the access rules."""
    service = Service(
        spec={"endpoint": {"routes": [{"host": "*.example.com", "port": 80}]}}, wildcard_served_hosts=[HOST]
    )
    service.protected_hosts[HOST].access_rules.basic_auth_id = "users"
    header = ServiceEndpoints(routes=service.spec.endpoint.routes)
    header.targets[1].ports["*.example.com"] = 81
    header.targets[1].protocols["*.example.com"] = ROUTE_PROTOCOL_H2C
    add_access_rules(ProtectedEdge().state, service, header, ServiceEndpoints())
    assert (header.routes[1], list(header.protected_hosts)) == (Route(host=HOST, port=80), [HOST])
    assert (header.targets[1].ports[HOST], header.targets[1].protocols[HOST]) == (81, ROUTE_PROTOCOL_H2C)


def test_a_wait_notices_every_option() -> None:
    """Each option of a route or its access rules changes the digest that nodes confirm."""
    options: list[dict[str, Any]] = [{}, {"sticky": True}, {"protocol": ROUTE_PROTOCOL_H2C}, {"hsts_s": 0}]
    variants = (
        {"allow_ips": ["::/0"]},
        {"basic_auth_id": "a"},
        {"basic_auth_id": "b"},
        {"forward_auth": "a"},
        {"public_paths": ["/a"]},
    )
    routes = [Route(host=HOST, **each) for each in options] + [Route(host=HOST, access_rules=each) for each in variants]
    digests = set()
    for route in routes:
        service = Service(spec={"endpoint": {"routes": [route]}})
        if route.HasField("access_rules"):
            service.protected_hosts[HOST].access_rules.CopyFrom(route.access_rules)
        digests.add(routes_digest([route], len, [assigned_access_rules(service)]))
    assert len(digests) == len(routes)
