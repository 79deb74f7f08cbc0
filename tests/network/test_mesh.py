"""The routing mesh: a published port on a node without local tasks. Both nodes run the shipped firewall."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest

from network.conftest import Lab
from network.netlab import FRONT, call_echo, load_firewall, service, task, udp_socket
from orch_network.protocol import Peer, PublishedPort, Remote

ENTRY, HOME = "203.0.113.1", "203.0.113.2"


@pytest.fixture
def entry(lab: Lab) -> Iterator[Lab]:
    """Yields a node that publishes two ports of a service whose task runs on a second node."""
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
        yield lab
    finally:
        home.close()


def test_port_is_forwarded_to_another_node(entry: Lab) -> None:
    """The task responds over TCP and UDP, and sees the entry node as its client."""
    expected = {"name": "web", "client": ENTRY}
    assert call_echo(entry.client_path, entry.NODE_ADDRESS, 8080) == expected
    with udp_socket(entry.client_path) as client:
        client.sendto(b"?", (entry.NODE_ADDRESS, 8053))
        data, source = client.recvfrom(2048)
    assert json.loads(data) == expected
    assert source == (entry.NODE_ADDRESS, 8053)
