"""The DNS server at 127.0.0.11, as seen from tasks."""

import fcntl
import os
import select
import socket
import struct
import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest
from msgspec.structs import replace
lazy import dnslib  # slow to import

from orch_network import limits
from orch_network.protocol import NamedPort, Network, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, addresses, resolve, service, task, tool, udp_socket, until
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from collections.abc import Iterator

A, PTR, MX, AAAA, SRV = 1, 12, 15, 28, 33
#: A query for example.com without its ID.
_EXAMPLE = bytes.fromhex("01000001000000000000") + b"\7example\3com\0\0\1\0\1"
NOERROR, SERVFAIL, NXDOMAIN = 0, 2, 3
WEB = service("web", "10.0.1.2", ("w1", "10.0.1.11"), ("w2", "10.0.1.12"), aliases=("www",))


@pytest.fixture
def path(net: NetworkClient) -> str:
    """Returns the namespace of a client task on network "front", which has a service called "web"."""
    net.network_set(FRONT)
    net.services_set("net1", [WEB])
    return net.attach(task("asker", "10.0.1.5"))


def test_service_names_match_swarm(path: str) -> None:
    """A service's name and aliases resolve to its VIP, tasks.NAME to all tasks, and SLOT.NAME to one task."""
    assert addresses(resolve(path, "web")) == ["10.0.1.2"]
    assert addresses(resolve(path, "www")) == ["10.0.1.2"]
    assert addresses(resolve(path, "web.front")) == ["10.0.1.2"]
    assert addresses(resolve(path, "tasks.web")) == ["10.0.1.11", "10.0.1.12"]
    assert addresses(resolve(path, "tasks.www")) == ["10.0.1.11", "10.0.1.12"]
    assert addresses(resolve(path, "2.web")) == ["10.0.1.12"]
    assert addresses(resolve(path, "host-w1")) == ["10.0.1.11"]


def test_names_are_case_insensitive_and_resolve_over_tcp(path: str) -> None:
    """A mixed-case query over TCP resolves, and the response preserves its case."""
    answer = resolve(path, "WeB", tcp=True)
    assert addresses(answer) == ["10.0.1.2"]
    assert str(answer.q.qname) == "WeB."
    assert answer.rr[0].ttl == 5


def test_missing_record_type_returns_nodata(path: str) -> None:
    """AAAA and MX queries for an IPv4 service return NOERROR without records."""
    for kind in (AAAA, MX):
        answer = resolve(path, "web", kind)
        assert answer.header.rcode == NOERROR
        assert answer.rr == []


def test_reverse_lookup(path: str) -> None:
    """A PTR query for a task or VIP returns a name that resolves to the same address."""
    assert str(resolve(path, "12.1.0.10.in-addr.arpa", PTR).rr[0].rdata) == "2.web.front."
    assert str(resolve(path, "2.1.0.10.in-addr.arpa", PTR).rr[0].rdata) == "web.front."
    assert addresses(resolve(path, "2.web.front")) == ["10.0.1.12"]


def test_srv_lookup_by_port_number_and_name(net: NetworkClient, path: str) -> None:
    """SRV responses hold each task's port, name and address. An unknown port name returns NXDOMAIN."""
    net.service_patch("net1", replace(WEB, ports=(NamedPort("http", "tcp", 8000),)))
    for name, port in (("_80._tcp.web", 80), ("_HTTP._tcp.www.front", 8000)):
        answer = resolve(path, name, SRV)
        assert {(record.rdata.port, str(record.rdata.target)) for record in answer.rr} == {
            (port, "1.web.front."),
            (port, "2.web.front."),
        }
        assert {(str(record.rname), str(record.rdata)) for record in answer.ar} == {
            ("1.web.front.", "10.0.1.11"),
            ("2.web.front.", "10.0.1.12"),
        }
    assert resolve(path, "_http._udp.web", SRV).header.rcode == NXDOMAIN
    assert resolve(path, "_ftp._tcp.web", SRV).header.rcode == NXDOMAIN
    assert resolve(path, "_80._tcp.web").rr == []


def test_cached_responses_rotate_and_are_never_stale(net: NetworkClient, path: str) -> None:
    """Repeated queries rotate the addresses and reflect changes immediately."""
    first = {str(resolve(path, "tasks.web").rr[0].rdata) for _ in range(6)}
    assert first == {"10.0.1.11", "10.0.1.12"}
    for address in ("10.0.1.21", "10.0.1.22", "10.0.1.23"):
        net.service_patch("net1", service("web", "10.0.1.2", ("w3", address)))
        assert [addresses(resolve(path, "tasks.web")) for _ in range(3)] == 3 * [[address]]


def test_task_can_run_its_own_dns_server(net: NetworkClient, path: str, lab: Lab) -> None:
    """A task that listens on 0.0.0.0:53 receives queries from others and can still resolve names."""
    server = net.attach(task("server", "10.0.1.6"))
    lab.serve(server, "its own", 53, kind="udp")
    with udp_socket(path) as client:
        client.sendto(b"?", ("10.0.1.6", 53))
        assert b"its own" in client.recv(2048)
    assert addresses(resolve(server, "web")) == ["10.0.1.2"]


def test_a_service_without_vip_answers_with_all_tasks(net: NetworkClient, path: str) -> None:
    """In dnsrr mode, the service's name resolves to all of its tasks."""
    net.service_patch("net1", service("web", "", ("w1", "10.0.1.11"), ("w2", "10.0.1.12")))
    assert addresses(resolve(path, "web")) == ["10.0.1.11", "10.0.1.12"]


def test_a_task_sees_the_names_of_its_networks_only(net: NetworkClient, path: str) -> None:
    """A name resolves only for tasks that are attached to its network."""
    net.network_set(BACK)
    net.service_patch("net2", service("db", "10.0.2.2", ("d1", "10.0.2.11")))
    both = net.attach(Task("both", (TaskAddress("net1", "10.0.1.6"), TaskAddress("net2", "10.0.2.6"))))
    assert resolve(path, "db").header.rcode == NXDOMAIN
    assert addresses(resolve(both, "db")) == ["10.0.2.2"]
    assert addresses(resolve(both, "web")) == ["10.0.1.2"]


def test_a_removed_service_has_no_name(net: NetworkClient, path: str) -> None:
    """Removing a service removes its DNS records."""
    net.service_remove("net1", WEB.id)
    assert resolve(path, "web").header.rcode == NXDOMAIN
    assert resolve(path, "tasks.web").header.rcode != NOERROR


def test_large_response_is_truncated_only_over_udp(net: NetworkClient, path: str) -> None:
    """A response over 512 bytes is truncated over UDP and complete over TCP."""
    members = [(f"w{number}", f"10.0.1.{number}") for number in range(10, 110)]
    net.service_patch("net1", service("web", "10.0.1.2", *members))
    cut, whole = resolve(path, "tasks.web"), resolve(path, "tasks.web", tcp=True)
    assert cut.header.tc == 1
    assert 0 < len(cut.rr) < 100
    assert len(whole.rr) == 100


def test_unknown_names_without_upstream_servers(path: str) -> None:
    """Without upstream servers, an unknown single label returns NXDOMAIN and an unknown domain SERVFAIL."""
    assert resolve(path, "nothing").header.rcode == NXDOMAIN
    assert resolve(path, "example.com").header.rcode == SERVFAIL


def test_garbage_is_dropped_and_counted(net: NetworkClient, path: str) -> None:
    """Malformed packets are counted and do not affect later queries."""
    client = in_network_namespace(path, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        for garbage in (b"", b"\0" * 5, b"\xff" * 600):
            client.sendto(garbage, ("127.0.0.11", 53))
    assert until(lambda: net.stats()["dns_queries"].get("malformed") == 3)
    assert addresses(resolve(path, "web")) == ["10.0.1.2"]


class UpstreamServer:
    """An external name server that answers with 198.51.100.7, fails or stays silent, depending on ``mode``."""

    def __init__(self, namespace: str, address: str) -> None:
        self.udp = in_network_namespace(namespace, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        self.udp.bind((address, 53))
        self.mode = "answer"
        self.seen: list[str] = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while True:
            data, client = self.udp.recvfrom(2048)
            if data == b"stop":
                return
            query = dnslib.DNSRecord.parse(data)
            self.seen.append(str(query.q.qname))
            reply = query.reply()
            if self.mode == "answer":
                reply.add_answer(dnslib.RR(query.q.qname, rdata=dnslib.A("198.51.100.7"), ttl=60))
            elif self.mode == "fail":
                reply.header.rcode = SERVFAIL
            elif self.mode == "deny":
                reply.header.rcode = NXDOMAIN
                reply.add_auth(dnslib.RR(".", dnslib.QTYPE.SOA, rdata=dnslib.SOA("a.", "b.", (86400,) * 5), ttl=86400))
            if self.mode != "silent":
                self.udp.sendto(reply.pack(), client)

    def close(self) -> None:
        self.udp.sendto(b"stop", self.udp.getsockname())
        self._thread.join()
        self.udp.close()


@pytest.fixture
def upstream(lab: Lab) -> Iterator[UpstreamServer]:
    """Yields the node's second name server. The first one refuses connections."""
    lab.resolv_conf.write_text(f"nameserver 127.0.0.1\nnameserver {lab.CLIENT_ADDRESS}\n")
    server = UpstreamServer(lab.client_path, lab.CLIENT_ADDRESS)
    yield server
    server.close()


def test_only_external_names_are_forwarded(upstream: UpstreamServer, path: str) -> None:
    """External names are forwarded, skipping a dead server. Service names never leave the node."""
    assert addresses(resolve(path, "example.com")) == ["198.51.100.7"]
    resolve(path, "web")
    assert upstream.seen == ["example.com."]


def test_task_can_have_custom_name_servers(upstream: UpstreamServer, net: NetworkClient, path: str) -> None:
    """Custom servers work inside and outside the task's network, and service names still resolve locally."""
    inner = net.attach(task("names", "10.0.1.6"))
    server = UpstreamServer(inner, "10.0.1.6")
    try:
        for name, resolvers in (("own", ("10.0.1.6",)), ("far", ("10.0.1.99", Lab.CLIENT_ADDRESS))):
            asker = net.attach(replace(task(name, f"10.0.1.{20 + len(resolvers)}"), resolvers=resolvers))
            assert addresses(resolve(asker, f"{name}.example")) == ["198.51.100.7"]
            assert addresses(resolve(asker, "web")) == ["10.0.1.2"]
    finally:
        server.close()
    assert (server.seen, upstream.seen) == (["own.example."], ["far.example."])


@pytest.fixture
def tunnel(path: str) -> Iterator[int]:
    """Yields the descriptor of the task's device tun0, which has no routes yet."""
    if not os.access("/dev/net/tun", os.R_OK):
        pytest.skip("it needs /dev/net/tun")
    device = in_network_namespace(path, os.open, "/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, 0x400454CA, struct.pack("16sH", b"tun0", 0x1001))  # TUNSETIFF; IFF_TUN | IFF_NO_PI
    tool(path, "ip", "link", "set", "tun0", "up")
    yield device
    os.close(device)


@pytest.mark.parametrize("routed", ["128.0.0.0/1", Lab.CLIENT_ADDRESS])
def test_queries_take_the_tunnel_of_a_task(upstream: UpstreamServer, path: str, tunnel: int, routed: str) -> None:
    """That starts with the first query after the route. A VPN server's own subnet changes nothing."""
    tool(path, "ip", "route", "add", "10.8.0.0/24", "dev", "tun0")
    assert addresses(resolve(path, "before.example")) == ["198.51.100.7"]
    tool(path, "ip", "route", "add", routed, "dev", "tun0")
    with udp_socket(path) as client:
        client.sendto(b"\0\1" + _EXAMPLE, ("127.0.0.11", 53))
        until(lambda: select.select([tunnel], [], [], 0)[0] and os.read(tunnel, 2048).endswith(_EXAMPLE))
    assert addresses(resolve(path, "web")) == ["10.0.1.2"]
    assert upstream.seen == ["before.example."]


@pytest.mark.usefixtures("tunnel")
def test_the_nodes_own_resolver_is_no_way_around_a_tunnel(lab: Lab, path: str) -> None:
    """No tunnel reaches the address of systemd-resolved, so the query fails."""
    lab.resolv_conf.write_text("nameserver 127.0.0.53\n")
    server = UpstreamServer(lab.node_path, "127.0.0.53")
    try:
        assert addresses(resolve(path, "before.example")) == ["198.51.100.7"]
        tool(path, "ip", "route", "replace", "default", "dev", "tun0")
        assert resolve(path, "example.com").header.rcode == SERVFAIL
    finally:
        server.close()
    assert server.seen == ["before.example."]


def test_forwarded_queries_are_limited_per_task(upstream: UpstreamServer, net: NetworkClient, path: str) -> None:
    """With 256 queries in flight, a task's next query fails immediately while other tasks are still served."""
    upstream.mode = "silent"
    other = net.attach(task("other", "10.0.1.6"))
    with udp_socket(path) as client:
        for number in range(limits.DNS_MAX_IN_FLIGHT_PER_TASK + 1):
            client.sendto(number.to_bytes(2, "big") + _EXAMPLE, ("127.0.0.11", 53))
        answer = client.recv(2048)
        assert int.from_bytes(answer[:2], "big") == limits.DNS_MAX_IN_FLIGHT_PER_TASK
        assert answer[3] & 15 == SERVFAIL
        upstream.mode = "answer"
        assert addresses(resolve(other, "example.com")) == ["198.51.100.7"]
    assert net.stats()["dns_queries"]["overload"] == 1


@pytest.mark.parametrize(("greedy", "modest"), [("a", "b"), ("", "b"), ("", "")])
def test_each_stack_keeps_a_share(upstream: UpstreamServer, net: NetworkClient, greedy: str, modest: str) -> None:
    """Other tasks, with or without a stack, use up the node's TCP connections and its forwarded queries."""
    net.network_set(FRONT)
    net.services_set(FRONT.id, [WEB])
    asker = net.attach(replace(task("asker", "10.0.1.5"), stack_id=modest))
    count = limits.DNS_MAX_TCP // limits.DNS_MAX_TCP_PER_TASK
    tasks = [task(f"t{number}", f"10.0.1.{100 + number}") for number in range(count)]
    paths = [net.attach(replace(each, stack_id=greedy, resolvers=("127.0.0.5",))) for each in tasks]
    with ExitStack() as sockets:
        for path in paths:
            for _ in range(limits.DNS_MAX_TCP_PER_TASK):
                sockets.enter_context(in_network_namespace(path, socket.create_connection, ("127.0.0.11", 53)))
        silent = [sockets.enter_context(udp_socket(path)) for path in paths]
        for server in silent:
            server.bind(("127.0.0.5", 53))

        def fill() -> bool:
            for client in silent * 70:
                client.sendto(b"\0\1" + _EXAMPLE, ("127.0.0.11", 53))
            return "overload" in net.stats()["dns_queries"]

        until(fill)
        assert addresses(resolve(asker, "example.com")) == ["198.51.100.7"]
        assert addresses(resolve(asker, "web", tcp=True)) == ["10.0.1.2"]
        assert net.stats()["dns_tcp_connections"] <= limits.DNS_MAX_TCP
    until(lambda: net.stats()["dns_tcp_connections"] == 0)
    assert upstream.seen == ["example.com."]


def test_queries_over_tcp_may_be_split_or_pipelined(path: str) -> None:
    """An empty message between them is skipped."""
    frame = (2 + len(_EXAMPLE)).to_bytes(2, "big") + b"\0\1" + _EXAMPLE
    client = in_network_namespace(path, socket.create_connection, ("127.0.0.11", 53), 20)
    with client, client.makefile("rb") as answers:
        for part in (frame + b"\0\0" + frame[:1], frame[1:] + frame[:9], frame[9:]):
            client.sendall(part)
            assert answers.read(int.from_bytes(answers.read(2), "big"))[3] & 15 == SERVFAIL


def test_a_name_that_a_task_may_get_is_not_cached_as_missing(upstream: UpstreamServer, path: str) -> None:
    """Negative answers for single labels and empty slots lack the SOA record that caches need."""
    upstream.mode = "deny"
    answers = [resolve(path, name) for name in ("peer", "9.web", "missing.example")]
    assert [(each.header.rcode, len(each.auth)) for each in answers] == [(NXDOMAIN, 0), (0, 0), (NXDOMAIN, 1)]


def test_upstream_failure_is_passed_on(upstream: UpstreamServer, path: str) -> None:
    """The task receives the last server's SERVFAIL."""
    upstream.mode = "fail"
    assert resolve(path, "example.com").header.rcode == SERVFAIL


def test_local_names_never_wait_for_upstream(upstream: UpstreamServer, net: NetworkClient, path: str) -> None:
    """Service names resolve while a query to a silent server is pending. That query ends in SERVFAIL."""
    upstream.mode = "silent"
    client = in_network_namespace(path, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        client.settimeout(30)
        client.sendto(b"\xab\xcd" + _EXAMPLE, ("127.0.0.11", 53))
        until(lambda: upstream.seen)
        assert addresses(resolve(path, "web")) == ["10.0.1.2"]
        answer = client.recv(2048)
    assert answer[:2] == bytes.fromhex("abcd")
    assert answer[3] & 15 == SERVFAIL
    assert net.stats()["dns_queries"]["timeout"] == 1


def test_internal_networks_do_not_forward_queries(upstream: UpstreamServer, net: NetworkClient) -> None:
    """Tasks cannot use DNS to send data out of an internal network."""
    net.network_set(Network("net1", "front", "10.0.1.0/24", "10.0.1.1", internal=True))
    inner = net.attach(task("inner", "10.0.1.5"))
    assert resolve(inner, "example.com").header.rcode == NXDOMAIN
    assert upstream.seen == []


def test_names_resolve_to_the_same_stack_first(net: NetworkClient) -> None:
    """A shared name resolves within the task's stack, even if that service has no tasks or is on another network."""
    net.network_set(FRONT)
    net.network_set(BACK)
    own = replace(service("a_db", "10.0.2.2", ("a1", "10.0.2.11"), aliases=("db", "sql")), stack_id="a")
    other = service("b_db", "10.0.1.2", ("b1", "10.0.1.11"), ("b2", "10.0.1.12"), aliases=("db", "sql", "only-b"))
    net.services_set(BACK.id, [own])
    net.services_set(FRONT.id, [replace(other, stack_id="b")])
    both = (TaskAddress(FRONT.id, "10.0.1.5"), TaskAddress(BACK.id, "10.0.2.5"))
    path = net.attach(Task("asker", both, FRONT.id, stack_id="a"))
    expected = {
        **dict.fromkeys(("db", "sql"), "10.0.2.2"),
        **dict.fromkeys(("tasks.db", "tasks.sql", "1.db"), "10.0.2.11"),
        **dict.fromkeys(("b_db", "only-b", "db.front"), "10.0.1.2"),
        "2.db": "",
    }
    assert {name: " ".join(addresses(resolve(path, name))) for name in expected} == expected
    assert [str(record.rdata.target) for record in resolve(path, "_80._tcp.db", SRV).rr] == ["1.a_db.back."]
    net.service_patch(BACK.id, replace(own, endpoints=()))
    assert addresses(resolve(path, "tasks.db")) == []
    net.service_patch(FRONT.id, replace(own, vip="10.0.1.3", endpoints=()))
    assert addresses(resolve(path, "db.front")) == ["10.0.1.3"]
    outsider = net.attach(replace(task("proxy", "10.0.1.6"), stack_id="c"))
    assert addresses(resolve(outsider, "db")) == ["10.0.1.2", "10.0.1.3"]


def test_a_huge_query_is_not_parsed(net: NetworkClient, path: str) -> None:
    """Thousands of labels would take milliseconds, in which other stacks get no answers."""
    query = b"\0\1\0\0\0\1\0\0\0\0\0\1" + b"\3web\0\0\1\0\1" + b"\1a" * 4000 + bytes(11)
    with udp_socket(path) as client:
        client.sendto(query, ("127.0.0.11", 53))
    assert until(lambda: net.stats()["dns_queries"]) == {"malformed": 1}
