"""A volume that is in use goes to btrfs and back, with all its data."""

import json
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import standby_playground, wait_for_standby

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
STACK = """
services:
  db:
    image: test:1
    command: [sh, -c, "echo start >>/wal/starts; exec sleep 3600"]
    stop_signal: SIGKILL
    volumes: ["data:/data", "wal:/wal"]
volumes:
  data: {x-orch: {standby: PERIOD}}
  wal: {x-orch: {standby: PERIOD}}
"""
FACTS = "md5sum /data/rows; stat -c '%u:%g %a' /data /data/rows"


def inside(cluster: Playground, script: str) -> str:
    cluster.wait_running("shop_db", 1, 90)
    return cluster.orch("exec", "shop_db", "sh", "-c", script).stdout.strip()


def wait_for_form(cluster: Playground, *, on_btrfs: bool) -> None:
    wait_for(lambda: not cluster.orch("status", ok=False).status, "all to be well", 120)
    copies = json.loads(cluster.orch("volume", "inspect", "shop_data", "shop_wal").stdout)
    assert [copy["OnBtrfs"] for copy in copies] == [on_btrfs, on_btrfs]


def test_a_standby_is_added_and_removed(tmp_path: Path, busybox: str) -> None:
    """Each change stops the tasks once, and all is well only when it is done."""
    with standby_playground(tmp_path, busybox, workers=1) as cluster:
        cluster.deploy("shop", STACK.replace("PERIOD", "off"))
        inside(cluster, "head -c 3000000 /dev/urandom >/data/rows; chown 7:8 /data /data/rows; chmod 750 /data")
        before = inside(cluster, FACTS)

        cluster.deploy("shop", STACK.replace("PERIOD", "10s"))
        wait_for_form(cluster, on_btrfs=True)
        assert f"{wait_for_standby(cluster, 'shop_data')}, " in cluster.orch("volume", "ls").stdout
        assert inside(cluster, FACTS) == before

        cluster.deploy("shop", STACK.replace("PERIOD", "off"))
        wait_for_form(cluster, on_btrfs=False)
        assert inside(cluster, FACTS) == before
        wait_for(lambda: inside(cluster, "cat /wal/starts").split() == ["start"] * 3, "two restarts")
