"""Which privileges are root-equivalent, which are safe for a team, and how rules are merged."""

import pytest

from orch_model.access.risks import fewest_rules, is_root_equivalent, is_safe_for_team

ROOT = """
privileged host-pid device-rules docker-api:admin cap:SYS_ADMIN cap:ALL device:/dev device:/dev/sda device:/dev/mem
bind:/ bind:/etc/cron.d bind:/etc/localtime bind:/usr/local/bin bind:/var bind:/var/run bind:/root bind:/root/.ssh
bind:/home bind:/home/ann bind:/opt bind:/sys bind:/lib/modules bind:/var/spool/cron bind-ro:/ bind-ro:/etc
bind-ro:/etc/shadow bind-ro:/var/lib/orch bind-ro:/var/lib bind-ro:/run/dbus bind-ro:/srv/a/podman.sock
bind-ro:/proc bind-ro:/home/ann/.ssh bind-ro:/var/lib/docker/volumes
"""
NOT_ROOT = """
host-network macvlan network-volumes docker-api:deploy device:/dev/dri device:/dev/net/tun device:/dev/ttyUSB0
bind:/root/app/data bind:/home/ann/app/data bind:/opt/app bind:/DATA/AppData bind:/var/www bind:/var/lib/app
bind:/var/lib/orch/binds/a bind:/etcetera bind-ro:/etc/localtime bind-ro:/lib/modules bind-ro:/sys bind-ro:/var/log
"""


def test_which_privileges_are_root_equivalent() -> None:
    """System paths, credentials, sockets and disks do. Application data, even in a home directory, does not."""
    assert [privilege for privilege in (ROOT + NOT_ROOT).split() if is_root_equivalent(privilege)] == ROOT.split()


@pytest.mark.parametrize(
    ("privileges", "rules"),
    [
        ("bind:/home/ann/app/a bind:/home/ann/app/b/c bind-ro:/home/ann/app/d", "bind:/home/ann/app"),
        ("bind:/home/ann/a bind:/home/ann/b", "bind:/home/ann/a bind:/home/ann/b"),
        ("bind:/opt/a bind:/opt/b", "bind:/opt/a bind:/opt/b"),
        ("bind:/var/lib/a bind:/var/lib/b", "bind:/var/lib/a bind:/var/lib/b"),
        ("bind-ro:/ bind-ro:/proc bind:/opt/a/b macvlan macvlan", "bind-ro:/ bind:/opt/a/b macvlan"),
        ("bind:/opt/a/x{{.Task.Slot}}/y", "bind:/opt/a"),
    ],
)
def test_rules_are_merged_without_becoming_dangerous(privileges: str, rules: str) -> None:
    """The common directory replaces its paths, unless it is a system, home or top-level directory."""
    assert fewest_rules(privileges.split()) == rules.split()


def test_what_is_safe_for_a_team() -> None:
    """Only what is known to be safe is. The host's network and its shared directories reach other owners."""
    safe = ["gpus", "docker-api:deploy", "device:/dev/dri", "bind:/srv/shop", "bind-ro:/etc/localtime"]
    unsafe = [*ROOT.split(), "host-network", "macvlan", "network-volumes", "seccomp", "bind:/tmp", "bind-ro:/var/log"]
    assert list(filter(is_safe_for_team, safe + unsafe)) == safe
