"""What the nodes that serve routes receive, and what an agent makes of it."""

import pytest

from orch_agent.network.desired_state import LocalNode, service_on_network
from orch_manager.state import task_states
from orch_proto.objects_pb2 import Cluster, HostCertificate, Node, Service, Task
from orch_proto.types_pb2 import HEALTH_STATE_UNHEALTHY
from support.manager.edge_harness import HOST, Edge, task


def test_an_ingress_node_gets_the_service_its_network_and_its_certificate() -> None:
    """It gets no other key, and the task's node learns where to send its replies."""
    edge = Edge()
    assert edge.reached() == {"first": "old"}
    assigned = edge.agent.assigned
    assert assigned.certificates == {HOST: HostCertificate(id=HOST, pem=b"key")}
    assert assigned.ingress is not None
    assert assigned.ingress.acme_thumbprint == "print"
    assert assigned.services["web"].networks[0].endpoints[0].spec_version == 7
    web = assigned.services["web"]
    assert service_on_network(web, web.networks[0], (), LocalNode("far", "192.0.2.2"), spans=True).meshed
    assert "192.0.2.1" in assigned.peers
    topic = edge.feed.topic_of("web")
    assert topic is not None
    assert edge.feed.audiences.of(topic.audience) == {"edge"}, "drains wait for this node"


def test_an_unhealthy_task_does_not_count_as_starting() -> None:
    """Starting tasks get connections while none is healthy. A hung task would keep those clients waiting."""
    edge = Edge()
    hung = edge.edit(Task, "first")
    hung.status.health.state = HEALTH_STATE_UNHEALTHY
    edge.put(hung)
    edge.deliver()
    (on_network,) = edge.agent.assigned.services["web"].networks
    assert not on_network.endpoints
    assert [endpoint.stopping for endpoint in on_network.silent] == [True]


def test_a_certificate_is_sent_only_when_it_changes() -> None:
    """A new or renewed certificate is one change. A failed attempt is none."""
    edge = Edge()
    edge.put(HostCertificate(id=HOST))
    edge.deliver()
    assert not edge.agent.assigned.certificates
    for pem in (b"first", b"second"):
        edge.put(HostCertificate(id=HOST, pem=pem))
        edge.deliver()
        assert (edge.agent.assigned.certificates[HOST].pem, len(edge.changes)) == (pem, 1)
    failed = edge.edit(HostCertificate, HOST)
    failed.status.error = "the CA is down"
    edge.put(failed)
    edge.deliver()
    assert edge.changes == []


def test_keys_follow_the_constraint_and_the_labels() -> None:
    """A node that stops serving routes loses the keys, although it still runs a task of the service."""
    edge = Edge()
    edge.put(task("local", "old", node_id="edge"))
    edge.deliver()
    cluster = edge.edit(Cluster, "cluster")
    cluster.spec.ingress.constraints.append("node.labels.edge == yes")
    edge.put(cluster)
    delta, assigned = edge.deliver(), edge.agent.assigned
    assert delta.ingress_changed
    assert (assigned.ingress, assigned.certificates) == (None, {})
    edge.put(HostCertificate(id=HOST, pem=b"renewed"))
    edge.deliver()
    assert not assigned.certificates
    node = edge.edit(Node, "edge")
    node.spec.annotations.labels["edge"] = "yes"
    edge.put(node)
    assert edge.deliver().ingress_changed
    assert assigned.certificates[HOST].pem == b"renewed"


@pytest.mark.parametrize("networks", [("new",), ("old", "new"), ()])
def test_tasks_keep_their_network_while_the_service_moves(networks: tuple[str, ...]) -> None:
    """Old and new tasks are reached side by side, and the old network stays until its last task has stopped."""
    edge, joined = Edge(), networks or ("ingress",)
    service = edge.edit(Service, "web")
    service.spec.task.ClearField("networks")
    for network_id in networks:
        service.spec.task.networks.add(target=network_id)
    edge.put(service)
    edge.put(task("second", *joined))
    assert edge.reached() == {"first": "old", "second": joined[-1]}
    old = edge.edit(Task, "first")
    old.desired_state = task_states.SHUTDOWN
    edge.put(old)
    assert edge.reached() == {"second": joined[-1]}
    assert edge.agent.assigned.networks.keys() == {"old", joined[-1]}
    old = edge.edit(Task, "first")
    old.status.state = task_states.SHUTDOWN
    edge.put(old)
    edge.deliver()
    assert edge.agent.assigned.networks.keys() == {joined[-1]}


def test_routes_need_no_tasks() -> None:
    """An idle service keeps its network. One that only redirects needs none, and one being removed needs nothing."""
    edge = Edge()
    edge.state.remove(Task, "first")
    service = edge.edit(Service, "web")
    service.spec.idle_after_ms, service.idle_since_unix_ms = 1000, 1
    edge.put(service)
    assert edge.reached() == {}
    assigned = edge.agent.assigned
    assert assigned.services["web"].idle_after_ms == 1000
    assert assigned.networks.keys() == {"old"}
    service = edge.edit(Service, "web")
    service.spec.endpoint.routes[0].redirect = "example.com"
    edge.put(service)
    edge.deliver()
    assert (list(assigned.networks), list(assigned.services), list(assigned.certificates)) == ([], ["web"], [HOST])
    service = edge.edit(Service, "web")
    service.pending_delete = True
    edge.put(service)
    edge.deliver()
    assert (assigned.services, assigned.certificates) == ({}, {})


def test_a_task_finishes_requests_to_a_route_that_is_younger_than_it() -> None:
    """The longer stop delay comes with the order to stop."""
    edge = Edge()
    edge.put(task("local", "old", node_id="edge"))
    edge.deliver()
    assert not edge.agent.assigned.tasks["local"].finishes_requests, "an unhealthy task is replaced without delay"
    stopping = edge.edit(Task, "local")
    stopping.desired_state = task_states.SHUTDOWN
    edge.put(stopping)
    edge.deliver()
    assert edge.agent.assigned.tasks["local"].finishes_requests
