"""The network process recovers from crashes and drift, and leaks nothing."""

import json
import os
import socket
import subprocess
import threading
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from orch_network.errors import Conflict, ConnectionLost, InvalidRequest, NetworkError, UnknownObject
from orch_network.protocol import PublishedPort
from orch_network.store import DesiredStateStore
from support.network.client import NetworkClient
from support.network.netlab import BACK, FRONT, addresses, call_echo, resolve, service, task, tool, until

if TYPE_CHECKING:
    from support.network.lab import Lab

WEB = service("web", "10.0.1.2", ("web0", "10.0.1.10"), ("web1", "10.0.1.11"))
PORT = PublishedPort("tcp", 8080, "net1", WEB.id, 80, endpoints=("10.0.1.10", "10.0.1.11"))


def _stack(lab: Lab, net: NetworkClient) -> None:
    """Creates a published service with two tasks, and a client task."""
    net.network_set(FRONT)
    net.attach(task("client", "10.0.1.5"))
    for task_id, address in (("web0", "10.0.1.10"), ("web1", "10.0.1.11")):
        net.attach(task(task_id, address))
        lab.serve(lab.task_path(task_id), task_id, 80)
    net.service_patch("net1", WEB)
    net.port_patch(PORT)


def _check_stack(lab: Lab) -> None:
    path = lab.task_path("client")
    assert addresses(resolve(path, "web")) == ["10.0.1.2"]
    assert {call_echo(path, "10.0.1.2", 80)["name"] for _ in range(30)} == {"web0", "web1"}
    assert call_echo(path, "10.0.1.10", 80)["client"] == "10.0.1.5"
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS
    assert call_echo(lab.node_path, "127.0.0.1", 8080)


def _links(path: str) -> list[str]:
    """Returns a namespace's links, naming task links by task ID and omitting pooled ones."""
    links = json.loads(tool(path, "ip", "-j", "link"))
    return [link.get("ifalias", link["ifname"]) for link in links if "ifalias" in link or link["ifname"][:2] != "t-"]


@pytest.mark.slow
def test_restart_does_not_interrupt_traffic(lab: Lab, net: NetworkClient) -> None:
    """Traffic continues after kill -9, and the next process only has to recreate the DNS sockets."""
    _stack(lab, net)
    before = tool(lab.router_path("net1"), "nft", "-s", "list", "ruleset")
    lab.kill()
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["client"] == lab.CLIENT_ADDRESS
    lab.start()
    with lab.connect() as again:
        assert set(again.stats()["repairs"]) <= {"task-sockets"}
        _check_stack(lab)
        assert again.reconcile() == []
        assert again.attach(task("client", "10.0.1.5")) == lab.task_path("client")
    assert tool(lab.router_path("net1"), "nft", "-s", "list", "ruleset") == before


@pytest.mark.parametrize("step", [4, pytest.param(1, marks=pytest.mark.long)])
def test_node_converges_after_kills_during_attach_and_detach(lab: Lab, step: int) -> None:
    """After repeated kills, all acknowledged tasks exist and all detached tasks are gone."""
    lab.start()
    desired: set[int] = set()
    net = lab.connect()
    net.network_set(FRONT)
    number = 0
    for round_number in range(0, 10, step):
        assert lab.netd is not None
        timer = threading.Timer(0.005 + 0.013 * round_number, lab.netd.kill)
        timer.start()
        try:
            while True:
                number = (number + 1) % 200
                if number in desired:
                    net.detach(f"t{number}")
                    desired.discard(number)
                else:
                    net.attach(task(f"t{number}", f"10.0.1.{number + 10}"))
                    desired.add(number)
        except ConnectionLost:
            net.close()
        timer.join()
        lab.netd.wait()
        lab.start()
        net = lab.connect()
        # The interrupted request may or may not have taken effect. Retry it, as the agent would.
        if number in desired:
            net.detach(f"t{number}")
            desired.discard(number)
        else:
            net.attach(task(f"t{number}", f"10.0.1.{number + 10}"))
            desired.add(number)
        assert [repair for repair in net.reconcile() if repair["kind"] == "failed"] == []
    mounted = {path.name for path in (lab.root / "netns").iterdir()}
    assert mounted == {"net-net1"} | {f"task-t{number}" for number in desired}
    routes = tool(lab.router_path("net1"), "ip", "-4", "route", "show")
    assert {line.split()[0] for line in routes.splitlines() if " dev t-" in line} == {
        f"10.0.1.{number + 10}" for number in desired
    }
    names = {f"t{number}" for number in desired}
    until(lambda: {name for name in _links(lab.router_path("net1")) if name not in ("lo", "up0")} == names)
    net.close()


BREAKAGES = {
    "the node's table": (lambda lab: tool(lab.node_path, "nft", "delete", "table", "ip", "orch"), "node-table"),
    "the node's rules": (
        lambda lab: tool(lab.node_path, "nft", "flush", "chain", "ip", "orch", "prerouting"),
        "node-table",
    ),
    "a published port": (
        lambda lab: tool(lab.node_path, "nft", "flush", "map", "ip", "orch", "published"),
        "node-elements",
    ),
    "an uplink": (lambda lab: tool(lab.node_path, "ip", "link", "del", _uplink(lab)), "uplink"),
    "an uplink that is down": (lambda lab: tool(lab.node_path, "ip", "link", "set", _uplink(lab), "down"), "uplink"),
    "forwarding": (lambda lab: tool(lab.node_path, "sysctl", "-qw", "net.ipv4.ip_forward=0"), "node-sysctl"),
    "a router's table": (
        lambda lab: tool(lab.router_path("net1"), "nft", "delete", "table", "ip", "orch"),
        "router-table",
    ),
    "backends": (
        lambda lab: tool(lab.router_path("net1"), "nft", "flush", "map", "ip", "orch", "backends"),
        "router-elements",
    ),
    "routes": (lambda lab: tool(lab.router_path("net1"), "ip", "route", "flush", "10.0.1.10/32"), "router-route"),
    "a router's addresses": (
        lambda lab: tool(lab.router_path("net1"), "ip", "addr", "flush", "dev", "up0"),
        "router-address",
    ),
    "neighbours": (
        lambda lab: tool(lab.router_path("net1"), "ip", "neigh", "flush", "nud", "permanent"),
        "router-neighbour",
    ),
    "a task's link": (lambda lab: tool(lab.task_path("web0"), "ip", "link", "del", "eth0"), "task-link"),
    "a task's route": (lambda lab: tool(lab.task_path("web0"), "ip", "route", "del", "default"), "task-route"),
    "a task's resolver": (
        lambda lab: tool(lab.task_path("client"), "nft", "flush", "ruleset"),
        "task-resolver",
    ),
    "a task's mount": (lambda lab: subprocess.run(["umount", lab.task_path("web0")], check=True), "task-mount"),
    "a router's mount": (lambda lab: subprocess.run(["umount", lab.router_path("net1")], check=True), "router-mount"),
}


def _uplink(lab: Lab) -> str:
    return next(name for name in _links(lab.node_path) if name.startswith("orn-"))


@pytest.mark.slow
@pytest.mark.parametrize("name", BREAKAGES)
def test_manual_changes_are_repaired_and_counted(lab: Lab, net: NetworkClient, name: str) -> None:
    """One pass restores and counts any deleted kernel object, and the next pass finds nothing."""
    _stack(lab, net)
    assert net.reconcile() == []
    break_it, kind = BREAKAGES[name]
    before = net.stats()["repairs"].get(kind, 0)
    break_it(lab)
    repaired = {repair["kind"] for repair in net.reconcile()}
    if kind not in {"node-table", "node-elements"}:  # the firewall watch may have repaired these already
        assert kind in repaired
    assert net.stats()["repairs"][kind] > before
    assert net.reconcile() == []
    _check_stack(lab)


@pytest.mark.slow
def test_lost_namespaces_are_recreated_at_startup(lab: Lab, net: NetworkClient) -> None:
    """Namespaces that were lost while the process was down are recreated when it starts."""
    _stack(lab, net)
    lab.kill()
    for path in (lab.root / "netns").iterdir():
        subprocess.run(["umount", "-l", path], check=True)
    lab.start()
    with lab.connect() as again:
        assert again.stats()["repairs"]["router-namespace"] == 1
        assert again.reconcile() == []
        assert again.status()["kernel"]["tasks"] == 3
        assert addresses(resolve(lab.task_path("client"), "web")) == ["10.0.1.2"]


@pytest.mark.slow
def test_attach_and_detach_leak_nothing(lab: Lab, net: NetworkClient) -> None:
    """Attaching and detaching 100 tasks leaves no link, route, mount or journal entry behind."""
    net.network_set(FRONT)
    base = _links(lab.router_path("net1"))
    for number in range(100):
        net.attach(task(f"t{number}", f"10.0.1.{number + 10}"))
    assert len(_links(lab.router_path("net1"))) == len(base) + 100
    for number in range(100):
        net.detach(f"t{number}")
    assert net.reconcile() == []
    until(lambda: _links(lab.router_path("net1")) == base)
    assert [path.name for path in (lab.root / "netns").iterdir()] == ["net-net1"]
    assert DesiredStateStore(str(lab.root / "desired"), lambda _line, _failure: None).names() == [
        "forwarding+node",
        "network+net1",
    ]


@pytest.mark.slow
def test_address_can_be_reused_immediately(lab: Lab, net: NetworkClient) -> None:
    """A new task is reachable at a released address, even while the old task's namespace lingers."""
    net.network_set(FRONT)
    client = net.attach(task("client", "10.0.1.5"))
    for number in range(5):
        net.attach(task(f"web{number}", "10.0.1.10"))
        lab.serve(lab.task_path(f"web{number}"), f"web{number}", 80)
        assert call_echo(client, "10.0.1.10", 80)["name"] == f"web{number}"
        net.detach(f"web{number}")


@pytest.mark.slow
def test_shutdown_removes_every_trace(lab: Lab, net: NetworkClient) -> None:
    """Shutdown with ``remove`` restores the node's original links, tables, mounts and files."""
    _stack(lab, net)
    net.network_set(BACK)
    net.shutdown(remove=True)
    assert lab.netd is not None
    assert lab.netd.wait(timeout=20) == 0
    assert _links(lab.node_path) == ["lo", "out0"]
    assert tool(lab.node_path, "nft", "list", "tables") == ""
    assert str(lab.root) not in Path("/proc/self/mountinfo").read_text()
    assert {path.name for path in lab.root.iterdir()} <= {"resolv.conf", "netd.log", "netd.lock"}


@pytest.mark.slow
def test_the_operators_chain_is_never_touched(lab: Lab, net: NetworkClient) -> None:
    """Rules in chain "user" apply to task traffic and survive repairs and restarts."""
    _stack(lab, net)
    tool(
        lab.node_path,
        "nft",
        "add rule ip orch user ip saddr 192.0.2.2 meta l4proto tcp ct original proto-dst 8080 reject",
    )
    with pytest.raises(ConnectionRefusedError):
        call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)
    tool(lab.node_path, "nft", "flush", "chain", "ip", "orch", "forward")
    net.reconcile()
    lab.kill()
    lab.start()
    with lab.connect():
        assert "proto-dst 8080" in tool(lab.node_path, "nft", "list", "chain", "ip", "orch", "user")
        with pytest.raises(ConnectionRefusedError):
            call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)


@pytest.mark.slow
def test_one_process_per_node_and_directory(lab: Lab, net: NetworkClient) -> None:
    """A second process for the same node or directory refuses to start and explains why.

    The process is also single-threaded, because switching namespaces affects only the calling thread.
    """
    net.network_set(FRONT)
    net.attach(task("t5", "10.0.1.5"))
    assert lab.netd is not None
    assert len(list(Path(f"/proc/{lab.netd.pid}/task").iterdir())) == 1
    command = list(map(str, lab.netd.args))  # type: ignore[arg-type]
    again = subprocess.run(command, capture_output=True, text=True, check=False)
    assert again.returncode == 1
    assert "another network process is running with --root" in again.stderr
    command[command.index("--root") + 1] = str(lab.root / "second")
    again = subprocess.run(command, capture_output=True, text=True, check=False)
    assert again.returncode == 1
    assert "in this network namespace" in again.stderr


@pytest.mark.slow
def test_keeper_holds_sockets_across_a_restart(lab: Lab) -> None:
    """With a keeper, the next process serves queries and connections that arrived during the restart."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    keeper = _Keeper(ours)
    lab.start(keeper=theirs)
    net = lab.connect()
    net.network_set(FRONT)
    net.service_patch("net1", WEB)
    path = net.attach(task("client", "10.0.1.5"))
    until(lambda: keeper.stored.keys() == {"listener", "dns-udp+client", "dns-tcp+client"})
    lab.kill()
    answers: list[list[str]] = []
    asking = threading.Thread(target=lambda: answers.append(addresses(resolve(path, "web"))))
    asking.start()
    waiting = NetworkClient(str(lab.root / "network.sock"), timeout_s=20)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    keeper.connect(ours)
    lab.start(keeper=theirs)
    assert waiting.stats()["repairs"] == {}
    net.close()
    asking.join()
    assert answers == [["10.0.1.2"]]
    waiting.detach("client")
    until(lambda: keeper.stored.keys() == {"listener"})
    waiting.close()
    keeper.close()


@pytest.mark.slow
def test_process_is_not_restarted_after_removing_everything(lab: Lab) -> None:
    """A restarted process would recreate the firewall table and namespaces of a node that has left its cluster."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    keeper = _Keeper(ours)
    lab.start(keeper=theirs)
    net = lab.connect()
    net.shutdown(remove=True)
    net.close()
    assert until(lambda: "network" in keeper.disabled)
    lab.kill()
    keeper.close()


class _Keeper:
    """A minimal implementation of the keeper's file descriptor store."""

    def __init__(self, channel: socket.socket) -> None:
        self.stored: dict[str, int] = {}
        self.disabled: set[str] = set()
        self._channel: socket.socket | None = None
        self.connect(channel)

    def connect(self, channel: socket.socket) -> None:
        for name, fd in self.stored.items():
            socket.send_fds(channel, [b'{"name":"%s"}' % name.encode()], [fd])
        channel.send(b'{"end":true}')
        if self._channel is not None:
            self._thread.join()
            self._channel.close()
        self._channel = channel
        self._thread = threading.Thread(target=self._run, args=(channel,), daemon=True)
        self._thread.start()

    def _run(self, channel: socket.socket) -> None:
        while True:
            data, fds, _, _ = socket.recv_fds(channel, 4096, 4)
            if not data:
                return
            message = json.loads(data)
            old = self.stored.pop(message["name"], None)
            if old is not None:
                os.close(old)
            if message["op"] == "put":
                self.stored[message["name"]] = fds[0]
            elif message["op"] == "disable":
                self.disabled.add(message["name"])

    def close(self) -> None:
        assert self._channel is not None
        self._channel.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._channel.close()
        for fd in self.stored.values():
            os.close(fd)


@pytest.mark.slow
def test_bad_requests_are_refused_and_change_nothing(lab: Lab, net: NetworkClient) -> None:
    """Each invalid request gets the right kind of error, which names the cause, and has no effect."""
    net.network_set(FRONT)
    net.attach(task("a", "10.0.1.5"))
    refused: list[tuple[type[NetworkError], str, dict[str, object]]] = [
        (InvalidRequest, "unknown operation", {"op": "nonsense"}),
        (InvalidRequest, "unknown field `extra`", {"op": "status", "extra": 1}),
        (InvalidRequest, "is not an IPv4 subnet", {"op": "network_set", "network": _network(subnet="10.0.1.0")}),
        (InvalidRequest, "not a host address", {"op": "network_set", "network": _network(gateway="10.9.9.9")}),
        (InvalidRequest, "matching regex .*task_id", {"op": "detach", "task_id": "../../etc"}),
        (UnknownObject, "network net9", {"op": "attach", "task": _task("b", "net9", "10.0.1.6")}),
        (InvalidRequest, "is not a valid task address", {"op": "attach", "task": _task("b", "net1", "10.7.0.6")}),
        (InvalidRequest, "is not a valid task address", {"op": "attach", "task": _task("b", "net1", "10.0.1.1")}),
        (Conflict, "belongs to task a", {"op": "attach", "task": _task("b", "net1", "10.0.1.5")}),
        (Conflict, "attached with different addresses", {"op": "attach", "task": _task("a", "net1", "10.0.1.7")}),
        (Conflict, "has 1 tasks", {"op": "network_remove", "id": "net1"}),
        (Conflict, "exists with different settings", {"op": "network_set", "network": _network(subnet="10.0.0.0/16")}),
    ]
    before = sorted(path.name for path in lab.root.rglob("*"))
    for kind, part, arguments in refused:
        with pytest.raises(kind, match=part):
            net.call(str(arguments.pop("op")), **arguments)
    assert sorted(path.name for path in lab.root.rglob("*")) == before
    assert net.reconcile() == []


def _network(**changes: str) -> dict[str, object]:
    return {"id": "net1", "name": "front", "subnet": "10.0.1.0/24", "gateway": "10.0.1.1"} | changes


def _task(task_id: str, network_id: str, address: str) -> dict[str, object]:
    return {"task_id": task_id, "networks": [{"network_id": network_id, "address": address}]}


@pytest.mark.slow
def test_a_removed_network_leaves_no_namespace(lab: Lab, net: NetworkClient) -> None:
    """Removing a network unmounts its router's namespace."""
    net.network_set(FRONT)
    assert Path(lab.router_path("net1")).exists()
    net.network_remove("net1")
    assert not Path(lab.router_path("net1")).exists()
