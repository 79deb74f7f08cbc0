"""What `orch status` says about the standbys of volumes and about automatic failover."""

import pytest

from orch_model.status.problems import NO_LEADER, Severity
from orch_model.status.snapshot import Snapshot
from orch_model.volumes.copies import confirm_command
from orch_proto.objects_pb2 import NODE_STATE_DOWN
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_LOST
from support.status.snapshots import MINUTE, NOW, by_key, healthy, only

KEY = "volume/n1/data/protection"


def with_standbys(**ages_ms: int) -> Snapshot:
    """Returns a cluster whose volumes are on node-1, and should be copied to node-2 every minute."""
    snapshot = healthy(replicas=0)
    for name, age_ms in ages_ms.items():
        standby = {"node_id": "n2", "snapshot_id": "a", "taken_at_unix_ms": NOW - age_ms}
        copy = {"id": f"n1/{name}", "volume": name, "node_id": "n1", "standby": standby}
        snapshot.info.troubled_volumes.add(copy=copy, standby_ms=MINUTE)
    return snapshot


def test_a_standby_is_overdue_after_two_intervals() -> None:
    """One late snapshot is not worth a notification."""
    assert not by_key(with_standbys(data=2 * MINUTE - 1))
    problem = only(with_standbys(data=2 * MINUTE))
    assert (problem.key, problem.severity, problem.since_unix_ms) == (KEY, Severity.WARNING, NOW)


def test_a_healthy_or_lost_volume_does_not_hide_the_next_volume() -> None:
    """Neither has a problem with its standby, but the volumes listed after them may."""
    snapshot = with_standbys(healthy=0, lost=5 * MINUTE, data=5 * MINUTE)
    snapshot.info.troubled_volumes[1].copy.state = VOLUME_COPY_STATE_LOST
    assert only(snapshot).key == KEY


@pytest.mark.parametrize("snapshot_id", ["a", ""])
def test_a_failing_standby_is_reported_at_once_with_the_error(snapshot_id: str) -> None:
    """It makes no difference whether an earlier snapshot has arrived."""
    snapshot = with_standbys(data=0)
    standby = snapshot.info.troubled_volumes[0].copy.standby
    standby.snapshot_id, standby.failure.why, standby.failure.advice = snapshot_id, "the disk is full", "make room"
    problem = only(snapshot)
    assert (problem.key, problem.cause, problem.advice) == (KEY, "the disk is full", "Make room.")
    assert ("node-2" in problem.summary) == bool(snapshot_id)


@pytest.mark.parametrize(
    ("down", "is_leased", "is_offered"), [(["n1"], False, True), (["n1"], True, False), (["n1", "n2"], False, False)]
)
def test_a_manual_failover_is_advised_only_if_it_helps(down: list[str], *, is_leased: bool, is_offered: bool) -> None:
    """It does not help if the standby's node is down too, or if the volume is about to fail over automatically."""
    snapshot = with_standbys(data=0)
    snapshot.info.troubled_volumes[0].copy.is_leased = is_leased
    for node_id in down:
        snapshot.nodes[node_id].status.state = NODE_STATE_DOWN
    problem = by_key(snapshot)[KEY]
    assert problem.caused_by == "node/n1"
    assert ("orch volume failover data" in problem.advice) == is_offered


def test_an_obstacle_to_automatic_failover_is_critical_once_the_failover_is_due() -> None:
    """Until then the volume still works, so the obstacle is a warning."""
    snapshot = healthy()
    snapshot.info.failover_troubles.add(volume="logs", node_id="n1")
    snapshot.info.failover_troubles.add(volume="data", node_id="n1", is_due=True)
    severities = {key: problem.severity for key, problem in by_key(snapshot).items()}
    assert severities == {"volume/logs/lease": Severity.WARNING, "volume/data/failover": Severity.CRITICAL}


def test_a_missing_leader_is_critical_for_volumes_with_automatic_failover() -> None:
    """Their leases run out, and their tasks are then fenced."""
    snapshot = healthy()
    snapshot.info.leased_volumes.append("data")
    assert not by_key(snapshot)
    snapshot.info.no_leader_for_ms = 1
    problem = by_key(snapshot)["volume/data/lease"]
    assert (problem.severity, problem.caused_by) == (Severity.CRITICAL, NO_LEADER)


@pytest.mark.parametrize("has_lease_ended", [False, True])
def test_a_blocked_failover_says_whether_the_old_node_is_fenced(*, has_lease_ended: bool) -> None:
    """Until its lease has ended, the old node may still be serving."""
    snapshot = healthy()
    snapshot.info.failover_troubles.add(volume="data", node_id="n1", is_due=True, has_lease_ended=has_lease_ended)
    assert ("lease" in only(snapshot).summary) == has_lease_ended


def test_an_unconfirmed_copy_without_a_standby_names_the_command_that_confirms_it() -> None:
    """No snapshot is taken until the user has confirmed the copy."""
    snapshot = with_standbys(data=0)
    copy = snapshot.info.troubled_volumes[0].copy
    copy.is_unconfirmed, copy.standby.snapshot_id = True, ""
    assert confirm_command("data", "node-1") in only(snapshot).advice


def test_a_failed_conversion_to_btrfs_names_the_error_and_the_retry() -> None:
    """A retry stops the tasks that mount the volume, so its command is only in the advice."""
    snapshot = with_standbys(data=0)
    volume = snapshot.info.troubled_volumes[0]
    volume.needs_conversion = True
    volume.copy.conversion_failure.why, volume.copy.conversion_failure.advice = "the disk is full", "make room"
    problem = only(snapshot)
    assert "not on btrfs" in problem.summary
    assert "the disk is full" in problem.cause
    assert problem.advice.startswith("Make room.")
    assert "orch volume move data node-1" in problem.advice


def test_the_advice_for_a_failed_disk_offers_another_copy() -> None:
    """It offers the standby, or else the backup, or else says that there is neither."""
    snapshot = with_standbys(data=0)
    description = snapshot.nodes["n1"].description
    description.disk_failure = "the disk of /volumes cannot be written"
    description.problems.append(description.disk_failure)
    snapshot.info.unusable_copies.add(id="n1/old", volume="old", node_id="n1", state=VOLUME_COPY_STATE_DIVERGED)
    problems = by_key(snapshot)
    assert (problems["node/n1"].severity, problems["node/n1"].cause) == (Severity.CRITICAL, description.disk_failure)
    assert not any("export" in each.advice + each.command for each in problems.values())
    assert "`orch volume failover data`" in problems["volume/n1/data/disk"].advice
    (volume,) = snapshot.info.troubled_volumes
    volume.copy.ClearField("standby")
    assert "no standby and no backup" in by_key(snapshot)["volume/n1/data/disk"].advice
    volume.has_backup = True
    assert "`orch volume restore data`" in by_key(snapshot)["volume/n1/data/disk"].advice
