"""A new team's PostgreSQL runs in a user namespace. A test in tests/e2e/guest repeats this on hosts with systemd."""

from pathlib import Path

import pytest

from support.cluster.ledger import SHORT_LEASE
from support.cluster.standbys import standby_playground
from support.cluster.team_database import STACK, back_up_restore_and_fail_over
from support.docker.clients import installed_client
from support.docs import postgres_image

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_it_is_backed_up_restored_and_fails_over(tmp_path: Path, busybox: str) -> None:
    """The standby period and the lease are shortened."""
    installed_client("postgres-17")
    (image := tmp_path / "postgres.tar").write_bytes(postgres_image.archive(Path(busybox)))
    (target := tmp_path / "target").mkdir()
    with standby_playground(tmp_path, busybox, managers=3, workers=0, **SHORT_LEASE) as cluster:

        def orch(*arguments: str, check: bool = True) -> str:
            return cluster.orch(*arguments, ok=check, limit_s=120).stdout

        orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        orch("image", "load", "--input", str(image))
        orch("backup", "target", "set", str(target))
        orch("team", "create", "shop")
        orch("volume", "create", "--node", "node-3", "shop_data")
        cluster.deploy("shop", STACK.replace("STANDBY", "2s"), limit_s=120)
        back_up_restore_and_fail_over(orch, lambda: cluster.power_off(3), limit_s=120)
