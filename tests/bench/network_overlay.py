"""Compares the overlay between two nodes with hand-configured VXLAN. Needs root and iperf3.

The nodes are network namespaces on one link, each with a network process. The baselines are a bare VXLAN device and the
usual veth, bridge and VXLAN. Throughput is measured on one TCP connection. Latency is measured with one-byte requests
to a task's address and to its service's virtual IP, on persistent and on new connections. Variants are interleaved.
"""

import argparse
import json
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from orch_network.protocol import Remote
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import FRONT, service, task, tool, until
from support.process_state import in_network_namespace

_WIRE = ("10.200.0.1", "10.200.0.2")
_TASKS = ("10.0.1.10", "10.0.1.20")
_VIP = "10.0.1.2"
_PORT, _IPERF_PORT = 80, 5201
_ECHO = """
import socket, sys
listener = socket.create_server(("", int(sys.argv[1])), backlog=256)
while True:
    peer, _ = listener.accept()
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with peer:
        while data := peer.recv(16):
            peer.send(data)
"""
#: The client namespace, server namespace and server address of each variant.
Variants = dict[str, tuple[str, str, str]]


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description="Compare the overlay with a manually created VXLAN.")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=int, default=1, help="duration of each transfer")
    options = parser.parse_args()
    labs = (Lab(), Lab())
    namespaces: list[str] = []
    try:
        clients = _connect(labs)
        variants: Variants = {"orch": (labs[0].task_path("here"), labs[1].task_path("there"), _TASKS[1])}
        variants["orch, by the VIP"] = (*variants["orch"][:2], _VIP)
        variants["plain VXLAN"] = _plain(labs, namespaces)
        variants["veth, bridge, VXLAN"] = _bridged(labs, namespaces)
        if shutil.which("iperf3"):
            _throughput(variants, options.rounds, options.seconds)
        else:
            print("iperf3 is not installed: skipping throughput")
        _requests(variants, options.rounds)
        for lab, client in zip(labs, clients, strict=True):
            client.shutdown(remove=True)
            client.close()
            assert lab.netd is not None
            lab.netd.wait()
    finally:
        for name in namespaces:
            subprocess.run(["ip", "netns", "delete", name], check=False)
        for lab in labs:
            lab.close()


def _connect(labs: tuple[Lab, Lab]) -> list[NetworkClient]:
    """Links the nodes, and creates a task on each and a service backed by the second task."""
    labs[0].link_to(labs[1], *_WIRE)
    clients = []
    for lab in labs:
        lab.start()
        clients.append(lab.connect())
    members = service("web", _VIP, ("there", _TASKS[1]))
    for number, (client, name) in enumerate(zip(clients, ("here", "there"), strict=True)):
        client.network_set(replace(FRONT, vni=4711, underlay=_WIRE[number]))
        client.attach(task(name, _TASKS[number]))
        away = 1 - number
        client.service_patch(FRONT.id, replace(members, remotes=(Remote(_TASKS[away], _WIRE[away]),)))
    return clients


def _vxlan(labs: tuple[Lab, Lab], number: int, vni: int, namespace: str) -> None:
    """Creates a VXLAN device on a node and moves it into a namespace."""
    ends = ("local", _WIRE[number], "remote", _WIRE[1 - number], "dstport", "4790", "nolearning")
    path = labs[number].node_path
    tool(path, "ip", "link", "add", f"v{vni}", "mtu", "1450", "type", "vxlan", "id", str(vni), *ends)
    tool(path, "ip", "link", "set", f"v{vni}", "netns", namespace)


def _namespace(namespaces: list[str], name: str) -> str:
    subprocess.run(["ip", "netns", "add", name], check=True)
    namespaces.append(name)
    return f"/run/netns/{name}"


def _plain(labs: tuple[Lab, Lab], namespaces: list[str]) -> tuple[str, str, str]:
    """Sets up the baseline with a bare VXLAN device."""
    paths = []
    for number, lab in enumerate(labs):
        name = f"{lab.node}-plain"
        paths.append(_namespace(namespaces, name))
        _vxlan(labs, number, 100, name)
        tool(paths[-1], "ip", "addr", "add", f"10.201.0.{number + 1}/24", "dev", "v100")
        tool(paths[-1], "ip", "link", "set", "v100", "up")
    return paths[0], paths[1], "10.201.0.2"


def _bridged(labs: tuple[Lab, Lab], namespaces: list[str]) -> tuple[str, str, str]:
    """Sets up the baseline with a veth and a bridge, as in Docker's overlay."""
    paths = []
    for number, lab in enumerate(labs):
        switch, name = f"{lab.node}-switch", f"{lab.node}-box"
        switch_path, path = _namespace(namespaces, switch), _namespace(namespaces, name)
        paths.append(path)
        _vxlan(labs, number, 200, switch)
        tool(switch_path, "ip", "link", "add", "br0", "mtu", "1450", "type", "bridge")
        peer = ("peer", "name", "eth0", "mtu", "1450", "netns", name)
        tool(switch_path, "ip", "link", "add", "box", "mtu", "1450", "type", "veth", *peer)
        for link in ("box", "v200"):
            tool(switch_path, "ip", "link", "set", link, "master", "br0", "up")
        tool(switch_path, "ip", "link", "set", "br0", "up")
        tool(path, "ip", "addr", "add", f"10.202.0.{number + 1}/24", "dev", "eth0")
        tool(path, "ip", "link", "set", "eth0", "up")
    return paths[0], paths[1], "10.202.0.2"


def _throughput(variants: Variants, rounds: int, seconds: int) -> None:
    """Measures each variant's throughput on one TCP connection."""
    found: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name, (client, server, address) in variants.items():
            enter = ["nsenter", f"--net={server}", "--"]
            command = [*enter, "iperf3", "-s", "-1", "-p", str(_IPERF_PORT)]
            listening = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            try:
                until(lambda server=server: f":{_IPERF_PORT}" in tool(server, "ss", "-ltn"))  # type: ignore[misc]
                output = tool(client, "iperf3", "-c", address, "-p", str(_IPERF_PORT), "-t", str(seconds), "-J")
                found[name].append(json.loads(output)["end"]["sum_received"]["bits_per_second"] / 1e9)
            finally:
                listening.terminate()
                listening.wait()
    plain = statistics.median(found["plain VXLAN"])
    print(f"throughput of one connection, Gbit/s, {rounds} times {seconds} s, interleaved")
    for name, rates in found.items():
        median = statistics.median(rates)
        spread = f"min {min(rates):6.2f}  max {max(rates):6.2f}"
        print(f"  {name:22} p50 {median:6.2f}  {spread}  {median / plain:.2f} of plain")


def _requests(variants: Variants, rounds: int) -> None:
    """Measures each variant's latency with one-byte requests."""
    servers = [_server(path) for path in {variant[1] for variant in variants.values()}]
    try:
        for label, count, measure in (("a kept connection", 3000, _persistent), ("a new connection each", 500, _fresh)):
            found: dict[str, list[float]] = {name: [] for name in variants}
            for _ in range(rounds):
                for name, (client, _, address) in variants.items():
                    found[name] += measure(client, address, count)
            print(f"request of one byte over {label}, us, {rounds} times {count}, interleaved")
            _report_times(found)
    finally:
        for server in servers:
            server.kill()
            server.wait()


def _report_times(found: dict[str, list[float]]) -> None:
    direct = statistics.median(found["orch"])
    for name, times in found.items():
        ordered = sorted(times)
        median, tail = ordered[len(ordered) // 2], ordered[int(0.99 * len(ordered))]
        print(f"  {name:22} p50 {median:6.1f}  p99 {tail:6.1f}  {median / direct:.2f} of a direct one")


def _server(path: str) -> subprocess.Popen[bytes]:
    """Runs an echo server that serves one client at a time."""
    server = subprocess.Popen(["nsenter", f"--net={path}", "--", sys.executable, "-c", _ECHO, str(_PORT)])
    until(lambda: f":{_PORT}" in tool(path, "ss", "-ltn"))
    return server


def _timed(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return 1e6 * (time.perf_counter() - started)


def _persistent(path: str, address: str, count: int) -> list[float]:
    client = in_network_namespace(path, socket.socket)
    with client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.connect((address, _PORT))

        def ask() -> None:
            client.send(b"?")
            client.recv(16)

        return [_timed(ask) for _ in range(count)]


def _fresh(path: str, address: str, count: int) -> list[float]:
    def ask() -> None:
        with socket.socket() as client:
            client.connect((address, _PORT))
            client.send(b"?")
            client.recv(16)

    return in_network_namespace(path, lambda: [_timed(ask) for _ in range(count)])


if __name__ == "__main__":
    main()
