"""Which nodes get guards and guarded routes, and what a client asks them to confirm."""

from __future__ import annotations

import base64
import hashlib
from typing import Any

import pytest

from orch_manager.dispatcher.guards import add_guards, open_part
from orch_model.ingress.guards import assigned_guards
from orch_model.ingress.listing import routes_digest
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Cluster, Secret, Service
from orch_proto.types_pb2 import ROUTE_PROTOCOL_H2C, Route
from support.manager.edge_harness import HOST, Edge, task

pytestmark = pytest.mark.guarantee("access rules fail closed")


class GuardedEdge(Edge):
    """It runs a task of the guarded service, and so learns of it even if it serves no routes."""

    def __init__(self) -> None:
        super().__init__()
        self.put(task("local", "old", node_id="edge"))
        self.put(Secret(id="users", spec={"data": b"ann:one\n"}))

    def guard(self, secret_id: str) -> None:
        """Changes only this service, as the dispatcher's watch would. An empty ID opens the host."""
        service = self.edit(Service, "web")
        service.stack_id = "shop"
        service.ClearField("guards")
        if secret_id:
            service.guards[HOST].guard.passwords_id = secret_id
        self.state.put(service)
        self.feed.service_changed("web")

    def header(self, service_id: str = "web") -> ServiceEndpoints:
        self.deliver()
        return self.agent.assigned.services[service_id]


def test_only_ingress_nodes_get_digests() -> None:
    """No node gets the secret, and a missing secret still asks for a password."""
    edge = GuardedEdge()
    edge.guard("users")
    guard = edge.header().guards[HOST]
    digest = hashlib.sha256(guard.password_salt.encode() + base64.b64encode(b"ann:one")).digest()
    assert guard.password_digests == [digest]
    assert not edge.agent.assigned.secrets
    for constraints, count in ((["node.id == far"], 0), ([], 1)):
        cluster = edge.edit(Cluster, "cluster")
        cluster.spec.ingress.constraints[:] = constraints
        edge.put(cluster)
        assert len(edge.header().guards) == len(edge.header().routes) == count
    edge.guard("gone")
    assert edge.header().guards[HOST].password_salt
    assert not edge.header().guards[HOST].password_digests
    edge.guard("")
    assert (len(edge.header().routes), len(edge.header().guards)) == (1, 0)


def test_a_node_without_guards_gets_no_route_that_could_serve_a_guarded_host() -> None:
    """That includes the wildcard of another service."""
    edge = GuardedEdge()
    routes = [Route(host=host, port=80) for host in ("*.example.com", "open.example.com")]
    for secret_id, expected in (("", routes), ("users", routes[1:]), ("", routes)):
        edge.guard(secret_id)
        assert list(open_part(edge.state, ServiceEndpoints(routes=routes)).routes) == expected


def test_a_covered_host_reaches_each_revision_as_its_wildcard_does() -> None:
    """Only the copy of the route has the guard."""
    service = Service(spec={"endpoint": {"routes": [{"host": "*.example.com", "port": 80}]}}, covered_hosts=[HOST])
    service.guards[HOST].guard.passwords_id = "users"
    header = ServiceEndpoints(routes=service.spec.endpoint.routes)
    header.targets[1].ports["*.example.com"] = 81
    header.targets[1].protocols["*.example.com"] = ROUTE_PROTOCOL_H2C
    add_guards(GuardedEdge().state, service, header, ServiceEndpoints())
    assert (header.routes[1], list(header.guards)) == (Route(host=HOST, port=80), [HOST])
    assert (header.targets[1].ports[HOST], header.targets[1].protocols[HOST]) == (81, ROUTE_PROTOCOL_H2C)


def test_a_wait_notices_every_option() -> None:
    """Each option of a route or its guard changes the digest that nodes confirm."""
    options: list[dict[str, Any]] = [{}, {"sticky": True}, {"protocol": ROUTE_PROTOCOL_H2C}, {"hsts_s": 0}]
    guards = ({"allow": ["::/0"]}, {"passwords_id": "a"}, {"passwords_id": "b"}, {"login": "a"}, {"public": ["/a"]})
    routes = [Route(host=HOST, **each) for each in options] + [Route(host=HOST, guard=each) for each in guards]
    digests = set()
    for route in routes:
        service = Service(spec={"endpoint": {"routes": [route]}})
        if route.HasField("guard"):
            service.guards[HOST].guard.CopyFrom(route.guard)
        digests.add(routes_digest([route], len, [assigned_guards(service)]))
    assert len(digests) == len(routes)
