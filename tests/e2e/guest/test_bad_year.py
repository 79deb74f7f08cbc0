"""A cluster of the last release is upgraded, loses its database's host, and then all hosts. Each runs under systemd."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from orch_proto.version import VERSION
from support.cluster.old_release import NEXT_VERSION, OLD_COMMIT
from support.cluster.playground_driver import wait_for
from support.guest.hosts import Host, booted
from support.guest.installed_site import LIMIT_S, assert_runs_without_root, build_box, form_cluster, has_three_managers
from support.guest.releases import install_command

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]

#: The "database" serves the file of its orders. The image exists only in the cluster.
STACK = """\
name: shop
services:
  db:
    image: box:1
    init: true
    command: [httpd, -f, -p, "80", -h, /data]
    ports: ["8080:80"]
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.hostname != node1]}}
volumes:
  data:
"""
KEYS = "    x-orch: {backup: '@yearly', standby: 1m, failover: {max_loss: 10m}}\n"
#: The commands of docs/guides/standbys.md, with a file for the disk.
PREPARE_BTRFS = """\
set -e
truncate -s 4G /disk && mkfs.btrfs -L volumes /disk && mkdir /mnt/volumes
echo '/disk /mnt/volumes btrfs loop,noatime 0 0' >>/etc/fstab && mount /mnt/volumes
mkdir -p /etc/systemd/system/orchd.service.d
printf '[Service]\\nEnvironment=ORCHD_BTRFS_DIR=/mnt/volumes\\n' >/etc/systemd/system/orchd.service.d/btrfs.conf
systemctl daemon-reload && systemctl restart orchd
"""


def test_a_cluster_of_the_last_release_gets_through_a_bad_year(tmp_path: Path, busybox: str) -> None:
    """The fourth host stores the backups, and finally replaces the cluster."""
    with booted(4, tmp_path, prepare=install_last_release) as hosts:
        year = Year(hosts, Path(busybox))
        try:
            for step in (year.open_shop, year.upgrade, year.protect, year.upgrade_again, year.lose_host, year.lose_all):
                print(time.strftime("%T"), step.__name__, flush=True)
                step()
        finally:
            for host in hosts:
                (tmp_path / f"{host.name}.journal").write_text(host.run("journalctl -u 'orch*'", check=False))


def install_last_release(host: Host) -> None:
    host.check_out(OLD_COMMIT)
    host.run("orch/deploy/install.sh && systemctl disable --now orchd", timeout_s=1800)


class Year:
    """The steps, in their order. The database starts on the second host, and the first gets the commands."""

    def __init__(self, hosts: list[Host], busybox: Path) -> None:
        self._first, self._second, self._third, self._spare = hosts
        self._cluster = hosts[:3]
        self._busybox = busybox

    def open_shop(self) -> None:
        form_cluster(self._cluster)
        build_box(self._first, self._busybox)
        self._first.write("shop.yml", STACK)
        self._first.run("orch volume create --node node2 shop_data && orch deploy shop.yml")
        self._order("tea")
        addresses = " ".join(host.address for host in (*self._cluster, self._spare))
        for host in (self._first, self._spare):
            host.run("install -m 600 /dev/stdin .ssh/id_ed25519", stdin=(host.image / "key").read_bytes())
            host.run(f"ssh-keyscan -T 120 {addresses} >.ssh/known_hosts")

    def upgrade(self) -> None:
        """This upgrade migrates the schema."""
        self._upgrade_to(VERSION)

    def protect(self) -> None:
        """The database's host has a btrfs file system, and the standby's host makes a loopback image."""
        self._second.run(PREPARE_BTRFS)
        self._first.run(f"orch backup target set {self._target()} >recovery.key")
        self._first.write("shop.yml", STACK + KEYS)
        self._first.run("orch deploy shop.yml")
        wait_for(lambda: "automatic" in self._first.run("orch volume ls"), "the lease", LIMIT_S)
        self._wait_for_standby()
        self._second.run("grep tea /mnt/volumes/orch-*/volumes/shop_data.*/orders")
        self._third.run("test -f /var/lib/orch/volumes/.pool.img")

    def upgrade_again(self) -> None:
        """No lease ends, and so the volume stays where it is."""
        self._upgrade_to(NEXT_VERSION)

    def lose_host(self) -> None:
        """Nobody types a command. The old host returns with the order that the standby lacks."""
        self._order("milk")
        self._wait_for_standby()
        self._order("late")
        self._second.run("sync")
        self._second.power_off()
        wait_for(lambda: self._orders(self._first).startswith("tea\nmilk\n"), "the failover", LIMIT_S)
        self._second.power_on()
        self._second.wait_for_boot()
        wait_for(lambda: has_three_managers(self._first), "three managers", LIMIT_S)
        assert "has a diverged copy on node2" in self._first.run("orch status", check=False)
        self._first.run("orch volume export --from node2 shop_data old.tar && tar -xOf old.tar | grep late")

    def lose_all(self) -> None:
        """The key and the target bring back the stack, its image and its data."""
        self._order("last")
        expected = self._orders(self._first)
        self._first.run("orch backup run")
        self._spare.write("recovery.key", self._first.run("cat recovery.key"))
        for host in self._cluster:
            host.power_off()
        # The spare has the last release too. Its daemon is not running, so the package does not switch by itself.
        self._spare.run(f"{install_command(NEXT_VERSION)} && orch-activate")
        print(self._spare.run(f"orch cluster restore --from {self._target()} --key-file recovery.key"))
        assert wait_for(lambda: self._orders(self._spare), "the database", LIMIT_S) == expected

    def _upgrade_to(self, version: str) -> None:
        """The database keeps its process, and answers every request."""
        expected = wait_for(lambda: self._orders(self._second), "the database", LIMIT_S)
        before = self._second.run("pgrep httpd")
        self._first.run(install_command(version))
        logins = " ".join(f"--ssh {host.name}=root@{host.address}" for host in (self._second, self._third))
        with ThreadPoolExecutor() as pool:
            command = f"orch node upgrade {logins}"
            upgrade = pool.submit(self._first.run, command, timeout_s=3600)
            while not upgrade.done():
                assert self._orders(self._second) == expected
                time.sleep(1)
            print(upgrade.result())
        assert self._first.run("orch node ls").count(version) == 3
        assert self._second.run("pgrep httpd") == before
        for host in self._cluster:
            assert_runs_without_root(host)

    def _target(self) -> str:
        return f"sftp:root@{self._spare.address}:/srv/backups --ssh-key .ssh/id_ed25519 --known-hosts .ssh/known_hosts"

    def _order(self, item: str) -> None:
        self._first.run(f"orch exec shop_db sh -c 'echo {item} >>/data/orders'")

    def _orders(self, host: Host) -> str:
        curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "20", f"{host.address}:8080/orders"]
        command = ["nsenter", f"--net={host.namespace}", *curl]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def _wait_for_standby(self) -> None:
        """Waits until the leader has recorded a snapshot with all orders. It then deletes the earlier ones."""
        command = "cat /var/lib/orch/volumes/.pool/snapshots/shop_data/*/orders"
        expected = wait_for(lambda: self._orders(self._first), "the database", LIMIT_S)
        wait_for(lambda: self._third.run(command, check=False) == expected, "the standby", LIMIT_S)
