"""Interaction with the host's environment: the LAN, the firewall and connection tracking timeouts.

The lab's client namespace acts as the LAN. It has no route to anywhere else.
"""

import contextlib
import json
import signal
import socket
import time
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from orch_network import limits
from orch_network.protocol import PublishedPort, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import FIREWALL, FRONT, call_echo, service, tool, udp_socket, until
from support.process_state import in_network_namespace

DUAL = replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1")
NODE6, LAN6 = "2001:db8::1", "2001:db8::2"
WEB, VIP = ("10.0.1.10", "fd00:1::10"), "10.0.1.2"


@pytest.fixture(autouse=True)
def _site(lab: Lab, net: NetworkClient) -> None:
    """Creates tasks `web` and `client` on a dual-stack network, and publishes port 80 of `web` as 8080."""
    for path, address in ((lab.node_path, NODE6), (lab.client_path, LAN6)):
        tool(path, "ip", "address", "add", f"{address}/64", "dev", "out0", "nodad")
        tool(path, "ip", "address", "add", f"fe80::{address[-1]}/64", "dev", "out0", "nodad")
    tool(lab.node_path, "ip", "-6", "route", "add", "default", "via", LAN6)
    net.network_set(DUAL)
    for name, addresses in (("web", WEB), ("client", ("10.0.1.11", "fd00:1::11"))):
        net.attach(Task(name, (TaskAddress(DUAL.id, *addresses),), DUAL.id))
    web = service("web", VIP, ("web", WEB[0]))
    net.service_patch(DUAL.id, web)
    net.ports_set(PublishedPort(kind, 8080, DUAL.id, web.id, 80, endpoints=WEB) for kind in ("tcp", "udp"))
    lab.serve(lab.client_path, "lan", 80)


def server_name(path: str, address: str, port: int, timeout_s: float = 20.0) -> str:
    """Returns the name of the server that responds, or "" if none does."""
    with contextlib.suppress(OSError):
        return call_echo(path, address, port, timeout_s)["name"]
    return ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subnet", "used", "unused"), [("10.0.2.0/24", "10.0.2.5", "10.0.3.5"), ("fd00:2::/64", "fd00:2::5", "fd00:3::5")]
)
def test_packets_for_other_networks_do_not_reach_the_lan(
    lab: Lab, net: NetworkClient, subnet: str, used: str, unused: str
) -> None:
    """A subnet is blocked only while the cluster uses it, even across a restart. Adjacent subnets stay reachable."""
    for address in (used, unused):
        tool(lab.client_path, "ip", "address", "add", address, "dev", "lo")
    client = lab.task_path("client")
    assert server_name(client, used, 80) == "lan"
    net.subnets_set([subnet, DUAL.subnet, DUAL.subnet6])
    assert (server_name(client, used, 80), server_name(client, unused, 80)) == ("", "lan")
    assert net.reconcile() == []
    lab.kill()
    lab.start()
    with lab.connect() as restarted:
        restarted.network_set(replace(DUAL, id="later", name="later"))
        later = restarted.attach(Task("later", (TaskAddress("later", *WEB),), "later"))
        assert (server_name(client, used, 80), server_name(later, used, 80)) == ("", "")
        restarted.subnets_set([])
        assert server_name(client, used, 80) == "lan"
        assert restarted.reconcile() == []


@pytest.mark.slow
def test_overlapping_subnets_do_not_block_neighbours_or_clients(lab: Lab, net: NetworkClient) -> None:
    """Tasks of the same network and outside clients are served even if another network contains their addresses."""
    lab.serve(lab.task_path("web"), "web", 80)
    net.subnets_set(["10.0.1.0/28", "fd00:1::/120", "192.0.2.0/24", "2001:db8::/64"])
    assert {server_name(lab.task_path("client"), address, 80) for address in (*WEB, VIP)} == {"web"}
    assert {server_name(lab.client_path, address, 8080) for address in (lab.NODE_ADDRESS, NODE6)} == {"web"}


@pytest.mark.slow
def test_the_shipped_firewall_passes_what_orch_needs(lab: Lab, net: NetworkClient) -> None:
    """Published ports, outgoing connections and manager ports work, others are closed, and reloads delete nothing."""
    lab.serve(lab.task_path("web"), "web", 80)
    for port in (2377, 2378, 9000):
        lab.serve(lab.node_path, "node", port)
    for _ in range(2):
        tool(lab.node_path, "nft", "-f", FIREWALL)
    for node, lan in ((lab.NODE_ADDRESS, lab.CLIENT_ADDRESS), (NODE6, LAN6)):
        assert {server_name(path, node, 8080) for path in (lab.client_path, lab.task_path("client"))} == {"web"}
        assert server_name(lab.task_path("client"), lan, 80) == "lan"
        assert {server_name(lab.client_path, node, port) for port in (2377, 2378)} == {"node"}
        assert not server_name(lab.client_path, node, 9000, timeout_s=0.1)
    assert server_name(lab.node_path, "127.0.0.1", 8080) == "web"
    assert "node-table" not in json.dumps(net.stats())


@pytest.mark.slow
def test_a_flushed_ruleset_is_restored_before_the_periodic_check(lab: Lab) -> None:
    """Published ports answer again after each `flush ruleset`, without a request to reconcile."""
    lab.serve(lab.task_path("web"), "web", 80)
    for _ in range(3):
        tool(lab.node_path, "nft", f'flush ruleset; include "{FIREWALL}"')
        until(
            lambda: all(server_name(lab.client_path, node, 8080, 0.2) for node in (lab.NODE_ADDRESS, NODE6)),
            limits.RECONCILE_EVERY_S / 3,
        )


@pytest.mark.slow
def test_the_operators_rules_are_reloaded_or_reported(lab: Lab, net: NetworkClient) -> None:
    """Rules in the firewall's own file apply after `flush ruleset`. If the file lacks them, the node says so."""
    lab.serve(lab.task_path("web"), "web", 80)
    rules = "table ip orch { chain user { meta l4proto tcp ct original proto-dst { 8080, 8443 } reject; }; }"
    for text, answer in ((rules, ""), (rules, ""), ("", "web"), (rules, "")):
        tool(lab.node_path, "nft", f"flush ruleset; {text}")
        net.reconcile()
        assert server_name(lab.node_path, "127.0.0.1", 8080) == "web"
        assert server_name(lab.client_path, lab.NODE_ADDRESS, 8080) == answer
        assert ("chain user of table ip orch were deleted" in json.dumps(net.status()["notes"])) is not bool(text)


@pytest.mark.slow
def test_a_flow_that_began_during_a_reload_recovers(lab: Lab, net: NetworkClient) -> None:
    """A UDP client that sent while orch's table was missing is served afterwards from the same source port."""
    lab.serve(lab.task_path("web"), "web", 80, kind="udp")
    assert lab.netd is not None
    lab.netd.send_signal(signal.SIGSTOP)
    tool(lab.node_path, "nft", f'flush ruleset; include "{FIREWALL}"; add rule inet filter input udp dport 8080 accept')
    tool(lab.node_path, "nft", "add table ip other; add chain ip other nat { type nat hook prerouting priority 0; }")
    with udp_socket(lab.client_path) as client:
        client.sendto(b"?", (lab.NODE_ADDRESS, 8080))
        lab.netd.send_signal(signal.SIGCONT)
        net.reconcile()
        client.sendto(b"?", (lab.NODE_ADDRESS, 8080))
        assert json.loads(client.recv(2048))["name"] == "web"


@pytest.mark.slow
def test_timeouts_are_raised_but_never_lowered(lab: Lab, net: NetworkClient) -> None:
    """Node and router keep half-closed connections for over two hours. An operator's longer timeout stays."""
    timeout = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")
    for path in (lab.node_path, lab.router_path(DUAL.id)):
        assert int(in_network_namespace(path, timeout.read_text)) > 7200
        in_network_namespace(path, timeout.write_text, "99999")
        net.reconcile()
        assert int(in_network_namespace(path, timeout.read_text)) == 99999


@pytest.mark.long
def test_late_replies_arrive(lab: Lab) -> None:
    """Half-closed connections and UDP flows outlive the kernel's default timeouts, through VIP and published port."""
    targets = (
        (lab.task_path("client"), (VIP, 80)),
        (lab.client_path, (lab.NODE_ADDRESS, 8080)),
        (lab.client_path, (NODE6, 8080)),
    )
    with contextlib.ExitStack() as stack:
        keep = stack.enter_context
        listen = partial(socket.create_server, ("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
        listener = keep(in_network_namespace(lab.task_path("web"), listen))
        udp_server = keep(udp_socket(lab.task_path("web"), family=socket.AF_INET6))
        udp_server.bind(("::", 80))
        flows = []
        for path, target in targets:
            tcp = keep(in_network_namespace(path, socket.create_connection, target, 20))
            tcp.shutdown(socket.SHUT_WR)
            udp = keep(udp_socket(path, family=tcp.family))
            udp.connect(target)
            udp.send(b"?")
            flows.append((tcp, keep(listener.accept()[0]), udp, udp_server.recvfrom(1)[1]))
        time.sleep(65)  # the idle period under test
        for tcp, accepted, udp, source in flows:
            accepted.sendall(b"late")
            udp_server.sendto(b"late", source)
            assert (tcp.recv(4), udp.recv(4)) == (b"late", b"late")
