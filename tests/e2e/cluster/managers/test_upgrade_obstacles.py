"""`orch node upgrade` meets a locked cluster, a manager without power, and states that this version cannot use."""

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_proto.version import VERSION
from support.cluster.old_release import OldHosts
from support.cluster.playground_driver import (
    Playground,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.upgrades import STACK, held_connections, upgraded

pytestmark = pytest.mark.long


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("managers", [1, 2, 3])
def test_one_command_upgrades_a_locked_cluster(tmp_path: Path, busybox: str, managers: int) -> None:
    """Without an interruption, the schema is migrated when the last manager restarts."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=managers, workers=1)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.deploy("app", STACK)
            playground.orch("cluster", "update", "--autolock")
        before = task_processes(playground.running())
        with held_connections(playground):
            result = hosts.upgrade("--force") if managers == 2 else hosts.upgrade()
            assert f"All nodes run orch {VERSION}." in result.stdout, result
        assert playground.info().cluster.schema_version == SCHEMA_VERSION
        assert task_processes(playground.running()) == before


def test_the_last_old_manager_loses_power(tmp_path: Path) -> None:
    """Its node still counts as ready for a while. The status suspects its host, and --skip-down leaves it out."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "30s")
        assert "no space left" in hosts.upgrade(fail_on=f"node-{playground.leader()}").stderr
        (old,) = {1, 2, 3} - upgraded(playground)
        new = min(upgraded(playground))
        playground.power_off(old)
        status = partial(playground.orch, "status", ok=False, node=new)
        wait_for(lambda: "until it is upgraded" in status().stdout, "the schema migration", 60)

        assert "no node was upgraded" in hosts.upgrade(through=new).stderr
        result = hosts.upgrade("--skip-down", through=new)
        assert f"these nodes do not run {VERSION}: node-{old}\n" in result.stderr, result
        assert "Check that its host is up" in status().stdout


@pytest.mark.embedded
def test_a_state_that_cannot_be_opened_stops_the_upgrade_at_once(tmp_path: Path) -> None:
    """The old manager has the state in memory, so a backup would not show the damage on its disk."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, workers=0)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
        daemon = playground.process("orchd")
        (snapshot,) = (playground.node.state_dir / "manager/snapshots").iterdir()
        intact = snapshot.read_bytes()
        snapshot.write_bytes(intact[::-1])
        for result in (hosts.upgrade("--dry-run"), hosts.upgrade()):
            assert snapshot.name in result.stderr, result
            assert "no node was upgraded" in result.stderr
        assert daemon.is_alive()
        assert not upgraded(playground)

        # Damage that occurs after the check ends the wait for the node, long before its timeout.
        snapshot.write_bytes(intact)
        result = hosts.upgrade(before_install=f"echo damage >{snapshot}")
        assert "node-1 cannot become ready" in result.stderr, result
        assert snapshot.name in result.stderr
