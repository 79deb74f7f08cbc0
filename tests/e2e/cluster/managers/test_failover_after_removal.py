"""A volume that was lost with its node comes back from its standby."""

from pathlib import Path

import pytest

from support.cluster.standby_database import Database
from support.cluster.standbys import standby_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_failover_brings_back_a_lost_volume(tmp_path: Path, busybox: str) -> None:
    """The whole group does."""
    with standby_playground(tmp_path, busybox) as cluster:
        db = Database(cluster)
        cluster.power_off(db.node)
        db.orch("node", "rm", "--force", db.node)
        assert f"{db.node} has been removed" in db.orch("volume", "failover", "--yes", db.volume).stdout
        assert db.rows(db.standby) == ["first"]
