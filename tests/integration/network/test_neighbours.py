"""A node opens nothing to its neighbours that was not published. The lab's client is the stranger."""

import errno
import re
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from orch_network.protocol import PublishedPort, Task, TaskAddress
from orch_network.store import DesiredStateStore
from orch_playground.network import _forward_rules
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import (
    BACK,
    FRONT,
    arrives,
    call_echo,
    family_of,
    route_loopback,
    task,
    tool,
    udp_socket,
    until,
)
from support.paths import ROOT
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

DUAL = replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1")
WEB, PRIVATE = ("10.0.1.5", "fd00:1::5"), ("198.51.100.2", "2001:db8:1::2")
ROUTER = ("169.254.64.2", "fd6f:7263:6801::2")
SYSCTLS = ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding")
UNINSTALL = ROOT / "deploy/package/prerm"
OTHER_NAT = "add table inet vpn; add chain inet vpn out { type nat hook postrouting priority 100; }"


def ip(path: str, *commands: str) -> None:
    tool(path, "sh", "-ec", "; ".join(f"ip {command}" for command in commands))


@pytest.fixture
def private(lab: Lab) -> Iterator[str]:
    """Yields a host on the node's second link. It and the stranger route through the node, which forwards nothing."""
    other = Lab()
    try:
        ip(other.node_path, "link delete out0")
        lab.link_to(other, "198.51.100.1", PRIVATE[0])
        for path, link, prefix, gateway in (
            (lab.client_path, "out0", "2001:db8:", lab.NODE_ADDRESS),
            (other.node_path, "wire0", "2001:db8:1:", "198.51.100.1"),
        ):
            ip(lab.node_path, f"addr add {prefix}:1/64 dev {link} nodad", f"addr add fe80::1/64 dev {link} nodad")
            routes = (f"route replace default via {address}" for address in (gateway, f"{prefix}:1"))
            ip(path, f"addr add {prefix}:2/64 dev {link} nodad", *routes)
        filters = (f"net.ipv4.conf.{link}.rp_filter" for link in ("all", "out0"))
        tool(lab.node_path, "sysctl", "-qw", *(f"{name}=0" for name in (*SYSCTLS, *filters)))
        yield other.node_path
    finally:
        other.close()


def start(lab: Lab) -> NetworkClient:
    """Starts the network process, with the task `web`."""
    lab.start()
    net = lab.connect()
    net.network_set(DUAL)
    net.attach(Task("web", (TaskAddress(DUAL.id, *WEB),), DUAL.id))
    return net


def assert_reaches(sender: str, private: str) -> None:
    for address in PRIVATE:
        until(partial(arrives, sender, (address, 7), private))


def assert_closed(lab: Lab, private: str) -> None:
    assert [address for address in PRIVATE if arrives(lab.client_path, (address, 8), private)] == []


def test_only_the_node_reaches_a_port_on_loopback(lab: Lab, private: str) -> None:
    """Hosts and other networks reach it neither at a loopback address nor at the router's, whatever `user` accepts."""
    web, ports = lab.task_path("web"), (("127.0.0.1", 81), ("127.8.9.10", 82), ("::1", 83))
    with start(lab) as net:
        net.network_set(BACK)
        other = net.attach(task("other", "10.0.2.5", BACK))
        net.ports_set(
            PublishedPort(kind, port, DUAL.id, "id-web", port, host_ip=address, endpoints=WEB)
            for kind in ("tcp", "udp")
            for address, port in ports
        )
    for target in ports:
        until(partial(arrives, lab.node_path, target, web))
    lab.serve(web, "web", 81)
    assert call_echo(lab.node_path, *ports[0])["name"] == "web"
    tool(lab.node_path, "nft", "add rule ip orch user accept; add rule ip6 orch user accept")
    # A router does not forward to loopback addresses, so it stands in for its tasks.
    for sender, gateway in ((lab.client_path, lab.NODE_ADDRESS), (lab.router_path(BACK.id), "169.254.64.9")):
        route_loopback(sender, gateway)
        assert [target for target in ports[:2] if arrives(sender, target, web)] == []
    with pytest.raises(TimeoutError):
        call_echo(lab.client_path, *ports[0], timeout_s=0.1)
    for target in (ports[2], (ROUTER[0], 81), (ROUTER[1], 83), (WEB[0], 81)):
        assert not arrives(lab.client_path, target, web), target
    assert not arrives(other, (ROUTER[0], 81), web)
    # An echo reply without a request belongs to no connection.
    icmp = (socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    with in_network_namespace(private, *icmp) as raw, in_network_namespace(lab.router_path(DUAL.id), *icmp) as router:
        raw.sendto(b"\0\0\xff\xff\0\0\0\0", (ROUTER[0], 0))
        router.settimeout(0.1)
        with pytest.raises(TimeoutError):
            router.recv(100)


def test_a_flow_that_began_during_a_firewall_reload_ends(lab: Lab, private: str) -> None:
    """While orch's table is missing, a neighbour can reach a port on loopback at the router's address."""
    with start(lab) as net:
        net.port_patch(PublishedPort("udp", 81, DUAL.id, "id-web", 81, host_ip="127.0.0.1", endpoints=WEB))
    lab.kill()
    firewall = "add table inet host; add chain inet host in { type filter hook input priority 0; }"
    tool(lab.node_path, "nft", f"flush ruleset; {firewall}; add rule inet host in ct state established accept")
    with udp_socket(lab.task_path("web")) as server, udp_socket(private) as stranger:
        server.bind(("", 81))
        stranger.sendto(b"?", (ROUTER[0], 81))
        server.sendto(*server.recvfrom(1))
        stranger.recv(1)
        lab.start()
        lab.connect().close()
        stranger.sendto(b"?", (ROUTER[0], 81))
        server.settimeout(0.1)
        with pytest.raises(TimeoutError):
            server.recv(1)


def test_forwarding_that_orch_turned_on_serves_only_tasks(lab: Lab, private: str) -> None:
    """That outlasts the last network, a restart, a firewall reload and the node's teardown."""
    with start(lab) as net:
        assert_reaches(lab.task_path("web"), private)
        assert_closed(lab, private)
        net.detach("web")
        net.network_remove(DUAL.id)
    lab.kill()
    tool(lab.node_path, "nft", "flush ruleset")
    lab.start()
    with lab.connect() as net:
        assert_closed(lab, private)
        net.shutdown(remove=True)
    assert lab.netd is not None
    assert lab.netd.wait() == 0
    assert_closed(lab, private)


@pytest.mark.parametrize(
    ("sign", "expected"),
    [("true", "0 0"), (f"nft '{OTHER_NAT}'", "1 1"), (f"echo '{SYSCTLS[0]} = 1' >etc/sysctl.conf", "1 0")],
    ids=["none", "nat", "sysctl"],
)
@pytest.mark.usefixtures("private")
def test_uninstalling_ends_forwarding_unless_the_host_routes(
    lab: Lab, tmp_path: Path, sign: str, expected: str
) -> None:
    """The script's functions run on the real rules, with the sysctl files of a temporary directory."""
    start(lab).close()
    lab.kill()
    functions = re.findall(r"(?ms)^(?:is_router|remove_table)\(\).*?^}", UNINSTALL.read_text())
    script = [
        *(re.sub(r" /(\{?etc)", r" \1", function) for function in functions),
        f"cd {tmp_path}; mkdir etc; {sign}",
        "remove_table ip ipv4/ip_forward; remove_table ip6 ipv6/conf/all/forwarding",
    ]
    tool(lab.node_path, "bash", "-euc", "\n".join(script))
    assert tool(lab.node_path, "sysctl", "-n", *SYSCTLS).split() == expected.split()


def test_a_router_stays_one(lab: Lab, private: str) -> None:
    """Forwarding that was on is left alone, unless the switch says `own`. A stranger never gets the node's address."""
    tool(lab.node_path, "sysctl", "-qw", *(f"{name}=1" for name in SYSCTLS))
    start(lab).close()
    lab.kill()
    with start(lab) as net:
        assert_reaches(lab.client_path, private)
        unused = "169.254.99.2"
        assert until(lambda: arrives(lab.client_path, (PRIVATE[0], 9), private, source=unused)) == unused
        net.port_patch(PublishedPort("udp", 80, DUAL.id, "id-web", 80, endpoints=WEB))
        assert not arrives(lab.client_path, (lab.NODE_ADDRESS, 80), lab.task_path("web"), source=unused)
        net.forwarding_set("own")
        assert_closed(lab, private)
        net.shutdown(remove=True)
    assert lab.netd is not None
    assert lab.netd.wait() == 0
    assert_reaches(lab.client_path, private)


def test_containers_of_another_program_pass_but_neighbours_do_not(lab: Lab, private: str) -> None:
    """Docker, installed later, translates its containers' connections and its published ports. `own` refuses both."""
    with start(lab) as net:
        for family, container, subnet in (("ip", PRIVATE[0], "/24"), ("ip6", PRIVATE[1], "/64")):
            masquerade = f"type nat hook postrouting priority 100; {family} saddr {container}{subnet} masquerade"
            publish = f"type nat hook prerouting priority -100; tcp dport 81 dnat to {container}"
            tool(
                lab.node_path,
                "nft",
                f"table {family} nat {{ chain out {{ {masquerade}; }}; chain in {{ {publish}; }}; }}",
            )
        lab.serve(lab.client_path, "outside", 80)
        lab.serve(private, "container", 81)
        for node, client in ((lab.NODE_ADDRESS, lab.CLIENT_ADDRESS), ("2001:db8::1", "2001:db8::2")):
            assert call_echo(private, client, 80) == {"name": "outside", "client": node}
            assert call_echo(lab.client_path, node, 81) == {"name": "container", "client": client}
        assert_closed(lab, private)
        assert not arrives(lab.client_path, (PRIVATE[0], 8), private, source="198.51.100.3")
        assert net.status()["notes"]["firewall"] == []
        net.forwarding_set("own")
        assert not arrives(private, (lab.CLIENT_ADDRESS, 8), lab.client_path)
        net.forwarding_set("auto")
        net.shutdown(remove=True)
    assert lab.netd is not None
    assert lab.netd.wait() == 0
    assert call_echo(private, lab.CLIENT_ADDRESS, 80)["name"] == "outside"


def test_routing_without_nat_can_be_allowed(lab: Lab, private: str) -> None:
    """Both remedies work: a rule in the chain `user`, and the switch, which outlasts a restart."""
    with start(lab) as net:
        for family in ("ip", "ip6"):
            tool(lab.node_path, "nft", f"add rule {family} orch user iifname out0 accept")
        assert_reaches(lab.client_path, private)
        tool(lab.node_path, "nft", "flush chain ip orch user; flush chain ip6 orch user")
        net.forwarding_set("all")
        assert_reaches(lab.client_path, private)
    lab.kill()
    with start(lab):
        assert_reaches(lab.client_path, private)


@pytest.mark.parametrize("has_vpn", [False, True])
def test_a_node_without_its_record_is_closed_unless_it_routes(lab: Lab, private: str, *, has_vpn: bool) -> None:
    """The tables and forwarding are still there, but the record of who turned forwarding on is missing."""
    start(lab).close()
    lab.kill()
    store = DesiredStateStore(str(lab.root / "desired"), lambda _line, _failure: None)
    store.remove("forwarding", "node")
    store.close()
    if has_vpn:
        tool(lab.node_path, "nft", OTHER_NAT)
    with start(lab):
        assert_reaches(lab.task_path("web"), private)
        if has_vpn:
            assert_reaches(lab.client_path, private)
        else:
            assert_closed(lab, private)


def test_bridges_keep_switching_but_do_not_route(lab: Lab, private: str) -> None:
    """br_netfilter shows a bridge's frames to the forward chain. They pass, but packets between two bridges do not."""
    for link, address in (("out0", lab.NODE_ADDRESS), ("wire0", "198.51.100.1")):
        create = (f"link add br-{link} up type bridge nf_call_iptables 1", f"link set {link} master br-{link}")
        ip(lab.node_path, *create, f"addr flush dev {link}", f"addr add {address}/24 dev br-{link}")
    with start(lab):
        until(lambda: arrives(lab.task_path("web"), (PRIVATE[0], 7), private))
        until(lambda: arrives(lab.client_path, (lab.NODE_ADDRESS, 7), lab.node_path))
        assert not arrives(lab.client_path, (PRIVATE[0], 8), private)
        ip(lab.node_path, "link set wire0 master br-out0")
        ip(private, "addr add 192.0.2.3/24 dev wire0")
        until(lambda: arrives(lab.client_path, ("192.0.2.3", 7), private))


def test_a_host_forwards_for_its_playground_only(lab: Lab, private: str) -> None:
    """The playground's rules and a node's rules let each other's packets out, and nobody else in."""
    rules = _forward_rules(Mock(table="orch_playground_test"))
    with start(lab) as net:
        tool(lab.node_path, "nft", rules)
        assert_reaches(lab.task_path("web"), private)
        ip(lab.node_path, "link set wire0 down", "link set wire0 name orb-test", "link set orb-test up")
        lab.serve(lab.client_path, "lan", 80)
        assert call_echo(private, lab.CLIENT_ADDRESS, 80)["name"] == "lan"
        net.forwarding_set("all")
        assert not arrives(lab.client_path, (PRIVATE[0], 8), private)


@pytest.mark.parametrize("version", [0, 1], ids=["ipv4", "ipv6"])
def test_a_neighbour_cannot_pose_as_a_router(lab: Lab, private: str, version: int) -> None:
    """It neither answers for one, nor attracts its traffic with a route from DHCP or a router advertisement."""
    router, web = ROUTER[version], lab.task_path("web")
    family, node = family_of(router), ("198.51.100.1", "2001:db8:1::1")[version]
    with start(lab) as net:
        net.port_patch(PublishedPort("udp", 81, DUAL.id, "id-web", 81, host_ip=node, endpoints=WEB))
        assert net.reconcile() == []
    until(partial(arrives, private, (node, 81), web))
    until(partial(arrives, lab.client_path, (node, 7), lab.node_path))
    ip(lab.client_path, f"addr add {router} dev out0 nodad")
    ip(lab.node_path, f"route add {router} dev out0 metric {version}")
    with (
        udp_socket(lab.node_path, 2, family) as client,
        udp_socket(web, 2, family) as server,
        udp_socket(lab.client_path, 2, family) as stranger,
    ):
        server.bind(("", 81))
        stranger.bind((router, 81))
        client.sendto(b"?", (node, 81))
        _, source = server.recvfrom(1)
        stranger.sendto(b"forged", source)
        server.sendto(b"real", source)
        assert client.recv(10) == b"real"


@pytest.mark.usefixtures("private")
@pytest.mark.parametrize(("node", "peer"), [(Lab.NODE_ADDRESS, "10.0.1.6"), ("2001:db8::1", "fd00:1::6")])
def test_a_neighbour_cannot_pose_as_a_task(lab: Lab, node: str, peer: str) -> None:
    """It sends to a published port from a task's address, so that what the server sends there looks like a reply."""
    family, web = family_of(node), lab.task_path("web")
    with start(lab) as net:
        path = net.attach(Task("peer", (TaskAddress(DUAL.id, "10.0.1.6", "fd00:1::6"),)))
        net.port_patch(PublishedPort("udp", 81, DUAL.id, "id-web", 81, endpoints=WEB))
        until(net.flows_settle)
    until(partial(arrives, lab.client_path, (node, 81), web))
    ip(lab.client_path, f"addr add {peer} dev out0 nodad")
    with (
        udp_socket(web, 2, family) as server,
        udp_socket(path, 2, family) as real,
        udp_socket(lab.client_path, 2, family) as stranger,
    ):
        for end, address in ((server, ""), (real, peer), (stranger, peer)):
            end.bind((address, 81))
        stranger.sendto(b"?", (node, 81))
        assert server.recvfrom(1)[1][0] in (DUAL.gateway, DUAL.gateway6)
        server.sendto(b"secret", (peer, 81))
        assert real.recv(10) == b"secret"


@pytest.mark.usefixtures("private")
@pytest.mark.parametrize("node", [Lab.NODE_ADDRESS, "2001:db8::1"])
def test_a_neighbour_cannot_answer_for_the_node(lab: Lab, node: str) -> None:
    family, web = family_of(node), lab.task_path("web")
    start(lab).close()
    until(partial(arrives, web, (node, 7), lab.node_path))
    until(partial(arrives, lab.client_path, (node, 7), lab.node_path))
    with (
        udp_socket(web, 2, family) as client,
        udp_socket(lab.node_path, 2, family) as server,
        udp_socket(lab.client_path, 2, family) as stranger,
    ):
        stranger.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        for end in (server, stranger):
            end.bind((node, 53))
        client.sendto(b"?", (node, 53))
        _, source = server.recvfrom(1)
        stranger.sendto(b"forged", source)
        server.sendto(b"real", source)
        assert client.recv(10) == b"real"


@pytest.mark.usefixtures("private")
@pytest.mark.parametrize(("node", "peer"), [(Lab.NODE_ADDRESS, Lab.CLIENT_ADDRESS), ("2001:db8::1", "2001:db8::2")])
@pytest.mark.parametrize(
    ("confined", "port", "order"),
    [(False, 80, "server"), (False, 8080, "server"), (True, 50051, "server"), (True, 50051, "task")],
    ids=["host", "published", "team", "before-server"],
)
def test_a_task_gets_no_client_of_a_tcp_server(
    lab: Lab, *, node: str, peer: str, confined: bool, port: int, order: str
) -> None:
    """It connects to the client from the server's port. Its repeated SYN would complete a simultaneous open."""
    family = family_of(node)
    quiet = "chain output { type filter hook output priority 0; tcp flags rst drop; }"
    tool(lab.client_path, "nft", f"table inet quiet {{ {quiet}; }}")
    with start(lab) as net, in_network_namespace(lab.client_path, socket.socket, family) as client:
        path = net.attach(Task("thief", (TaskAddress(DUAL.id, "10.0.1.6", "fd00:1::6"),), confined=confined))
        net.port_patch(PublishedPort("tcp", 8080, DUAL.id, "id-web", 8080, endpoints=WEB))
        until(partial(arrives, path, (peer, 7), lab.client_path))
        with in_network_namespace(path, socket.socket, family) as thief:
            thief.bind(("", port))
            thief.settimeout(0)
            if order == "task":
                thief.connect_ex((peer, 40_000))
            lab.serve(lab.task_path("web") if port == 8080 else lab.node_path, "server", port)
            net.reconcile()
            thief.connect_ex((peer, 40_000))
            client.bind(("", 40_000))
            client.settimeout(3)
            assert client.connect_ex((node, port)) == (errno.ECONNREFUSED if order == "task" else 0)
            with pytest.raises(OSError, match="not connected"):
                thief.getpeername()
