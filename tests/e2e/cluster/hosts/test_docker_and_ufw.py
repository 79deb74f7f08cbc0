"""orch on hosts with the real dockerd and ufw, set up by running only the commands that orch prints."""

from collections.abc import Iterable
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.playground_driver import wait_for
from support.hosts import outside
from support.hosts.outside import url
from support.hosts.real_hosts import IPTABLES, Host
from support.hosts.rented_servers import PUBLISHED_PORT, RentedServers, rented_servers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.guarantee("orch works beside Docker and behind a firewall"),
]

PROGRAMS = (*IPTABLES, "ufw", "docker")
DOCKER_PAGE = "hello from Docker"
DOCKER_PORT = 9000


def install_docker(host: Host, busybox: str) -> None:
    """Starts dockerd, and a container with a published port."""
    host.start_docker()
    host.import_docker_image(busybox)
    server = f"sh -c 'echo {DOCKER_PAGE} >/index.html; exec httpd -f -h /'"
    host.shell(f"docker run -d --name old --restart always --stop-signal KILL -p {DOCKER_PORT}:80 test:1 {server}")


def check_docker(servers: RentedServers, hosts: Iterable[Host]) -> None:
    """Checks that Docker's container answers at its published port, and connects out."""
    for host in hosts:
        page = url(host.address, DOCKER_PORT)
        wait_for(lambda page=page: servers.outside.fetch(page) == DOCKER_PAGE, f"Docker's port at {page}", 60)  # type: ignore[misc]
        way_out = f"docker exec old busybox timeout 20 wget -qO- {url(servers.outside.address, outside.PORT)}"
        assert host.shell(way_out, quiet=True).stdout == outside.GREETING


def test_docker_and_ufw(tmp_path: Path, busybox: str) -> None:
    """A cluster works beside Docker and behind ufw, opens no port without consent, and leaves no rule behind.

    The first host has Docker before orch, and the second gets it afterwards. The third has Docker and no firewall.
    """
    with rented_servers(tmp_path, busybox, 3, PROGRAMS) as servers:
        first, second, third = servers.hosts
        first.enable_ufw()
        second.enable_ufw()
        install_docker(first, busybox)
        install_docker(third, busybox)
        rules_before = first.rules()

        # Without consent, only outgoing connections work.
        advice = servers.init()
        deployed = servers.deploy()
        assert f"ufw allow {PUBLISHED_PORT}/tcp" in deployed.stderr
        servers.check_tasks()
        for port in (defaults.HTTPS_PORT, PUBLISHED_PORT, defaults.MANAGER_PORT):
            assert not servers.outside.can_connect(first.address, port)
        check_docker(servers, [first])

        assert "orch node firewall" in advice.stdout + advice.stderr
        servers.open_firewall(first, deployed)
        servers.open_firewall(second, servers.join(second))
        servers.check_traffic()
        install_docker(second, busybox)
        check_docker(servers, [first, second])

        # The cluster's ports are open to a node that joins later, and only to nodes.
        assert not servers.outside.can_connect(first.address, defaults.MANAGER_PORT)
        assert "firewall" not in servers.join(third).stderr
        servers.check_traffic()
        check_docker(servers, [third])

        first.stop_docker()
        first.start_docker()
        first.shell("ufw reload")
        second.shell("ufw disable; ufw --force enable")
        servers.playground.kill("orchd", 2)
        servers.playground.restart_daemon(2)
        servers.check_traffic()
        check_docker(servers, servers.hosts)
        servers.check_status()

        first.uninstall_orch()
        assert sorted(first.rules()) == sorted(rules_before)
        second.uninstall_orch()
        check_docker(servers, [first, second])


def test_the_firewall_can_be_left_untouched(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """With `--firewall=off`, orch changes none of ufw's rules, and says which traffic they block."""
    monkeypatch.setenv("ORCHD_FIREWALL", "off")
    with rented_servers(tmp_path, busybox, 1, PROGRAMS) as servers:
        (host,) = servers.hosts
        host.enable_ufw()
        rules_before = host.rules()
        servers.init()
        servers.deploy()
        assert any("chain FORWARD" in problem for problem in servers.network_problems())
        assert host.rules() == rules_before
