"""A failover loses only what it says, and a move, a drain and a shutdown lose nothing, even if the leader dies."""

import fcntl
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standby_database import LIMIT_S, Database
from support.cluster.standbys import standby_of, standby_playground, wait_for_standby

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    with standby_playground(tmp_path_factory.mktemp("failover"), busybox, managers=3, workers=2) as playground:
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        yield playground


def test_both_sides_of_a_partition_keep_their_rows(cluster: Playground) -> None:
    """Nothing fails back, and no prune, move, drain or second failover deletes the diverged copy."""
    db = Database(cluster)
    old, new = db.node, db.standby
    old_root = db.place()[1]
    cluster.partition(old)
    db.write("old-side", old_root)
    refused = db.orch("volume", "failover", db.volume, ok=False)
    assert refused.status == 1
    assert f"{old} was last heard at" in refused.stdout
    assert "may still be serving" in refused.stdout
    db.orch("volume", "failover", "--yes", db.volume)
    db.write("new-side", db.place(new)[1])
    db.write("late", old_root)
    cluster.recover(LIMIT_S)
    wait_for(lambda: not old_root.exists(), "the old task to stop", LIMIT_S)
    assert db.rows(new) == ["first", "new-side"]
    assert wait_for_standby(cluster, db.volume, LIMIT_S) == old
    status = db.orch("status", ok=False).stdout
    assert f"has a diverged copy on {old}" in status
    assert f"failed over from {old} to {new}, with the data as of" in status

    db.orch("volume", "prune", "--all", "--yes")
    assert "has diverged" in db.orch("volume", "move", "--force", db.volume, old, ok=False).stderr
    assert "has diverged" in db.orch("node", "drain", "--move-volumes", new, ok=False).stderr
    assert db.saved_rows(old) == ["first", "old-side", "late", "stop"]
    again = db.orch("volume", "export", "--from", old, db.volume, str(cluster.folder / "export.tar"), ok=False)
    assert "may be all that is left" in again.stderr

    cluster.power_off(new)
    db.orch("volume", "failover", "--yes", db.volume)
    assert db.rows(old) == ["first", "new-side"]
    (kept,) = db.directory(old).parents[1].glob(f"{db.volume}-before-restore-*")
    assert db.saved_rows(old, kept.name) == ["first", "old-side", "late", "stop"]
    db.orch("stack", "rm", "--detach", db.stack)


def test_a_failover_waits_for_the_tasks_that_waited_for_the_data(cluster: Playground) -> None:
    """The node has been down for long enough that the database's task is on no node. A container cannot follow."""
    db = Database(cluster)
    db.orch("run", "--detach", "--name", "viewer", "--volume", f"{db.volume}:/data", "test:1", "sleep", "infinity")
    cluster.power_off(db.node)
    wait_for(lambda: "Pending" in db.orch("ps", f"{db.stack}_db").stdout, "a task without a node", LIMIT_S)
    result = db.orch("volume", "failover", "--yes", db.volume)
    assert f"Starting {db.stack}_db.1 on {db.standby}" in result.stderr
    assert result.stderr.count("warning") == 1
    assert f"container viewer cannot leave {db.node}" in result.stderr
    assert "Pending" not in db.orch("ps", f"{db.stack}_db").stdout
    assert "remove the container" in db.orch("status", ok=False).stdout
    db.orch("rm", "--force", "viewer")
    db.orch("stack", "rm", "--detach", db.stack)


def test_a_move_a_failover_and_a_drain_lose_nothing(cluster: Playground) -> None:
    """Each time, the old node becomes the standby, and its stale copy goes."""
    db = Database(cluster)
    old, new = db.node, db.standby
    assert f"Its standby is now on {old}" in db.orch("volume", "move", "--yes", db.volume, new).stderr
    assert db.rows(new) == ["first", "stop"]
    assert standby_of(cluster, db.volume)[0] == old
    wait_for(lambda: not db.directory(old).parent.exists(), "the old copy to go", LIMIT_S)
    assert "Nothing is lost" in db.orch("volume", "failover", "--yes", db.volume).stdout
    assert db.rows(old) == ["first", "stop", "stop"]
    db.orch("node", "drain", "--move-volumes", "--force", old)
    db.orch("node", "activate", old)
    assert db.rows(new) == ["first", "stop", "stop", "stop"]


@pytest.mark.parametrize("fault", ["dead", "read-only"])
def test_a_failover_from_a_failed_disk_uses_the_snapshot(cluster: Playground, fault: str) -> None:
    """The node still answers. The command says what is missing, and never claims that nothing is."""
    db = Database(cluster)
    cluster.set_disk(db.node, fault)
    try:
        said = db.orch("volume", "failover", "--yes", db.volume).stdout
    finally:
        cluster.set_disk(db.node, "ok")
    assert "after the snapshot will be missing" in said
    assert "Nothing is lost" not in said
    assert db.rows(db.standby) == ["first"]


def test_a_move_outlasts_the_leader(cluster: Playground) -> None:
    """The leader dies while the database stops. The client repeats the move."""
    db = Database(cluster)
    busy = db.place()[1] / "tmp/busy"
    busy.touch()
    command, leader = db.start("volume", "move", "--yes", db.volume, db.standby)
    with command:
        wait_for(busy.with_name("stopping").exists, "the stop", LIMIT_S)
        cluster.kill("manager", leader)
        busy.unlink()
        assert command.wait(2 * LIMIT_S) == 0
    assert db.rows(db.standby)[:2] == ["first", "stop"]


def test_a_failover_can_be_repeated_after_the_leader_has_died(cluster: Playground) -> None:
    """It dies while the standby's node waits to switch its directories."""
    db = Database(cluster)
    cluster.power_off(db.node)
    wait_for(lambda: cluster.info().nodes_by_state["down"], "the node to be down", LIMIT_S)
    volumes = db.directory(db.standby).parents[1]
    with (volumes / ".lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        command, leader = db.start("volume", "failover", "--yes", db.volume)
        waiting = f":{os.fstat(lock.fileno()).st_ino} "
        locks = Path("/proc/locks")
        wait_for(lambda: any("->" in each and waiting in each for each in locks.read_text().split("\n")), "the commit")
        cluster.kill("manager", leader)
    with command:
        assert command.wait(LIMIT_S) != 0
    wait_for(lambda: not db.orch("volume", "failover", "--yes", db.volume, ok=False).status, "a failover", LIMIT_S)
    assert db.rows(db.standby) == ["first"]


@pytest.mark.parametrize("kills_leader", [False, True])
def test_a_shutdown_sends_a_last_snapshot(cluster: Playground, *, kills_leader: bool) -> None:
    """A failover then loses nothing, and asks only because of the other volume."""
    db = Database(cluster)
    busy = db.place()[1] / "tmp/busy"
    busy.touch()
    cluster.process("orchd", db.node).send(signal.SIGPWR)
    daemon = cluster.process("orchd", db.node)
    wait_for(busy.with_name("stopping").exists, "the stop", LIMIT_S)
    if kills_leader:
        cluster.kill("manager", cluster.leader())
    busy.unlink()
    wait_for(lambda: not daemon.is_alive(), "the shutdown", 2 * LIMIT_S)
    refused = db.orch("volume", "failover", db.volume, ok=False)
    assert "sent it after it had stopped its tasks. Nothing is lost" in refused.stdout
    assert f"also fails over {db.stack}_wal" in refused.stderr
    db.orch("volume", "failover", "--yes", db.volume)
    assert db.rows(db.standby) == ["first", "stop"]
    cluster.power_off(db.node)


def test_a_leader_that_shuts_down_moves_a_volume_with_failover(cluster: Playground) -> None:
    """No command is needed, and no copy diverges."""
    db = Database(cluster, role="manager", policy=", failover: {max_loss: 5m}")
    leader = cluster.node_layout(cluster.leader())
    db.orch("volume", "move", "--yes", db.volume, leader.hostname)
    standby = wait_for_standby(cluster, db.volume, LIMIT_S)
    before = db.rows(leader.hostname)
    db.manager = leader.number % 3 + 1
    db.shut_down(leader.hostname)
    assert db.rows(standby) == [*before, "stop"]
    listing = db.orch("volume", "ls").stdout
    assert not any(db.volume in line and "diverged" in line for line in listing.splitlines())
