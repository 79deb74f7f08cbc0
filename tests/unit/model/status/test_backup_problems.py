"""Backups in the status. Notifications are made from the same problems."""

import pytest

from orch_model.status.problems import Severity, find_problems
from support.status.snapshots import MINUTE, NOW, healthy, only

pytestmark = pytest.mark.guarantee("the status is true")


def test_an_overdue_backup_that_also_fails_stays_one_problem() -> None:
    """It has the age of the last good backup, and the node's advice."""
    snapshot = healthy()
    record = snapshot.info.troubled_backups.add(id="volumes/data", overdue_at_unix_ms=NOW)
    overdue = only(snapshot)
    assert (overdue.name, overdue.command) == ("data", "orch backup run data")
    assert overdue.summary == "has an overdue backup, and it has none yet"
    record.last.time_unix_ms = NOW - 180 * MINUTE
    record.failure.why, record.failure.advice = "the target is full", "free some space"
    failed = only(snapshot)
    assert (failed.key, failed.cause, failed.advice) == (overdue.key, "the target is full", "Free some space.")
    assert failed.summary == "has a failed backup, and the last good one is 3 hours old"


def test_a_pause_explains_missing_backups_but_not_damage() -> None:
    """The pause is a problem until it is resumed."""
    snapshot = healthy()
    snapshot.info.cluster.recovery_mode_since_unix_ms = NOW
    record = snapshot.info.troubled_backups.add(id="state", overdue_at_unix_ms=NOW)
    assert only(snapshot).command == "orch backup resume"
    record.damage.why = "a pack is missing"
    damage, _ = find_problems(snapshot)
    assert (damage.severity, damage.command) == (Severity.CRITICAL, "orch backup check")


def test_a_broken_target_is_one_problem() -> None:
    """Its key stays while more backups fail, so it is announced once. It hides no failure with another cause."""
    snapshot = healthy()
    failure = {"why": "the target is full", "advice": "free some space", "code": "OUT_OF_RANGE"}
    snapshot.info.troubled_backups.add(id="state", failure=failure)
    key = only(snapshot).key
    snapshot.info.troubled_backups.add(id="volumes/data", failure=failure, overdue_at_unix_ms=NOW)
    assert (only(snapshot).key, only(snapshot).summary) == (key, "has failed for the state, volume data")
    snapshot.info.troubled_backups.add(id="volumes/logs", failure={"why": "the node is full"})
    assert [each.name for each in find_problems(snapshot)] == ["backup target", "logs"]


def test_denied_access_names_the_command_for_credentials() -> None:
    """A node's advice names only options, and orch backup run has none of them."""
    snapshot = healthy()
    snapshot.info.troubled_backups.add(id="state", failure={"advice": "give --ssh-key", "code": "PERMISSION_DENIED"})
    assert "orch backup target set URL" in only(snapshot).advice


def test_a_target_that_was_taken_over_is_one_critical_problem() -> None:
    """Running the backups again would not help."""
    snapshot = healthy()
    for repository in ("state", "volumes/data"):
        snapshot.info.troubled_backups.add(id=repository, failure={"why": "taken over", "code": "TAKEN_OVER"})
    problem = only(snapshot)
    assert (problem.severity, problem.cause, problem.command) == (Severity.CRITICAL, "taken over", "")


def test_a_failed_retention_does_not_call_the_backup_failed() -> None:
    snapshot = healthy()
    snapshot.info.troubled_backups.add(id="volumes/data", failure={"why": "it is locked", "code": "RETENTION"})
    assert only(snapshot).summary == "has old backups that cannot be removed"
