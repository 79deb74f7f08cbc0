"""Task traffic on one node: direct, load-balanced, published and outbound."""

import errno
import socket
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from orch_network.datapath.rules.router import MESH_REPLY_MARK, REPLY_MARK
from orch_network.protocol import Network, PortTarget, PublishedPort, Task, TaskAddress
from orch_network.store import DesiredStateStore
from support.network.client import NetworkClient
from support.network.netlab import BACK, FRONT, call_echo, ping, service, task, tool, tracked, udp_socket, until
from support.process_state import in_network_namespace

if TYPE_CHECKING:
    from support.network.lab import Lab


def test_tasks_of_a_network_reach_each_other_with_their_own_addresses(lab: Lab, net: NetworkClient) -> None:
    """A task reaches another by address, and its source address is preserved."""
    net.network_set(FRONT)
    first = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.1.6"))
    lab.serve(lab.task_path("b"), "b", 80)
    assert call_echo(first, "10.0.1.6", 80) == {"name": "b", "client": "10.0.1.5"}
    assert "mtu 1450" in tool(first, "ip", "link", "show", "eth0")


def test_networks_are_isolated(lab: Lab, net: NetworkClient) -> None:
    """A task cannot reach tasks on other networks, even if the subnets overlap."""
    net.network_set(FRONT)
    net.network_set(BACK)
    net.network_set(Network("net3", "twin", FRONT.subnet, FRONT.gateway))
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.2.5", BACK))
    net.attach(Task("c", (TaskAddress("net3", "10.0.1.9"),), "net3"))
    for task_id in "bc":
        lab.serve(lab.task_path(task_id), task_id, 80)
    for address in ("10.0.2.5", "10.0.1.9"):
        with pytest.raises(OSError):  # noqa: PT011 -- any failure will do
            call_echo(a, address, 80, timeout_s=0.5)


def test_routers_are_closed_to_tasks_of_other_networks(lab: Lab, net: NetworkClient) -> None:
    """Uplink addresses cannot be used to reach another network."""
    net.network_set(FRONT)
    net.network_set(BACK)
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.2.5", BACK))
    lab.serve(lab.task_path("b"), "b", 80)
    net.ports_set([PublishedPort("tcp", 8080, "net2", "id-b", 80, endpoints=("10.0.2.5",))])
    with pytest.raises(OSError):  # noqa: PT011
        call_echo(a, "169.254.64.10", 8080, timeout_s=0.5)
    assert call_echo(a, lab.NODE_ADDRESS, 8080)["name"] == "b"


def test_unused_address_fails_immediately(lab: Lab, net: NetworkClient) -> None:
    """Connecting to an unused address fails with "no route to host" instead of timing out."""
    net.network_set(FRONT)
    a = net.attach(task("a", "10.0.1.5"))
    with pytest.raises(OSError) as caught:  # noqa: PT011
        call_echo(a, "10.0.1.99", 80)
    assert caught.value.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)


def test_task_cannot_spoof_its_source_address(lab: Lab, net: NetworkClient) -> None:
    """The router drops packets whose source is not the task's address."""
    net.network_set(FRONT)
    a = net.attach(task("a", "10.0.1.5"))
    net.attach(task("b", "10.0.1.6"))
    lab.serve(lab.task_path("b"), "b", 90, kind="udp")
    tool(a, "ip", "addr", "add", "10.0.1.77/32", "dev", "eth0")
    with udp_socket(a) as genuine, udp_socket(a, timeout_s=0.4) as spoofed:
        genuine.sendto(b"?", ("10.0.1.6", 90))
        assert genuine.recv(2048)
        spoofed.bind(("10.0.1.77", 0))
        spoofed.sendto(b"?", ("10.0.1.6", 90))
        with pytest.raises(OSError):  # noqa: PT011
            spoofed.recv(2048)


def test_vip_balances_and_preserves_the_client_address(lab: Lab, net: NetworkClient) -> None:
    """Connections to a VIP are spread about evenly, and every backend sees the client's address."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [(f"web{number}", f"10.0.1.{10 + number}") for number in range(3)]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    net.service_patch("net1", service("web", "10.0.1.2", *members))
    answers = [call_echo(client, "10.0.1.2", 80) for _ in range(120)]
    seen = Counter(answer["name"] for answer in answers)
    assert {answer["client"] for answer in answers} == {"10.0.1.5"}
    assert seen.keys() == {"web0", "web1", "web2"}
    assert min(seen.values()) > 15


def test_vip_replies_to_ping(lab: Lab, net: NetworkClient) -> None:
    """A backend replies to a ping from the VIP's address. Users often try this first."""
    net.network_set(FRONT)
    for number in (5, 10):
        net.attach(task(f"t{number}", f"10.0.1.{number}"))
    net.service_patch("net1", service("web", "10.0.1.2", ("t10", "10.0.1.10")))
    assert ping(lab.task_path("t5"), "10.0.1.2") == "10.0.1.2"
    assert ping(lab.task_path("t10"), "10.0.1.2") == "10.0.1.2"


def test_host_packet_marks_do_not_interfere(lab: Lab, net: NetworkClient) -> None:
    """Traffic flows even if the host uses the same marks as the routers, and orch sets no marks on the host."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    lab.serve(lab.client_path, "outside", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    for mark in (REPLY_MARK, MESH_REPLY_MARK):
        rules = "add table ip marks; flush table ip marks; "
        for hook, kind in (("prerouting", "filter"), ("output", "route")):
            rules += f"add chain ip marks {hook} {{ type {kind} hook {hook} priority -150; }}; "
            rules += f"add rule ip marks {hook} meta mark set {mark}; "
        tool(lab.node_path, "nft", rules)
        assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS
        assert call_echo(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
        assert call_echo(lab.task_path("web"), lab.CLIENT_ADDRESS, 80)["client"] == lab.NODE_ADDRESS
    assert "mark set" not in tool(lab.node_path, "nft", "list", "table", "ip", "orch")


def test_a_backend_reaches_itself_through_its_vip(lab: Lab, net: NetworkClient) -> None:
    """A service's only backend can connect to itself through the VIP."""
    net.network_set(FRONT)
    path = net.attach(task("web", "10.0.1.10"))
    lab.serve(path, "web", 80)
    net.service_patch("net1", service("web", "10.0.1.2", ("web", "10.0.1.10")))
    assert call_echo(path, "10.0.1.2", 80) == {"name": "web", "client": "10.0.1.1"}


def test_a_removed_backend_gets_no_new_connection(lab: Lab, net: NetworkClient) -> None:
    """A removed backend is never chosen again, and a VIP without backends is unreachable."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    net.service_patch("net1", service("web", "10.0.1.2", *members))
    net.service_patch("net1", service("web", "10.0.1.2", members[1]))
    assert {call_echo(client, "10.0.1.2", 80)["name"] for _ in range(40)} == {"web1"}
    net.service_patch("net1", service("web", "10.0.1.2"))
    with pytest.raises(OSError) as caught:  # noqa: PT011
        call_echo(client, "10.0.1.2", 80)
    assert caught.value.errno == errno.EHOSTUNREACH


def test_udp_flows_leave_a_removed_backend(lab: Lab, net: NetworkClient) -> None:
    """An ongoing UDP flow moves to another backend when its backend is removed."""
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
        assert until(net.flows_settle)  # it is now safe to stop the backend
        flow.send(b"?")
        assert b"web1" in flow.recv(2048)


def test_pending_connection_moves_to_another_backend(lab: Lab, net: NetworkClient) -> None:
    """A connection attempt to an unresponsive backend succeeds on another one once the first is removed."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    silence = "add table ip silence; add chain ip silence input { type filter hook input priority 0; policy drop; }"
    tool(lab.task_path("web0"), "nft", silence)
    net.service_patch("net1", service("web", "10.0.1.2", members[0]))
    waiting = in_network_namespace(client, socket.socket)
    with waiting:
        waiting.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        assert waiting.connect_ex(("10.0.1.2", 80)) == errno.EINPROGRESS
        net.service_patch("net1", service("web", "10.0.1.2", members[1]))
        assert until(lambda: net.stats()["flows_flushed"]) == 1
        waiting.settimeout(20)
        assert b"web1" in waiting.recv(2048)


def test_connections_are_reset_when_their_task_is_detached(lab: Lab, net: NetworkClient) -> None:
    """A connection survives its backend's removal. Detaching the task resets it and deletes its conntrack entries."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    members = [("web0", "10.0.1.10"), ("web1", "10.0.1.11")]
    for task_id, address in members:
        net.attach(task(task_id, address))
    net.service_patch("net1", service("web", "10.0.1.2", members[0]))
    listener = in_network_namespace(lab.task_path("web0"), socket.create_server, ("10.0.1.10", 80))
    outward = in_network_namespace(lab.task_path("web0"), socket.socket)
    caller = in_network_namespace(client, socket.socket)
    world = in_network_namespace(lab.client_path, socket.create_server, (lab.CLIENT_ADDRESS, 81))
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
            caller.settimeout(20)
            with pytest.raises(ConnectionResetError):
                caller.recv(100)


def test_stale_flows_are_flushed_after_a_restart(lab: Lab, net: NetworkClient) -> None:
    """A new process flushes the flows that its predecessor left behind when it was killed."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    call_echo(client, "10.0.1.10", 80)
    lab.kill()
    desired = DesiredStateStore(str(lab.root / "desired"), lambda _line, _failure: None)
    desired.remove("task", "web")
    desired.close()
    assert "10.0.1.10" in tracked(lab.router_path("net1"))
    lab.start()
    until(lambda: "10.0.1.10" not in tracked(lab.router_path("net1")))


def test_a_published_port_keeps_the_clients_address(lab: Lab, net: NetworkClient) -> None:
    """Tasks see the real address of an external client of a published port."""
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
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080) == {"name": "web", "client": lab.CLIENT_ADDRESS}
    with udp_socket(lab.client_path) as flow:
        flow.connect((lab.NODE_ADDRESS, 5353))
        flow.send(b"?")
        assert lab.CLIENT_ADDRESS.encode() in flow.recv(2048)


def test_a_published_port_reaches_each_task_at_its_own_port(lab: Lab, net: NetworkClient) -> None:
    """Two revisions serve side by side. The port can then pass to another service, on all its addresses."""
    net.network_set(FRONT)
    for name, address, number in (("old", "10.0.1.10", 80), ("new", "10.0.1.11", 81)):
        lab.serve(net.attach(task(name, address)), name, number)
    both, others = ("10.0.1.10", "10.0.1.11"), (PortTarget("10.0.1.10", 80),)
    for host_ip in ("127.0.0.1", lab.NODE_ADDRESS):
        net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 81, host_ip, both, other_targets=others))
    assert {call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] for _ in range(30)} == {"old", "new"}
    for host_ip in ("127.0.0.1", lab.NODE_ADDRESS):
        net.port_patch(PublishedPort("tcp", 8080, "net1", "id-other", 80, host_ip, ("10.0.1.10",)))
    assert {call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] for _ in range(10)} == {"old"}


def test_a_published_port_answers_on_the_nodes_own_addresses(lab: Lab, net: NetworkClient) -> None:
    """The node can reach its own published port at 127.0.0.1 and at its external address."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert call_echo(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
    assert call_echo(lab.node_path, lab.NODE_ADDRESS, 8080) == {"name": "web", "client": lab.NODE_ADDRESS}


def test_a_task_reaches_a_published_port_of_its_own_node(lab: Lab, net: NetworkClient) -> None:
    """A task can connect to its node's published port, even if it is the backend itself."""
    net.network_set(FRONT)
    path = net.attach(task("web", "10.0.1.10"))
    lab.serve(path, "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert call_echo(path, lab.NODE_ADDRESS, 8080)["name"] == "web"


def test_port_with_host_ip_is_open_only_on_that_address(lab: Lab, net: NetworkClient) -> None:
    """A port published on 127.0.0.1 is closed to other hosts."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, "127.0.0.1", ("10.0.1.10",)))
    assert call_echo(lab.node_path, "127.0.0.1", 8080)["name"] == "web"
    with pytest.raises(ConnectionRefusedError):
        call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)


def test_a_published_port_without_endpoints_refuses(lab: Lab, net: NetworkClient) -> None:
    """A published port refuses connections while its service has no running task."""
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.10"))
    lab.serve(lab.task_path("web"), "web", 80)
    port = PublishedPort("tcp", 8080, "net1", "id-web", 80)
    net.ports_set([port])
    for path in (lab.client_path, lab.node_path):
        with pytest.raises(ConnectionRefusedError):
            call_echo(path, lab.NODE_ADDRESS, 8080)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.10",)))
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "web"
    net.port_remove("tcp", 8080)
    with pytest.raises(ConnectionRefusedError):
        call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)


def test_external_client_inside_the_subnet_gets_replies(lab: Lab, net: NetworkClient) -> None:
    """Published ports work even if the network's subnet contains the client's address."""
    net.network_set(Network("net1", "front", "192.0.2.0/24", "192.0.2.254"))
    net.attach(Task("web", (TaskAddress("net1", "192.0.2.10"),), "net1"))
    lab.serve(lab.task_path("web"), "web", 80)
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("192.0.2.10",)))
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "web"


def test_outbound_traffic_is_masqueraded(lab: Lab, net: NetworkClient) -> None:
    """Outbound connections use the node's address, even from networks with overlapping subnets."""
    net.network_set(FRONT)
    net.network_set(Network("net3", "twin", FRONT.subnet, FRONT.gateway))
    paths = [net.attach(task("a", "10.0.1.5"))]
    paths.append(net.attach(Task("b", (TaskAddress("net3", "10.0.1.5"),), "net3")))
    lab.serve(lab.client_path, "world", 80)
    for path in paths:
        assert call_echo(path, lab.CLIENT_ADDRESS, 80) == {"name": "world", "client": lab.NODE_ADDRESS}


def test_internal_network_blocks_outbound_traffic(lab: Lab, net: NetworkClient) -> None:
    """An internal network rejects connections to the node and beyond, but its published ports work."""
    net.network_set(Network("net1", "front", "10.0.1.0/24", "10.0.1.1", internal=True))
    path = net.attach(task("a", "10.0.1.5"))
    lab.serve(path, "a", 80)
    lab.serve(lab.client_path, "world", 80)
    lab.serve(lab.node_path, "node", 81)
    for address, port in ((lab.CLIENT_ADDRESS, 80), (lab.NODE_ADDRESS, 81)):
        with pytest.raises(OSError) as caught:  # noqa: PT011
            call_echo(path, address, port)
        assert caught.value.errno == errno.EHOSTUNREACH
    net.port_patch(PublishedPort("tcp", 8080, "net1", "id-a", 80, endpoints=("10.0.1.5",)))
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS


def test_tasks_cannot_reach_the_nodes_loopback(lab: Lab, net: NetworkClient) -> None:
    """The node's services on 127.0.0.1 are closed to tasks, even if they add their own routes."""
    net.network_set(FRONT)
    path = net.attach(task("a", "10.0.1.5"))
    local = in_network_namespace(lab.node_path, socket.create_server, ("127.0.0.1", 9999))
    with local:
        local.settimeout(0.5)
        tool(path, "sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
        tool(path, "ip", "route", "add", "127.0.0.1/32", "via", "169.254.1.1", "dev", "eth0", "onlink", "table", "55")
        tool(path, "ip", "rule", "add", "pref", "0", "to", "127.0.0.1", "lookup", "55")
        tool(path, "ip", "rule", "add", "pref", "1", "lookup", "local")
        with pytest.raises(OSError):  # noqa: PT011
            call_echo(path, "127.0.0.1", 9999, timeout_s=0.4)
        with pytest.raises(TimeoutError):
            local.accept()


def _links_inside(path: str) -> list[str]:
    return [line.split()[1].partition("@")[0].rstrip(":") for line in tool(path, "ip", "-o", "link").splitlines()]


def test_a_task_in_two_networks_answers_in_each(lab: Lab, net: NetworkClient) -> None:
    """A task has one interface per network and replies through the one that received the connection."""
    net.network_set(FRONT)
    net.network_set(BACK)
    namespace = net.attach(Task("both", (TaskAddress("net1", "10.0.1.5"), TaskAddress("net2", "10.0.2.5")), "net1"))
    assert _links_inside(namespace) == ["lo", "eth0", "eth1"]
    a, b = net.attach(task("a", "10.0.1.6")), net.attach(task("b", "10.0.2.6", BACK))
    lab.serve(namespace, "both", 80)
    lab.serve(b, "b", 80)
    assert call_echo(a, "10.0.1.5", 80)["client"] == "10.0.1.6"
    assert call_echo(b, "10.0.2.5", 80)["client"] == "10.0.2.6"
    assert call_echo(namespace, "10.0.2.6", 80)["client"] == "10.0.2.5"
    net.ports_set(
        [
            PublishedPort("tcp", 8081, "net1", "id", 80, endpoints=("10.0.1.5",)),
            PublishedPort("tcp", 8082, "net2", "id", 80, endpoints=("10.0.2.5",)),
        ]
    )
    for port in (8081, 8082):
        assert call_echo(lab.client_path, lab.NODE_ADDRESS, port) == {"name": "both", "client": lab.CLIENT_ADDRESS}


def test_a_task_without_networks_has_a_loopback_and_nothing_else(lab: Lab, net: NetworkClient) -> None:
    """A task without networks gets an isolated namespace."""
    namespace = net.attach(Task("alone", ()))
    assert _links_inside(namespace) == ["lo"]
    lab.serve(namespace, "alone", 80)
    assert call_echo(namespace, "127.0.0.1", 80)["name"] == "alone"
    with pytest.raises(OSError) as caught:  # noqa: PT011
        call_echo(namespace, lab.CLIENT_ADDRESS, 80)
    assert caught.value.errno == errno.ENETUNREACH
