"""Pools, snapshots and fences on the kernel of Debian 12, which is the oldest that they support."""

from pathlib import Path

import pytest

from support.guest.own_tests import run_tests

pytestmark = [pytest.mark.long, pytest.mark.timeout(700)]


def test_pools_streams_and_fences(tmp_path: Path) -> None:
    """The guest has too little memory for the writer of 10 GB."""
    tests = (
        "tests/integration/runtime/test_btrfs_pool.py",
        "tests/integration/runtime/test_snapshot_streams.py",
        "tests/integration/network/test_fence.py",
    )
    run_tests(tmp_path, *tests, "-k", "'not full_speed'")


def test_standbys_under_load_are_sound(tmp_path: Path) -> None:
    """The writers include MariaDB with direct I/O, and PostgreSQL with its log in a second volume."""
    run_tests(
        tmp_path,
        "tests/e2e/cluster/volumes/test_volume_standby_consistency.py",
        setup="export ORCH_TEST_STANDBY_ROUNDS=2",
    )
