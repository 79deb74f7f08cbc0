"""IPv6-only and dual-stack networks give the same guarantees as IPv4 networks."""

import contextlib
import errno
import socket
from collections import Counter
from typing import TYPE_CHECKING

import pytest
from msgspec.structs import replace

from orch_network.protocol import Endpoint, Network, PublishedPort, Service, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.netlab import BACK, FRONT, addresses, call_echo, ping, resolve, task, tool, udp_socket, until

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from support.network.lab import Lab

DUAL = replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1")
IPV6_ONLY = Network("net6", "six", "", "", subnet6="fd00:6::/64", gateway6="fd00:6::1")
NODE, CLIENT = "2001:db8::1", "2001:db8::2"
TYPE_AAAA, TYPE_PTR = 28, 12


@pytest.fixture
def dual(lab: Lab, net: NetworkClient) -> NetworkClient:
    """Gives the node and the client IPv6 addresses, and creates a dual-stack network."""
    for name, address in ((lab.node, NODE), (lab.client, CLIENT)):
        tool(f"/run/netns/{name}", "ip", "addr", "add", f"{address}/64", "dev", "out0", "nodad")
    tool(lab.node_path, "ip", "-6", "route", "add", "default", "via", CLIENT)
    net.network_set(DUAL)
    return net


def dual_stack_task(task_id: str, number: int) -> Task:
    """Returns a task whose addresses end in .NUMBER and ::NUMBER."""
    return Task(task_id, (TaskAddress(DUAL.id, f"10.0.1.{number}", f"fd00:1::{number}"),), DUAL.id)


def web(*numbers: int) -> Service:
    """Returns a service with the numbered tasks as its endpoints."""
    endpoints = tuple(Endpoint(f"t{n}", n, f"10.0.1.{n}", (f"host-{n}",), f"fd00:1::{n}") for n in numbers)
    return Service("id-web", "web", ("www",), "10.0.1.100", endpoints, vip6="fd00:1::100")


def test_tasks_reach_each_other_in_both_families(lab: Lab, dual: NetworkClient) -> None:
    """Source addresses are preserved in both families, and a task has only its assigned addresses."""
    namespace = dual.attach(dual_stack_task("a", 5))
    dual.attach(dual_stack_task("b", 6))
    lab.serve(lab.task_path("b"), "b", 80)
    assert call_echo(namespace, "10.0.1.6", 80) == {"name": "b", "client": "10.0.1.5"}
    assert call_echo(namespace, "fd00:1::6", 80) == {"name": "b", "client": "fd00:1::5"}
    listed = tool(namespace, "ip", "-6", "-o", "addr", "show", "dev", "eth0")
    assert [line.split()[3] for line in listed.splitlines()] == ["fd00:1::5/128"]


def test_ipv6_only_network(lab: Lab, dual: NetworkClient) -> None:
    """Tasks on an IPv6-only network have no IPv4 address, but reach each other and resolve names."""
    dual.network_set(IPV6_ONLY)
    namespace = [
        dual.attach(Task(name, (TaskAddress(IPV6_ONLY.id, "", f"fd00:6::{name}"),), IPV6_ONLY.id)) for name in "ab"
    ]
    lab.serve(namespace[1], "b", 80)
    dual.services_set(
        IPV6_ONLY.id, [Service("id-web", "web", (), "", (Endpoint("b", 1, "", (), "fd00:6::b"),), vip6="fd00:6::100")]
    )
    assert call_echo(namespace[0], "fd00:6::100", 80) == {"name": "b", "client": "fd00:6::a"}
    assert "inet " not in tool(namespace[0], "ip", "addr", "show", "dev", "eth0")
    assert addresses(resolve(namespace[0], "web", TYPE_AAAA)) == ["fd00:6::100"]
    assert addresses(resolve(namespace[0], "web")) == []


def test_networks_are_isolated(lab: Lab, dual: NetworkClient) -> None:
    """Connecting to an address on another network fails immediately."""
    twin = replace(DUAL, id="twin", name="twin")
    dual.network_set(twin)
    a = dual.attach(dual_stack_task("a", 5))
    dual.attach(Task("c", (TaskAddress("twin", "10.0.1.9", "fd00:1::9"),), "twin"))
    lab.serve(lab.task_path("c"), "c", 80)
    with pytest.raises(OSError) as caught:  # noqa: PT011
        call_echo(a, "fd00:1::9", 80)
    assert caught.value.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)


def test_task_cannot_spoof_its_source_address(lab: Lab, dual: NetworkClient) -> None:
    """The router drops packets whose IPv6 source is not the task's address."""
    a = dual.attach(dual_stack_task("a", 5))
    dual.attach(dual_stack_task("b", 6))
    lab.serve(lab.task_path("b"), "b", 90, kind="udp")
    tool(a, "ip", "addr", "add", "fd00:1::77/128", "dev", "eth0", "nodad")
    with udp_socket(a, family=socket.AF_INET6) as genuine, udp_socket(a, 0.4, socket.AF_INET6) as spoofed:
        genuine.sendto(b"?", ("fd00:1::6", 90))
        assert genuine.recv(2048)
        spoofed.bind(("fd00:1::77", 0))
        spoofed.sendto(b"?", ("fd00:1::6", 90))
        with pytest.raises(TimeoutError):
            spoofed.recv(2048)


def test_vip_balances_and_preserves_the_client_address(lab: Lab, dual: NetworkClient) -> None:
    """An IPv6 VIP reaches every backend, including the caller itself, and other backends see the client's address."""
    a = dual.attach(dual_stack_task("t5", 5))
    for number in (6, 7):
        dual.attach(dual_stack_task(f"t{number}", number))
    for number in (5, 6, 7):
        lab.serve(lab.task_path(f"t{number}"), f"t{number}", 80)
    dual.services_set(DUAL.id, [web(6, 7)])
    answers = Counter(tuple(sorted(call_echo(a, "fd00:1::100", 80).items())) for _ in range(40))
    assert {dict(response)["name"] for response in answers} == {"t6", "t7"}
    assert {dict(response)["client"] for response in answers} == {"fd00:1::5"}
    dual.services_set(DUAL.id, [web(5)])
    assert call_echo(a, "fd00:1::100", 80)["name"] == "t5"
    assert ping(lab.task_path("t6"), "fd00:1::100") == "fd00:1::100"


def test_a_published_port_answers_on_all_addresses_of_the_node(lab: Lab, dual: NetworkClient) -> None:
    """A published port preserves client addresses in both families, and the node can reach it at [::1]."""
    a = dual.attach(dual_stack_task("a", 5))
    lab.serve(a, "a", 80)
    endpoints = ("10.0.1.5", "fd00:1::5")
    dual.ports_set([PublishedPort("tcp", 8080, DUAL.id, "id", 80, endpoints=endpoints)])
    assert call_echo(lab.client_path, NODE, 8080) == {"name": "a", "client": CLIENT}
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080) == {"name": "a", "client": lab.CLIENT_ADDRESS}
    for address in ("127.0.0.1", "::1", NODE):
        assert call_echo(lab.node_path, address, 8080)["name"] == "a"
    assert call_echo(a, NODE, 8080)["name"] == "a"
    for host_ip, open_address, closed_address in (
        ("::", NODE, lab.NODE_ADDRESS),
        (NODE, NODE, "::1"),
        ("0.0.0.0", "127.0.0.1", NODE),
    ):
        dual.ports_set([PublishedPort("tcp", 8081, DUAL.id, "id", 80, host_ip, endpoints)])
        assert call_echo(lab.node_path, open_address, 8081)["name"] == "a"
        with pytest.raises(ConnectionRefusedError):
            call_echo(lab.node_path, closed_address, 8081)


def test_outbound_traffic_is_masqueraded(lab: Lab, dual: NetworkClient) -> None:
    """Outbound IPv6 connections use the node's address, and are rejected on an internal network."""
    inner = Network("inner", "inner", "", "", internal=True, subnet6="fd00:7::/64", gateway6="fd00:7::1")
    dual.network_set(inner)
    a = dual.attach(dual_stack_task("a", 5))
    b = dual.attach(Task("b", (TaskAddress("inner", "", "fd00:7::5"),), "inner"))
    lab.serve(lab.client_path, "world", 80)
    assert call_echo(a, CLIENT, 80) == {"name": "world", "client": NODE}
    with pytest.raises(OSError):  # noqa: PT011 -- the errno depends on the kernel version
        call_echo(b, CLIENT, 80)


def test_default_route_is_chosen_per_family(lab: Lab, dual: NetworkClient) -> None:
    """If the default network is IPv4-only, IPv6 uses another network. Both still accept connections."""
    dual.network_set(BACK)
    both_networks = (TaskAddress(BACK.id, "10.0.2.5"), TaskAddress(DUAL.id, "10.0.1.5", "fd00:1::5"))
    a = dual.attach(Task("a", both_networks, BACK.id))
    b = dual.attach(dual_stack_task("b", 6))
    lab.serve(lab.client_path, "world", 80)
    lab.serve(a, "a", 80)
    assert call_echo(a, CLIENT, 80)["client"] == NODE
    assert call_echo(a, lab.CLIENT_ADDRESS, 80)["client"] == lab.NODE_ADDRESS
    assert call_echo(b, "fd00:1::5", 80)["client"] == "fd00:1::6"
    assert call_echo(dual.attach(task("c", "10.0.2.6", BACK)), "10.0.2.5", 80)["client"] == "10.0.2.6"


def test_names_have_addresses_of_both_families(lab: Lab, dual: NetworkClient) -> None:
    """A, AAAA and ip6.arpa queries resolve. A query for a family that the name lacks gets an empty answer."""
    a = dual.attach(dual_stack_task("t5", 5))
    lone = Service("id-four", "four", (), "10.0.1.101", ())
    dual.services_set(DUAL.id, [web(5, 6), lone])
    assert addresses(resolve(a, "web")) == ["10.0.1.100"]
    assert addresses(resolve(a, "www.front", TYPE_AAAA)) == ["fd00:1::100"]
    assert addresses(resolve(a, "tasks.web", TYPE_AAAA)) == ["fd00:1::5", "fd00:1::6"]
    assert addresses(resolve(a, "host-6", TYPE_AAAA)) == ["fd00:1::6"]
    empty = resolve(a, "four", TYPE_AAAA)
    assert (empty.header.rcode, empty.rr) == (0, [])
    name = ".".join(reversed("fd000001000000000000000000000006")) + ".ip6.arpa"
    assert addresses(resolve(a, name, TYPE_PTR)) == ["6.web.front."]


def test_udp_flows_leave_a_removed_backend(lab: Lab, dual: NetworkClient) -> None:
    """A UDP client of an IPv6 VIP moves to the remaining backend."""
    a = dual.attach(dual_stack_task("a", 9))
    for number in (5, 6):
        lab.serve(dual.attach(dual_stack_task(f"t{number}", number)), f"t{number}", 90, kind="udp")
    dual.services_set(DUAL.id, [web(5)])
    with udp_socket(a, 1, socket.AF_INET6) as client:
        client.connect(("fd00:1::100", 90))

        def exchange() -> bytes:
            client.send(b"?")
            with contextlib.suppress(TimeoutError):  # a reply is lost if its flow was just flushed
                return client.recv(2048)
            return b""

        assert until(lambda: b"t5" in exchange())
        dual.services_set(DUAL.id, [web(6)])
        assert until(lambda: b"t6" in exchange())


def test_manual_changes_are_repaired(lab: Lab, dual: NetworkClient) -> None:
    """One pass restores IPv6 addresses, routes, neighbours, rules, tables and elements, and counts the repairs."""
    a = dual.attach(dual_stack_task("t5", 5))
    lab.serve(a, "a", 80)
    dual.services_set(DUAL.id, [web(5)])
    dual.ports_set([PublishedPort("tcp", 8080, DUAL.id, "id-web", 80, endpoints=("10.0.1.5", "fd00:1::5"))])
    assert dual.reconcile() == []
    router, node = lab.router_path(DUAL.id), lab.node_path
    (uplink,) = {word.partition("@")[0] for word in tool(node, "ip", "link").split() if word.startswith("orn-")}
    for path, command, kind in (
        (router, "ip -6 route del fd00:1::5", "router-route"),
        (router, "ip -6 route del default", "router-route"),
        (router, "ip -6 addr flush dev up0", "router-address"),
        (router, "ip -6 neigh flush dev up0 nud permanent", "router-neighbour"),
        (router, "ip -6 rule del priority 100", "router-rule"),
        (router, "nft delete table ip6 orch", "router-table"),
        (router, "nft flush map ip6 orch backends", "router-elements"),
        (router, "sysctl -qw net.ipv6.conf.all.forwarding=0", "router-sysctl"),
        (a, "ip -6 route del default", "task-route"),
        (a, "sysctl -qw net.ipv6.conf.eth0.disable_ipv6=1", "task-route"),
        (node, "nft delete table ip6 orch", "node-table"),
        (node, "nft flush map ip6 orch published", "node-elements"),
        (node, f"ip -6 route del local ::1 dev {uplink} table local", "uplink"),
        (node, f"ip -6 addr flush dev {uplink} scope global", "uplink"),
        (node, "sysctl -qw net.ipv6.conf.all.forwarding=0", "node-sysctl"),
    ):
        before = dual.stats()["repairs"].get(kind, 0)
        tool(path, *command.split())
        dual.reconcile()  # the firewall watch may have repaired the node's table already
        assert dual.stats()["repairs"].get(kind, 0) > before, command
        assert dual.reconcile() == [], command
        assert call_echo(lab.client_path, NODE, 8080) == {"name": "a", "client": CLIENT}, command
        assert call_echo(lab.node_path, "::1", 8080)["name"] == "a", command
        assert call_echo(a, "fd00:1::100", 80)["name"] == "a", command


def test_restart_adopts_ipv6_state(lab: Lab, dual: NetworkClient) -> None:
    """After kill -9, the IPv6 state needs no repair and can still be changed and removed."""
    a = dual.attach(dual_stack_task("t5", 5))
    lab.serve(a, "a", 80)
    dual.services_set(DUAL.id, [web(5)])
    dual.ports_set([PublishedPort("tcp", 8080, DUAL.id, "id-web", 80, endpoints=("10.0.1.5", "fd00:1::5"))])
    lab.kill()
    assert call_echo(lab.client_path, NODE, 8080)["name"] == "a"
    lab.start()
    client = lab.connect()
    repaired = client.stats()["repairs"]
    assert set(repaired) <= {"task-sockets"}, repaired
    client.ports_set([])
    with pytest.raises(ConnectionRefusedError):
        call_echo(lab.client_path, NODE, 8080)
    client.shutdown(remove=True)
    client.close()
    assert lab.netd is not None
    lab.netd.wait(20)
    assert "orch" not in tool(lab.node_path, "nft", "list", "tables")
    assert "orn-" not in tool(lab.node_path, "ip", "link")


def test_ipv4_only_node_has_no_ipv6_state(lab: Lab, net: NetworkClient) -> None:
    """IPv4-only networks create no IPv6 tables or addresses, and leave IPv6 forwarding off."""
    net.network_set(FRONT)
    a = net.attach(task("a", "10.0.1.5"))
    assert "ip6" not in tool(lab.node_path, "nft", "list", "tables")
    assert "ip6" not in tool(lab.router_path(FRONT.id), "nft", "list", "tables")
    assert tool(lab.node_path, "sysctl", "-n", "net.ipv6.conf.all.forwarding").strip() == "0"
    assert tool(a, "ip", "-6", "addr", "show", "dev", "eth0") == ""


def test_forwarding_keeps_the_default_route_of_the_host(lab: Lab, net: NetworkClient) -> None:
    """The host still accepts router advertisements after forwarding is enabled."""
    tool(lab.node_path, "sysctl", "-qw", "net.ipv6.conf.out0.accept_ra=1")
    net.network_set(DUAL)
    assert tool(lab.node_path, "sysctl", "-n", "net.ipv6.conf.all.forwarding").strip() == "1"
    assert tool(lab.node_path, "sysctl", "-n", "net.ipv6.conf.out0.accept_ra").strip() == "2"


def test_cloud_metadata_is_blocked_unless_the_network_allows_it(lab: Lab, dual: NetworkClient) -> None:
    """Only the node and tasks of a network with the option reach a decoy metadata service, in both families."""
    dual.network_set(replace(DUAL, id="open", name="open", cloud_metadata=True))
    blocked = dual.attach(dual_stack_task("a", 5))
    allowed = dual.attach(Task("b", (TaskAddress("open", "10.0.1.9", "fd00:1::9"),), "open"))
    # The lab's only default routes end in the client's namespace, which has no way out.
    lab.serve(lab.client_path, "decoy", 80)
    for address in ("169.254.169.254", "fd00:ec2::254", "fd20:ce::254"):
        tool(lab.client_path, "ip", "addr", "add", address, "dev", "lo")
        assert call_echo(lab.node_path, address, 80)["name"] == "decoy"
        assert call_echo(allowed, address, 80)["name"] == "decoy"
        with pytest.raises(OSError, match=r"No route to host|Permission denied|unreachable"):
            call_echo(blocked, address, 80)
