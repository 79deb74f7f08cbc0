"""Finds the backups that are paused, have failed, are overdue or are damaged."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from shlex import quote
from typing import Final

from orch_model.backups.causes import TARGET_CAUSES, Cause
from orch_model.backups.repositories import STATE, subject_of, volume_of
from orch_model.status.problem import ClusterProblem, Impact, Severity, duration, sentence
from orch_model.status.snapshot import Snapshot
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST
from orch_support.text import first_few

#: The key of the single problem that covers all backups which fail because of the backup target.
BROKEN_TARGET: Final = "cluster/backups/target"
_NAMED: Final = 8


def is_overdue(record: BackupRecord, now_ms: int) -> bool:
    """Returns whether a backup is overdue: the last successful backup is twice as old as its schedule promises."""
    return 0 < record.overdue_at_unix_ms <= now_ms


def backup_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem for paused backups, a failing backup target, and each failed, overdue or damaged backup.

    While backups are paused, failed and overdue backups are not reported.
    """
    paused_since_ms = snapshot.info.cluster.recovery_mode_since_unix_ms
    if paused_since_ms:
        advice = "In a rehearsal, leave them paused. If this cluster replaces the other one, resume them."
        command = "orch backup resume"
        if any(copy.state == VOLUME_COPY_STATE_LOST for copy in snapshot.info.unusable_copies):
            advice = f"Some volumes are still lost. Restore them first, or give them up. {advice}"
            command = "orch volume ls"
        yield ClusterProblem(
            "cluster/backups/paused",
            Severity.WARNING,
            "cluster",
            "backups",
            "are paused, and so are the schedules of jobs and heartbeats to monitors",
            "the cluster was restored or given a target with backups, and another cluster may still use that target",
            advice,
            command,
            since_unix_ms=paused_since_ms,
        )
    blocked = []
    for record in snapshot.info.troubled_backups:
        if record.HasField("damage"):
            yield replace(
                _about(snapshot, record, "check"),
                severity=Severity.CRITICAL,
                summary="has damaged backups",
                cause=record.damage.why,
                advice=sentence(record.damage.advice or "repair the repository, and check it again"),
                since_unix_ms=record.damage.since_unix_ms,
            )
        if paused_since_ms:
            continue
        if record.failure.code in (*TARGET_CAUSES, Cause.TAKEN_OVER):
            blocked.append(record)
        elif record.HasField("failure") or is_overdue(record, snapshot.now_unix_ms):
            yield _missed(snapshot, record)
    if blocked:
        yield _broken_target(blocked)


def _broken_target(records: Sequence[BackupRecord]) -> ClusterProblem:
    names = first_few([subject_of(record.id) for record in records], _NAMED)
    latest = max(records, key=lambda record: record.meta.updated_at_unix_ms).failure
    advice = sentence(latest.advice)
    if latest.code == Cause.DENIED:
        advice += " To do that, repeat `orch backup target set URL` with all its options."
    problem = ClusterProblem(
        BROKEN_TARGET,
        Severity.WARNING,
        "cluster",
        "backup target",
        f"has failed for {names}",
        latest.why,
        advice,
        "orch backup run",
        since_unix_ms=min(record.failure.since_unix_ms for record in records),
        impact=Impact(None, "has failed"),
    )
    if latest.code == Cause.TAKEN_OVER:  # Only an administrator knows which of the advice's commands is right.
        return replace(problem, severity=Severity.CRITICAL, command="")
    return problem


def _missed(snapshot: Snapshot, record: BackupRecord) -> ClusterProblem:
    """Returns the problem of a backup that has failed or is overdue.

    Both cases share one problem key, because a backup that keeps failing also becomes overdue.
    """
    last = "it has none yet"
    if record.last.time_unix_ms:
        last = f"the last good one is {duration(snapshot.now_unix_ms - record.last.time_unix_ms)} old"
    trouble = "a failed" if record.HasField("failure") else "an overdue"
    summary = f"has {trouble} backup, and {last}"
    if record.failure.code == Cause.RETENTION and not is_overdue(record, snapshot.now_unix_ms):
        summary = "has old backups that cannot be removed"
    return replace(
        _about(snapshot, record, "run"),
        summary=summary,
        cause=record.failure.why or "no backup has finished in time",
        advice=sentence(record.failure.advice or "run one now, and see what blocks it"),
        since_unix_ms=record.failure.since_unix_ms or record.overdue_at_unix_ms,
    )


def _about(snapshot: Snapshot, record: BackupRecord, verb: str) -> ClusterProblem:
    """Returns a template for a problem with a backup, whose summary and cause the caller fills in.

    The template names what is backed up, and suggests the command ``orch backup VERB`` that resolves the problem.
    """
    key = f"backup/{record.id}/{verb}"
    command = f"orch backup {verb}"
    volume = volume_of(record.id)
    if not volume:
        name = "cluster state" if record.id == STATE else "image store"
        return ClusterProblem(key, Severity.WARNING, "cluster", name, "", "", command=command)
    command += f" {quote(volume)}"
    return ClusterProblem(
        key, Severity.WARNING, "volume", volume, "", "", command=command, stack=snapshot.stack_of_volume(volume)
    )
