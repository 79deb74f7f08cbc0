"""A bare host restores a cluster from the backup target of every release that had one."""

import os
from functools import partial
from pathlib import Path

import pytest

from compatibility.fixtures import PASSWORD, RELEASES, Release
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import running_playground
from support.tiers import sampled_in_ci

#: Backup targets exist since 0.2.0. CI restores the oldest, which needs the most schema steps.
WITH_TARGET = [release for release in RELEASES if release.has("target.tar.xz")]


@pytest.mark.long
@pytest.mark.parametrize("release", sampled_in_ci(WITH_TARGET, WITH_TARGET[0]), ids=str)
def test_cluster_is_restored(release: Release, tmp_path: Path) -> None:
    """The recovery key opens the state, the images with their bases, and the volumes."""
    target = release.unpack("target", tmp_path) / "target"
    cluster = Playground(f"target-{os.getpid()}", unique_subnet(7), tmp_path, workers=1, datastore="embedded")
    with running_playground(cluster, "--own-images", "--no-disks", "--no-cluster"):
        # The database is constrained to this host's name.
        run = partial(cluster.orch, node=2, limit_s=200)
        run("cluster", "restore", "--from", str(target), stdin=release.expected["recovery_key"])
        files = run("exec", "shop_db", "/busybox", "cat", "/data/latest", "/run/secrets/password").stdout
        assert files == f"first order\n{PASSWORD}"
        assert run("exec", "office_ledger", "/busybox", "cat", "/data/entries").stdout == "first entry\n"
        run("image", "inspect", "base:1")
