"""The first hour of someone with a Compose project, a laptop, and two rented servers that have Docker and ufw.

`pytest -s` shows each command with its output, and the times at which it starts and ends.
"""

import shutil
from pathlib import Path

import pytest

from support.cluster.playground_driver import wait_for
from support.cluster.web_clients import Site, posting
from support.docker.clients import installed_client
from support.guest.hosts import Host, booted
from support.guest.installed_site import LIMIT_S
from support.guest.internet import images, internet
from support.guest.releases import Laptop
from support.process_state import in_network_namespace

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600), pytest.mark.needs("docker-registry")]

PROJECT = Path(__file__).with_name("shop")
DOMAIN = "shop.example.com"
#: The packages with Docker's daemon and its client.
DOCKER = {"bookworm": "docker.io", "trixie": "docker.io docker-cli"}


def test_https_in_two_commands_and_releases_without_downtime(tmp_path: Path, busybox: str) -> None:
    """The file gets only its domain, and no command needs an option, except for answering a question with yes."""
    installed_client("postgres-17")
    contents = images(Path(busybox))
    with booted(2, tmp_path, tuple(DOCKER), with_pypi=False) as hosts:
        for host, packages in zip(hosts, DOCKER.values(), strict=True):
            host.run(f"apt-get update -qq && apt-get install -qq -y --no-install-recommends {packages} ufw")
            host.run("ufw allow 22/tcp && ufw --force enable && docker info")
        laptop = Laptop(tmp_path / "laptop", hosts[0].namespace, [host.image / "key" for host in hosts])
        laptop.install()

        def first_hour() -> None:
            with internet(hosts, contents, tmp_path) as pebble:
                sites = [Site(DOMAIN, host.address, pebble.root) for host in hosts]
                go_online(laptop, hosts, sites)
                release(laptop, sites)

        try:
            in_network_namespace(hosts[0].namespace, first_hour)
        finally:
            for host in hosts:
                (tmp_path / f"{host.name}.journal").write_text(host.run("journalctl -u 'orch*'", check=False))
        for host in hosts:
            assert "Status: active" in host.run("docker info >/dev/null && ufw status")
            assert "Traceback" not in (tmp_path / f"{host.name}.journal").read_text()


def edit(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def go_online(laptop: Laptop, hosts: list[Host], sites: list[Site]) -> None:
    """When the second command returns, both servers answer with a certificate from the public CA."""
    project = laptop.working_directory = laptop.directory / "shop"
    shutil.copytree(PROJECT, project)
    (project / "shop.py.txt").rename(project / "shop.py")
    (project / ".env").write_text("DB_PASSWORD=correct-horse\n")
    edit(project / "compose.yaml", "  db:\n", f"    x-orch: {{routes: [{DOMAIN}]}}\n  db:\n")

    laptop.orch("cluster", "init", "--yes", *(f"root@{host.address}" for host in hosts))
    assert f"https://{DOMAIN}" in laptop.orch("deploy")

    assert [site.post().body for site in sites] == ["Thank you\n"] * len(sites)
    assert "8000" not in hosts[0].run("ufw status")
    assert "remove it from `ports`" in laptop.orch("status", ok=False)


def release(laptop: Laptop, sites: list[Site]) -> None:
    """Good releases, a broken one and a rollback lose no request, and the database has every order.

    The last release follows the advice about the port that ufw blocks.
    """
    source = laptop.working_directory / "shop.py"
    with posting(sites, pause_s=0.2) as tally:
        edit(source, 'VERSION = "1"', 'VERSION = "2"')
        laptop.orch("deploy")
        assert sites[0].post().headers["Version"] == "2"

        edit(source, "import os", "import oss")
        assert "No module named 'oss'" in laptop.orch("deploy", ok=False)
        assert sites[0].post().headers["Version"] == "2"

        edit(source, "import oss", "import os")
        edit(source, 'VERSION = "2"', 'VERSION = "3"')
        laptop.orch("deploy")
        laptop.orch("rollback", "shop")
        assert sites[0].post().headers["Version"] == "2"

        edit(laptop.working_directory / "compose.yaml", '    ports: ["8000:8000"]\n', "")
        laptop.orch("deploy")
        wait_for(lambda: "All is well" in laptop.orch("status", ok=None), "a healthy status", LIMIT_S, pause_s=5)
    print(tally)
    assert not tally.failures, tally
    assert set(tally.by_version) == {"1", "2", "3"}
    orders = laptop.orch("exec", "shop_db", "psql", "--tuples-only", "--command", "SELECT count(*) FROM orders")
    assert int(orders) == tally.sent + len(sites) + 3  # with the single requests above
