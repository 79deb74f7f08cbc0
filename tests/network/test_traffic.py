"""Traffic of tasks on one node: within a network, balanced, published, outward."""

from __future__ import annotations

import errno
import socket
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from network.netlab import BACK, FRONT, ask, inside, ping, service, task, tool, tracked, udp_socket, until
from orch_network.client import NetworkClient
from orch_network.datapath.rules import ANSWER_MARK, MESH_ANSWER_MARK
from orch_network.protocol import Network, PublishedPort, Task, TaskAddress
from orch_network.store import WantedStore

if TYPE_CHECKING:
    from network.conftest import Lab


def test_tasks_of_a_network_reach_each_other_with_their_own_addresses(lab: Lab, net: NetworkClient) -> None:
    """A task reaches another by its address, and is seen under its own."""
    net.network_set(FRONT)
    first = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.1.6"))
    lab.serve(lab.task_path("b"), "b", 80)
    assert ask(first, "10.0.1.6", 80) == {"name": "b", "client": "10.0.1.5"}
    assert "mtu 1450" in tool(first, "ip", "link", "show", "eth0")


def test_networks_do_not_see_each_other(lab: Lab, net: NetworkClient) -> None:
    """A task cannot reach a task of a network that it is not in, not even with subnets that overlap."""
    net.network_set(FRONT)
    net.network_set(BACK)
    net.network_set(Network("net3", "twin", FRONT.subnet, FRONT.gateway))
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.2.5", BACK))
    net.attach(Task("c", (TaskAddress("net3", "10.0.1.9"),), "net3"))
    for task_id in "bc":
        lab.serve(lab.task_path(task_id), task_id, 80)
    for address in ("10.0.2.5", "10.0.1.9"):
        with pytest.raises(OSError):  # noqa: PT011 -- unreachable, refused or lost: anything but an answer
            ask(a, address, 80, timeout_s=0.5)


def test_routers_are_closed_to_tasks_of_other_networks(lab: Lab, net: NetworkClient) -> None:
    """The link-local addresses between node and routers lead from no network into another."""
    net.network_set(FRONT)
    net.network_set(BACK)
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.2.5", BACK))
    lab.serve(lab.task_path("b"), "b", 80)
    net.ports_set([PublishedPort("tcp", 8080, "net2", "id-b", 80, endpoints=("10.0.2.5",))])
    with pytest.raises(OSError):  # noqa: PT011
        ask(a, "169.254.64.6", 8080, timeout_s=0.5)
    assert ask(a, lab.NODE_ADDRESS, 8080)["name"] == "b"


def test_a_dead_address_is_unreachable_at_once(lab: Lab, net: NetworkClient) -> None:
    """An address without a task answers "no route to host" instead of silence."""
    net.network_set(FRONT)
    a = net.attach(task("a", "10.0.1.5"))
    with pytest.raises(OSError) as caught:  # noqa: PT011
        ask(a, "10.0.1.99", 80)
    assert caught.value.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)


def test_a_task_cannot_borrow_an_address(lab: Lab, net: NetworkClient) -> None:
    """Packets under another source than the task's own are dropped by its router."""
    net.network_set(FRONT)
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.1.6"))
    lab.serve(lab.task_path("b"), "b", 90, kind="udp")
    tool(a, "ip", "addr", "add", "10.0.1.77/32", "dev", "eth0")
    with udp_socket(a, timeout_s=0.4) as honest, udp_socket(a, timeout_s=0.4) as thief:
        honest.sendto(b"?", ("10.0.1.6", 90))
        assert honest.recv(2048)
        thief.bind(("10.0.1.77", 0))
        thief.sendto(b"?", ("10.0.1.6", 90))
        with pytest.raises(OSError):  # noqa: PT011
            thief.recv(2048)


def test_a_vip_spreads_over_its_backends_and_keeps_the_client(lab: Lab, net: NetworkClient) -> None:
    """Connections to a VIP reach every backend in about equal parts, each seeing the client's address."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [(f"web{number}", f"10.0.1.{10 + number}") for number in range(3)]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    net.service_patch("net1", service("web", "10.0.1.2", *members))
    answers = [ask(client, "10.0.1.2", 80) for _ in range(120)]
    seen = Counter(answer["name"] for answer in answers)
    assert {answer["client"] for answer in answers} == {"10.0.1.5"}
    assert seen.keys() == {"web0", "web1", "web2"}
    assert min(seen.values()) > 15


def test_a_virtual_address_answers_to_ping(lab: Lab, net: NetworkClient) -> None:
    """It is what people try first: one of the backends answers, and seems to be the virtual address."""
    net.network_set(FRONT)
    for number in (5, 10):
        net.attach(task(f"t{number}", f"10.0.1.{number}"))
    net.service_patch("net1", service("web", "10.0.1.2", ("t10", "10.0.1.10")))
    assert ping(lab.task_path("t5"), "10.0.1.2") == "10.0.1.2"
    assert ping(lab.task_path("t10"), "10.0.1.2") == "10.0.1.2"


def test_marks_of_the_node_and_of_routers_are_apart(lab: Lab, net: NetworkClient) -> None:
    """A node whose own rules mark all packets, as routers mark answers, loses none; orch marks none there."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    lab.serve(lab.client_path, "outside", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    for mark in (ANSWER_MARK, MESH_ANSWER_MARK):
        rules = "add table ip marks; flush table ip marks; "
        for hook, kind in (("prerouting", "filter"), ("output", "route")):
            rules += f"add chain ip marks {hook} {{ type {kind} hook {hook} priority -150; }}; "
            rules += f"add rule ip marks {hook} meta mark set {mark}; "
        tool(lab.node_path, "nft", rules)
        assert ask(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS
        assert ask(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
        assert ask(lab.task_path("web"), lab.CLIENT_ADDRESS, 80)["client"] == lab.NODE_ADDRESS
    assert "mark set" not in tool(lab.node_path, "nft", "list", "table", "ip", "orch")


def test_a_backend_reaches_itself_through_its_vip(lab: Lab, net: NetworkClient) -> None:
    """The only backend of a service may call the service's own name and gets its own answer."""
    net.network_set(FRONT)
    path = net.attach(task("web", "10.0.1.10"))
    lab.serve(path, "web", 80)
    net.service_patch("net1", service("web", "10.0.1.2", ("web", "10.0.1.10")))
    assert ask(path, "10.0.1.2", 80) == {"name": "web", "client": "10.0.1.1"}


def test_a_removed_backend_gets_no_new_connection(lab: Lab, net: NetworkClient) -> None:
    """After a patch without it, a backend is not chosen again; without any, the VIP is unreachable at once."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    net.service_patch("net1", service("web", "10.0.1.2", *members))
    net.service_patch("net1", service("web", "10.0.1.2", members[1]))
    assert {ask(client, "10.0.1.2", 80)["name"] for _ in range(40)} == {"web1"}
    net.service_patch("net1", service("web", "10.0.1.2"))
    with pytest.raises(OSError) as caught:  # noqa: PT011
        ask(client, "10.0.1.2", 80)
    assert caught.value.errno == errno.EHOSTUNREACH


def test_udp_flows_leave_a_removed_backend(lab: Lab, net: NetworkClient) -> None:
    """A UDP client that goes on sending from one port is balanced anew when its backend is removed."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 53, kind="udp")
    net.service_patch("net1", service("web", "10.0.1.2", members[0]))
    with udp_socket(client) as flow:
        flow.connect(("10.0.1.2", 53))
        flow.send(b"?")
        assert b"web0" in flow.recv(2048)
        net.service_patch("net1", service("web", "10.0.1.2", members[1]))
        assert until(net.flows_settle)  # the backend may be stopped from here on
        flow.send(b"?")
        assert b"web1" in flow.recv(2048)


def test_a_client_that_waits_for_a_dead_backend_gets_to_another(lab: Lab, net: NetworkClient) -> None:
    """A connection that a backend has not answered is balanced anew, once that one is removed, and succeeds."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    silence = "add table ip silence; add chain ip silence input { type filter hook input priority 0; policy drop; }"
    tool(lab.task_path("web0"), "nft", silence)
    net.service_patch("net1", service("web", "10.0.1.2", members[0]))
    with inside(client):
        waiting = socket.socket()
    with waiting:
        waiting.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        assert waiting.connect_ex(("10.0.1.2", 80)) == errno.EINPROGRESS
        net.service_patch("net1", service("web", "10.0.1.2", members[1]))
        assert until(lambda: net.stats()["flows_forgotten"]) == 1
        waiting.settimeout(20)
        assert b"web1" in waiting.recv(2048)


def test_connections_go_with_the_task_that_they_lead_to(lab: Lab, net: NetworkClient) -> None:
    """One of a removed backend goes on; when its task is no more the client is told at once, and no entry is left."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
    net.service_patch("net1", service("web", "10.0.1.2", members[0]))
    with inside(lab.task_path("web0")):
        listener = socket.create_server(("10.0.1.10", 80))
        outward = socket.socket()
    with inside(client):
        caller = socket.socket()
    with inside(lab.client_path):
        world = socket.create_server((lab.CLIENT_ADDRESS, 81))
    with listener, caller, world, outward:
        caller.connect(("10.0.1.2", 80))
        outward.connect((lab.CLIENT_ADDRESS, 81))
        held, _ = listener.accept()
        with held:
            net.service_patch("net1", service("web", "10.0.1.2", members[1]))
            caller.send(b"still there?")
            assert held.recv(100) == b"still there?"
            assert "10.0.1.10" in tracked(lab.router_path("net1"))
            assert lab.CLIENT_ADDRESS in tracked(lab.node_path)
            net.detach("web0")
            until(lambda: not {"10.0.1.10", lab.CLIENT_ADDRESS} & tracked(lab.router_path("net1")))
            until(lambda: lab.CLIENT_ADDRESS not in tracked(lab.node_path))
            caller.settimeout(5)
            caller.send(b"and now?")
            with pytest.raises(ConnectionResetError):
                caller.recv(100)


def test_connections_of_tasks_that_went_unseen_are_forgotten(lab: Lab, net: NetworkClient) -> None:
    """What a process did not get to before it was killed, the next one does."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    ask(client, "10.0.1.10", 80)
    lab.kill()
    wanted = WantedStore(str(lab.root / "wanted"), lambda _line, _failure: None)
    wanted.remove("task", "web")
    wanted.close()
    assert "10.0.1.10" in tracked(lab.router_path("net1"))
    lab.start()
    until(lambda: "10.0.1.10" not in tracked(lab.router_path("net1")))


def test_a_published_port_keeps_the_clients_address(lab: Lab, net: NetworkClient) -> None:
    """A port of the node reaches the service's tasks from another host, which they see under its own address."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    lab.serve(lab.task_path("web"), "web", 53, kind="udp")
    net.ports_set(
        [
            PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)),
            PublishedPort("udp", 5353, "net1", "id-web", 53, endpoints=("10.0.1.10",)),
        ]
    )
    assert ask(lab.client_path, lab.NODE_ADDRESS, 8080) == {"name": "web", "client": lab.CLIENT_ADDRESS}
    with udp_socket(lab.client_path) as flow:
        flow.connect((lab.NODE_ADDRESS, 5353))
        flow.send(b"?")
        assert lab.CLIENT_ADDRESS.encode() in flow.recv(2048)


def test_a_published_port_answers_on_the_nodes_own_addresses(lab: Lab, net: NetworkClient) -> None:
    """From the node itself a published port answers at 127.0.0.1 and at its outer address."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert ask(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
    assert ask(lab.node_path, lab.NODE_ADDRESS, 8080) == {"name": "web", "client": lab.NODE_ADDRESS}


def test_a_task_reaches_a_published_port_of_its_own_node(lab: Lab, net: NetworkClient) -> None:
    """A task that calls its node's published port gets an answer, even its own."""
    net.network_set(FRONT)
    path = net.attach(task("web", "10.0.1.10"))
    lab.serve(path, "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert ask(path, lab.NODE_ADDRESS, 8080)["name"] == "web"


def test_a_port_bound_to_an_address_answers_there_alone(lab: Lab, net: NetworkClient) -> None:
    """A port published at 127.0.0.1 is closed to other hosts."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, "127.0.0.1", ("10.0.1.10",)))
    assert ask(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
    with pytest.raises(ConnectionRefusedError):
        ask(lab.client_path, lab.NODE_ADDRESS, 8080)


def test_a_published_port_without_endpoints_refuses(lab: Lab, net: NetworkClient) -> None:
    """While a service has no running task its port refuses at once, and answers again as soon as it has one."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    port = PublishedPort("tcp", 8080, "net1", "id-web", 80)
    net.ports_set([port])
    for path in (lab.client_path, lab.node_path):
        with pytest.raises(ConnectionRefusedError):
            ask(path, lab.NODE_ADDRESS, 8080)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert ask(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "web"
    net.port_remove("tcp", 8080)
    with pytest.raises(ConnectionRefusedError):
        ask(lab.client_path, lab.NODE_ADDRESS, 8080)


def test_a_client_whose_address_lies_in_the_subnet_is_answered(lab: Lab, net: NetworkClient) -> None:
    """A subnet that overlaps with the outside world does not cut published ports off."""
    net.network_set(Network("net1", "front", "192.0.2.0/24", "192.0.2.254"))
    net.attach(Task("web", (TaskAddress("net1", "192.0.2.10"),), "net1"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("192.0.2.10",)))
    assert ask(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "web"


def test_tasks_reach_the_world_under_the_nodes_address(lab: Lab, net: NetworkClient) -> None:
    """Outgoing connections carry the node's address; overlapping networks go out side by side."""
    net.network_set(FRONT)
    net.network_set(Network("net3", "twin", FRONT.subnet, FRONT.gateway))
    paths = [net.attach(task("a", "10.0.1.5"))]
    paths.append(net.attach(Task("b", (TaskAddress("net3", "10.0.1.5"),), "net3")))
    lab.serve(lab.client_path, "world", 80)
    for path in paths:
        assert ask(path, lab.CLIENT_ADDRESS, 80) == {"name": "world", "client": lab.NODE_ADDRESS}


def test_an_internal_network_has_no_way_out(lab: Lab, net: NetworkClient) -> None:
    """Tasks of an internal network reach neither the world nor the node, at once; its published ports work."""
    net.network_set(Network("net1", "front", "10.0.1.0/24", "10.0.1.1", internal=True))
    path = net.attach(task("a", "10.0.1.5"))
    lab.serve(path, "a", 80)
    lab.serve(lab.client_path, "world", 80)
    lab.serve(lab.node_path, "node", 81)
    for address, port in ((lab.CLIENT_ADDRESS, 80), (lab.NODE_ADDRESS, 81)):
        with pytest.raises(OSError) as caught:  # noqa: PT011
            ask(path, address, port)
        assert caught.value.errno == errno.EHOSTUNREACH
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-a", 80, endpoints=("10.0.1.5",)))
    assert ask(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS


def test_tasks_cannot_reach_the_nodes_loopback(lab: Lab, net: NetworkClient) -> None:
    """What the node serves on 127.0.0.1 alone stays closed to its tasks, whatever route they make themselves."""
    net.network_set(FRONT)
    path = net.attach(task("a", "10.0.1.5"))
    with inside(lab.node_path):
        local = socket.socket()
        local.bind(("127.0.0.1", 9999))
        local.listen()
    with local:
        local.settimeout(0.5)
        tool(path, "sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
        tool(path, "ip", "route", "add", "127.0.0.1/32", "via", "169.254.1.1", "dev", "eth0", "onlink", "table", "55")
        tool(path, "ip", "rule", "add", "pref", "0", "to", "127.0.0.1", "lookup", "55")
        tool(path, "ip", "rule", "add", "pref", "1", "lookup", "local")
        with pytest.raises(OSError):  # noqa: PT011
            ask(path, "127.0.0.1", 9999, timeout_s=0.4)
        with pytest.raises(TimeoutError):
            local.accept()


def _links_inside(path: str) -> list[str]:
    return [line.split()[1].partition("@")[0].rstrip(":") for line in tool(path, "ip", "-o", "link").splitlines()]


def test_a_task_in_two_networks_answers_in_each(lab: Lab, net: NetworkClient) -> None:
    """A task has an interface per network, and answers by the one that was called, published ports included."""
    net.network_set(FRONT)
    net.network_set(BACK)
    made = net.attach(Task("both", (TaskAddress("net1", "10.0.1.5"), TaskAddress("net2", "10.0.2.5")), "net1"))
    assert _links_inside(made) == ["lo", "eth0", "eth1"]
    a, b = net.attach(task("a", "10.0.1.6")), net.attach(task("b", "10.0.2.6", BACK))
    lab.serve(made, "both", 80)
    lab.serve(b, "b", 80)
    assert ask(a, "10.0.1.5", 80)["client"] == "10.0.1.6"
    assert ask(b, "10.0.2.5", 80)["client"] == "10.0.2.6"
    assert ask(made, "10.0.2.6", 80)["client"] == "10.0.2.5"
    net.ports_set(
        [
            PublishedPort("tcp", 8081, "net1", "id", 80, endpoints=("10.0.1.5",)),
            PublishedPort("tcp", 8082, "net2", "id", 80, endpoints=("10.0.2.5",)),
        ]
    )
    for port in (8081, 8082):
        assert ask(lab.client_path, lab.NODE_ADDRESS, port) == {"name": "both", "client": lab.CLIENT_ADDRESS}


def test_a_task_without_networks_has_a_loopback_and_nothing_else(lab: Lab, net: NetworkClient) -> None:
    """A task that names no network gets a namespace of its own that leads nowhere."""
    made = net.attach(Task("alone"))
    assert _links_inside(made) == ["lo"]
    lab.serve(made, "alone", 80)
    assert ask(made, "127.0.0.1", 80)["name"] == "alone"
    with pytest.raises(OSError) as caught:  # noqa: PT011
        ask(made, lab.CLIENT_ADDRESS, 80)
    assert caught.value.errno == errno.ENETUNREACH
