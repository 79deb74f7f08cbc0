"""The routing mesh: a published port on a node without local tasks. Both nodes run the shipped firewall."""

import json
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from orch_network.protocol import Peer, PublishedPort, Remote
from support.network.lab import Lab
from support.network.netlab import FRONT, call_echo, load_firewall, service, task, udp_socket, until

ENTRY, HOME = "203.0.113.1", "203.0.113.2"


@pytest.fixture
def home(lab: Lab) -> Iterator[Lab]:
    """Yields a second node, which runs the task of a service. The first publishes its ports."""
    home = Lab()
    try:
        lab.link_to(home, ENTRY, HOME)
        for each in (lab, home):
            load_firewall(each.node_path, "203.0.113.0/24")
            each.start()
        web = service("web", "10.0.1.2", ("web", "10.0.1.10"))
        with home.connect() as home_client:
            home_client.network_set(replace(FRONT, vni=4711, underlay=HOME))
            home_client.attach(task("web", "10.0.1.10"))
            home_client.peers_set([Peer(ENTRY)])
            home_client.service_patch(FRONT.id, replace(web, meshed=True))
        with lab.connect() as entry_client:
            entry_client.network_set(replace(FRONT, vni=4711, underlay=ENTRY))
            entry_client.service_patch(FRONT.id, replace(web, remotes=(Remote("10.0.1.10", HOME),)))
            for kind, number in (("tcp", 80), ("udp", 53)):
                home.serve(home.task_path("web"), "web", number, kind=kind)
                entry_client.port_patch(
                    PublishedPort(kind, 8000 + number, FRONT.id, web.id, number, endpoints=("10.0.1.10",))
                )
        yield home
    finally:
        home.close()


def test_port_is_forwarded_to_another_node(lab: Lab, home: Lab) -> None:
    """The task responds over TCP and UDP, and sees the entry node as its client."""
    expected = {"name": "web", "client": ENTRY}
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080) == expected
    with udp_socket(lab.client_path) as client:
        client.sendto(b"?", (lab.NODE_ADDRESS, 8053))
        data, source = client.recvfrom(2048)
    assert json.loads(data) == expected
    assert source == (lab.NODE_ADDRESS, 8053)


@pytest.mark.slow
def test_a_client_cannot_pose_as_a_server_of_the_entry_node(lab: Lab, home: Lab) -> None:
    """If it kept its source port, it would get what the task sends to that port of the node."""
    with lab.connect() as net:
        net.port_patch(PublishedPort("udp", 5060, FRONT.id, "id-web", 5060, endpoints=("10.0.1.10",)))
        until(net.flows_settle)
    with udp_socket(home.task_path("web"), 2) as web, udp_socket(lab.client_path, 2) as client:
        web.bind(("", 5060))
        client.bind(("", 5080))
        client.sendto(b"?", (lab.NODE_ADDRESS, 5060))
        _, source = web.recvfrom(1)
        web.sendto(b"secret", (ENTRY, 5080))
        web.sendto(b"answer", source)
        assert client.recv(10) == b"answer"
