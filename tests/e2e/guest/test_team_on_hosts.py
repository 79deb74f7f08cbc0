"""A new team's PostgreSQL on hosts with systemd and cgroup v2, and with the kernel of Debian 12."""

import shlex
from pathlib import Path

import pytest

from support.cluster.team_database import STACK, back_up_restore_and_fail_over
from support.docker.clients import installed_client
from support.docs import postgres_image
from support.guest.hosts import Host, booted
from support.guest.installed_site import LIMIT_S, form_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
#: A tmpfs can be idmapped only from Linux 6.3 on. The shipped directory needs idmapped layers, from Linux 5.19 on.
FILES = """
services:
  cache: {image: "postgres:17", command: sleep infinity, init: true, volumes: ["memory:/memory"]}
  site: {image: "postgres:17", command: sleep infinity, init: true, volumes: ["./site:/site:ro"]}
volumes:
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
"""


def test_it_is_backed_up_restored_and_fails_over(tmp_path: Path, busybox: str) -> None:
    """The database starts on the last of three managers, and the first stores its backups. No period is shortened."""
    installed_client("postgres-17")
    with booted(3, tmp_path, prepare=Host.install) as hosts:
        manager, _, victim = hosts

        def orch(*arguments: str, check: bool = True) -> str:
            return manager.run(shlex.join(["orch", *arguments]), check=check)

        try:
            assert victim.run("stat --file-system --format %T /sys/fs/cgroup") == "cgroup2fs\n"
            form_cluster(hosts)
            set_backup_target(manager)
            manager.run("orch image load", stdin=postgres_image.archive(Path(busybox)))
            orch("team", "create", "shop")
            check_shipped_files_and_fallback(manager)
            orch("volume", "create", "--node", victim.name, "shop_data")
            manager.write("shop.yml", STACK.replace("STANDBY", "1m"))
            orch("deploy", "--stack", "shop", "shop.yml")
            back_up_restore_and_fail_over(orch, victim.power_off, limit_s=2 * LIMIT_S)
        finally:
            (tmp_path / "journal").write_text(manager.run("journalctl", check=False))


def set_backup_target(manager: Host) -> None:
    """Makes a host's SSH server the cluster's backup target."""
    manager.run("ssh-keygen -q -t ed25519 -N '' -f key && cat key.pub >>.ssh/authorized_keys && mkdir /srv/backups")
    manager.run(f"echo {manager.address} $(cat /etc/ssh/ssh_host_ed25519_key.pub) >known_hosts")
    url = f"sftp:root@{manager.address}:/srv/backups"
    manager.run(f"orch backup target set {url} --ssh-key key --known-hosts known_hosts")


def check_shipped_files_and_fallback(manager: Host) -> None:
    """Shipped files keep their owners on this kernel, and a task with a tmpfs volume runs with a warning."""
    manager.write("files.yml", FILES)
    manager.run("install -D -o 999 -g 8 -m 400 /etc/hostname site/page")
    output = manager.run("orch deploy --stack shop-files files.yml 2>&1")
    assert "shop-files_cache runs without a user namespace" in output
    assert "shop-files_site runs without" not in output
    assert manager.run("orch exec shop-files_site stat -c %u:%g:%a /site/page") == "999:8:400\n"
    manager.run("orch stack rm shop-files")
