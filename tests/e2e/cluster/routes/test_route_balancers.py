"""Routes behind a TCP balancer and a tunnel."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from orch_agent.ingress.front_rules import READY_PATH
from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab, placed_on, service
from support.cluster.web_clients import Site, posting

BALANCER = f"""
defaults
  mode tcp
  retries 0
  timeout connect 10s
  timeout client 1m
  timeout server 1m
  timeout check 10s
listen https
  bind :8443
  option httpchk GET {READY_PATH}
  default-server check port 80 inter 200ms check-send-proxy
"""


@contextmanager
def trusting(lab: Lab, *options: str) -> Iterator[str]:
    """Sets the trusted proxies during a block, and yields what the command prints."""
    result = lab.playground.orch("cluster", "update", "--trusted-proxies", *options)
    try:
        yield result.stdout + result.stderr
    finally:
        lab.playground.orch("cluster", "update", "--trusted-proxies=", "--no-proxy-protocol")


@contextmanager
def balanced(lab: Lab, host: str) -> Iterator[Site]:
    """Deploys a site behind a balancer on node-1, which uses both versions of the PROXY protocol."""
    first, second, third = lab.playground.nodes
    servers = f"  server a {second.address}:443 send-proxy\n  server b {third.address}:443 send-proxy-v2\n"
    config = lab.playground.file(BALANCER + servers, "balancer.cfg")
    with trusting(lab, str(first.address), "--proxy-protocol") as output:
        assert "its tasks can forge" in output
        web = service({"host": host, "hsts": "1d"}) | placed_on(1)
        lab.deploy("front", web=web)
        lab.sites(host)
        with subprocess.Popen(["nsenter", f"--net={first.namespace_path}", "haproxy", "-f", config]) as balancer:
            try:
                site = Site(host, str(first.address), lab.pebble.root, port=8443)
                wait_for(site.serial, "the balancer")
                yield site
            finally:
                balancer.kill()


@pytest.mark.guarantee("client addresses cannot be forged")
@pytest.mark.slow
def test_tcp_balancer_and_maintenance(lab: Lab) -> None:
    """Tasks see the client's address, and a certificate is issued. A stopped stack shows its page."""
    with balanced(lab, "balanced.example.com") as site:
        with site.connect() as connection:
            own_address = connection.getsockname()[0]
        for _ in range(4):
            response = site.post(headers={"X-Forwarded-For": "192.0.2.66"})
            assert response.seen("X-Real-IP") == [own_address]
            assert response.headers.get_all("Strict-Transport-Security") == ["max-age=86400"]
        lab.playground.orch("stack", "stop", "front")
        assert "Down for maintenance" in site.post().body
        lab.playground.orch("stack", "start", "front")
        wait_for(lambda: site.post().status == 200, "the site to be back")


@pytest.mark.guarantee("client addresses cannot be forged")
@pytest.mark.slow
def test_tunnel(lab: Lab) -> None:
    """Only the tasks of the trusted network may name the client, and not those of a later one with its name."""
    orch = lab.playground.orch
    client = {"image": "webapp:1", "extra_hosts": ["node:host-gateway"]} | placed_on(2)

    def ask(name: str) -> str:
        head = r"Host: tunnel.test\r\nX-Forwarded-For: 192.0.2.66\r\nX-Forwarded-Proto: https\r\n"
        script = rf"printf 'GET / HTTP/1.0\r\n{head}\r\n'; cat >&3"
        return orch("exec", name, "sh", "-c", 'nc node 80 -e sh -c "$0" 3>&1', script).stdout.lower()

    lab.deploy("site", web=service("tunnel.test"), other=client)
    lab.deploy("tunnel", client=client)
    with trusting(lab, "192.0.2.1,network:tunnel_default", "--proxy-protocol") as output:
        assert "host-gateway" in output
        wait_for(lambda: "x-real-ip: 192.0.2.66" in ask("tunnel_client"), "the tunnel to be trusted")
        assert " 308 " in ask("site_other")
        orch("stack", "rm", "tunnel")
        lab.deploy("tunnel", client=client)
        assert "192.0.2.1 is still trusted" in orch("cluster", "update", "--no-proxy-protocol").stderr
        assert " 308 " in ask("tunnel_client")
        assert "no longer trusts the network tunnel_default" in orch("status", ok=False).stdout
        orch("cluster", "update", "--trusted-proxies", "network:tunnel_default")
        wait_for(lambda: "x-real-ip: 192.0.2.66" in ask("tunnel_client"), "the new network to be trusted")


@pytest.mark.long
def test_a_shutdown_costs_no_request(lab: Lab) -> None:
    """The balancer drops a node before its ports close, so it need not retry."""
    with balanced(lab, "shutdown.example.com") as site:
        # The balancer has only just started, and may not have checked this node yet.
        assert lab.sites(site.host)[2].post(READY_PATH).status == 200
        daemon = lab.playground.process("orchd", 3)
        try:
            with posting([site], reconnect=True) as tally:
                os.kill(daemon.pid, signal.SIGPWR)
                wait_for(lambda: not daemon.is_alive(), "the node to stop", 90)
        finally:
            lab.playground.power_off(3)
            lab.playground.recover()
        assert not tally.failures
