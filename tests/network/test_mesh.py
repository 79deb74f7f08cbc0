"""A published port on a node whose own tasks do not serve it. Both nodes run the shipped firewall."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest

from network.conftest import Lab
from network.netlab import FIREWALL, FRONT, ask, service, task, tool, udp_socket
from orch_network.protocol import PublishedPort, Remote

ENTRY, HOME = "203.0.113.1", "203.0.113.2"


@pytest.fixture
def entry(lab: Lab) -> Iterator[Lab]:
    """A node that publishes two ports of a service whose task is on the node at the other end of a wire."""
    home = Lab()
    try:
        lab.wire_to(home, ENTRY, HOME)
        for each in (lab, home):
            tool(each.node_path, "nft", "-f", FIREWALL)
            each.start()
        web = service("web", "10.0.1.2", ("web", "10.0.1.10"))
        with home.connect() as there:
            there.network_set(replace(FRONT, vni=4711, underlay=HOME))
            there.attach(task("web", "10.0.1.10"))
            there.service_patch(FRONT.id, replace(web, peers=(ENTRY,)))
        with lab.connect() as here:
            here.network_set(replace(FRONT, vni=4711, underlay=ENTRY))
            here.service_patch(FRONT.id, replace(web, remotes=(Remote("10.0.1.10", HOME),)))
            for kind, number in (("tcp", 80), ("udp", 53)):
                home.serve(home.task_path("web"), "web", number, kind=kind)
                here.port_patch(PublishedPort(kind, 8000 + number, FRONT.id, web.id, number, endpoints=("10.0.1.10",)))
        yield lab
    finally:
        home.close()


def test_a_port_leads_to_another_node(entry: Lab) -> None:
    """By TCP and by UDP the task answers, and sees the node that took the call."""
    expected = {"name": "web", "client": ENTRY}
    assert ask(entry.client_path, entry.NODE_ADDRESS, 8080) == expected
    with udp_socket(entry.client_path) as client:
        client.sendto(b"?", (entry.NODE_ADDRESS, 8053))
        data, source = client.recvfrom(2048)
    assert json.loads(data) == expected
    assert source == (entry.NODE_ADDRESS, 8053)
