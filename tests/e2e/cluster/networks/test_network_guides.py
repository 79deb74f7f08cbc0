"""The guides for a floating IP and for nodes behind NAT, with the files and commands that they show."""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from orch_playground.layout import NodeLayout
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.route_lab import Lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.web_clients import Connection, PublishedPort
from support.network.netlab import tool
from support.paths import ROOT

pytestmark = pytest.mark.long
STACK = """
services:
  web:
    image: test:1
    command: [httpd, -f, -h, /bin]
    stop_signal: KILL
    ports: ["8080:80"]
    x-orch: {routes: [nat.test]}
    deploy: {placement: {constraints: [node.hostname==node-3]}}
"""


def blocks(guide: str) -> list[str]:
    return re.findall(r"```\w+\n(.*?)```", (ROOT / "docs/guides" / guide).read_text(), re.DOTALL)


def shell(node: NodeLayout, script: str) -> str:
    return tool(str(node.namespace_path), "sh", "-ec", script)


@pytest.mark.skipif(not shutil.which("keepalived"), reason="keepalived is missing (Debian: keepalived)")
def test_a_floating_ip_follows_the_nodes_that_serve(lab: Lab, tmp_path: Path) -> None:
    """It leaves a node whose proxy stops, and one that loses its link. Routes and published ports answer at it."""
    playground = lab.playground
    lab.deploy("float", web=service("float.example.com") | {"ports": ["8080:8080"], "deploy": {"mode": "global"}})
    address = str(playground.layout.subnet[100])
    site = replace(lab.sites("float.example.com")[0], address=address)
    config = tmp_path / "keepalived.conf"
    config.write_text(blocks("floating-ip.md")[0].replace("192.0.2.100", address))
    workers = playground.nodes[1:]

    def holders() -> list[NodeLayout]:
        return [node for node in workers if f"{address}/" in shell(node, "ip address show eth0")]

    def check_served_by(node: NodeLayout) -> None:
        wait_for(lambda: holders() == [node] and site.serial(), f"{node.hostname} to serve the address", 60)
        assert site.post().status == 200
        with closing(Connection(PublishedPort(site.host, address, 8080))) as connection:
            assert connection.post().status == 200

    with ExitStack() as stack:
        stack.callback(playground.recover)
        for node in workers:
            files = [f"--{kind}={tmp_path}/{node.hostname}.{kind}" for kind in ("pid", "vrrp_pid")]
            command = ["keepalived", "--dont-fork", "--log-console", "--vrrp", f"--use-file={config}", *files]
            process = subprocess.Popen(
                ["nsenter", f"--net={node.namespace_path}", *command], env={"PATH": os.environ["PATH"]}
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            check_served_by(workers[0])
        playground.orch("cluster", "update", "--ingress-constraint", "node.hostname!=node-2")
        check_served_by(workers[1])
        playground.orch("cluster", "update", "--ingress-constraint", "")
        lab.sites(site.host)
        stack.callback(shell, workers[1], "ip link set eth0 up")
        shell(workers[1], "ip link set eth0 down")
        check_served_by(workers[0])


def put_behind_nat(playground: Playground, node: NodeLayout, stack: ExitStack) -> None:
    """Gives a node's link to a router. Behind it, every node has the same private address."""
    router = f"nat-{os.getpid()}-{node.number}"
    subprocess.run(["ip", "netns", "add", router], check=True)
    stack.callback(subprocess.run, ["ip", "netns", "delete", router], check=True)
    inside = f"""
        ip link set eth0 netns {router}
        ip link add eth0 up type veth peer name lan netns {router}
        ip address add 192.168.1.2/24 dev eth0
        ip route add default via 192.168.1.1
        sysctl -w net.ipv4.ip_nonlocal_bind=1  # the daemon serves its metrics at the former address
    """
    shell(node, inside)
    outside = f"""
        ip link set lan up; ip address add 192.168.1.1/24 dev lan
        ip link set eth0 up; ip address add {node.address}/{playground.layout.subnet.prefixlen} dev eth0
        sysctl -w net.ipv4.ip_forward=1
        nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100; oif eth0 masquerade random; }}; }}'
    """
    tool(f"/run/netns/{router}", "sh", "-ec", outside)


def connect_with_wireguard(playground: Playground, hub_file: str, worker_file: str, stack: ExitStack) -> None:
    """Starts the tunnel on every node, behind the firewall that the guide describes."""
    words = {"203.0.113.10": str(playground.node.address)}
    for node in playground.nodes:
        private = words[f"PRIVATE_KEY_{node.number}"] = shell(node, "wg genkey").strip()
        words[f"PUBLIC_KEY_{node.number}"] = shell(node, f"echo {private} | wg pubkey").strip()
    for node in playground.nodes:
        # Without WireGuard in the kernel, wg-quick runs wireguard-go, whose sockets need distinct names.
        name = f"wg{os.getpid()}-{node.number}"
        text = worker_file.replace("KEY_2", f"KEY_{node.number}").replace(".2/", f".{node.number}/")
        firewall = (ROOT / "deploy/firewall.nft").read_text().replace("127.0.0.1", "192.168.99.0/24")
        if node.number == 1:
            text = hub_file
            firewall += "add rule inet filter input udp dport 51820 accept\n"
            firewall += f"add rule inet filter forward iifname {name} oifname {name} accept\n"
        for word, value in words.items():
            text = text.replace(word, value)
        shell(node, f"nft -f {playground.file(firewall, 'firewall.nft')}")
        path = playground.file(text, f"{name}.conf")
        shell(node, f"wg-quick up {path} >{path}.log 2>&1")
        stack.callback(shell, node, f"wg-quick down {path}")


@pytest.mark.skipif(not shutil.which("wg-quick"), reason="wg-quick is missing (Debian: wireguard-tools)")
def test_nodes_behind_nat_form_a_cluster(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large file on a worker arrives through the hub and through the other worker, by route and by port."""
    hub_file, worker_file, init, join = blocks("nat.md")
    monkeypatch.setenv("ORCHD_FORWARDING", "all")
    playground = Playground(f"nat-{os.getpid()}", unique_subnet(4), tmp_path, managers=1, workers=2)
    with running_playground(playground), ExitStack() as stack:
        for node in reversed(playground.nodes):
            playground.run_on(node.number, str(ORCH), "cluster", "leave", "--force")
        for node in playground.nodes[1:]:
            put_behind_nat(playground, node, stack)
        connect_with_wireguard(playground, hub_file, worker_file, stack)
        playground.run_on(1, str(ORCH), *init.split()[2:])
        token = playground.orch("cluster", "join-token", "--quiet", "worker").stdout.strip()
        for number in (2, 3):
            # A playground gives its daemons an address, so they would not choose one.
            own = ("--advertise-addr", f"192.168.99.{number}")
            playground.run_on(number, str(ORCH), *join.replace("TOKEN", token).split()[2:], *own)
        build_test_image(playground, Path(busybox))
        playground.deploy("nat", STACK)
        for node in playground.nodes[:2]:
            curl = f"curl -fsk -m 30 --retry 5 --noproxy '*' --resolve nat.test:443:127.0.0.1 -o {tmp_path}/got"
            for url in ("https://nat.test", f"http://192.168.99.{node.number}:8080"):
                shell(node, f"{curl} {url}/busybox; cmp {tmp_path}/got {busybox}")
