"""Finds volumes whose disk has failed, whose standby is missing, failing or too old, or that await a btrfs conversion.

A standby is a recent snapshot of a volume on another node.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from shlex import quote
from typing import NamedTuple

from orch_model.nodes import disk_failure
from orch_model.status.problem import ClusterProblem, Repair, RepairKind, Severity, duration, sentence
from orch_model.status.snapshot import Snapshot
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.copies import confirm_command, unconfirmed_reason
from orch_proto.control_pb2 import VolumeProtection
from orch_proto.objects_pb2 import VolumeCopy
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST


def is_standby_overdue(volume: VolumeProtection, now_ms: int) -> bool:
    """Returns whether a volume's standby snapshot is at least twice as old as its configured interval."""
    standby = volume.copy.standby
    return bool(standby.snapshot_id) and 0 < 2 * volume.standby_ms <= now_ms - standby.taken_at_unix_ms


def lacks_protection(volume: VolumeProtection, now_ms: int) -> bool:
    """Returns whether a volume's standby is missing, failing or overdue, or the volume awaits a btrfs conversion."""
    standby = volume.copy.standby
    is_unsound = not standby.snapshot_id or standby.HasField("failure") or is_standby_overdue(volume, now_ms)
    return volume.needs_conversion or (bool(volume.standby_ms) and is_unsound)


def stranded_standby(snapshot: Snapshot, volume: str) -> VolumeProtection | None:
    """Returns the protection record of an unreachable or lost volume if it has a standby, or else None."""
    found = (each for each in snapshot.info.troubled_volumes if each.copy.volume == volume)
    return next((each for each in found if each.copy.standby.snapshot_id), None)


def volume_repair(volume: str, *, has_standby: bool) -> Repair | None:
    """Returns the repair for an unreachable or lost volume. An anonymous volume has no backup to restore."""
    if has_standby:
        return Repair(RepairKind.FAIL_OVER_VOLUME, volume)
    return None if creator_key(volume) else Repair(RepairKind.RESTORE_VOLUME, volume)


class OutageAdvice(NamedTuple):
    """Advice for the operator about a volume whose node does not respond."""

    text: str
    #: A suggested command that works now and loses no data.
    command: str
    #: Whether a person should consider a failover.
    offers_failover: bool = False


def outage_advice(snapshot: Snapshot, volume: str, node_id: str, standby_node_id: str) -> OutageAdvice:
    """Returns the advice for a volume whose node does not respond: wait, fail over or restore a backup.

    `standby_node_id` is the node with the volume's standby, or empty if it has none.
    """
    node = snapshot.node_name(node_id)
    bring_back = f"Bring {node} back, which loses nothing."
    if disk_failure(snapshot.nodes.get(node_id)):
        bring_back = f"Repair the disk of {node}, if you can."
    if not standby_node_id:
        return OutageAdvice(
            f"{bring_back} If it is lost for good, restore a backup.", f"orch backup ls {quote(volume)}"
        )
    if standby_node_id in snapshot.down:
        standby = snapshot.node_name(standby_node_id)
        return OutageAdvice(f"{bring_back} Or bring {standby} back, which has the standby.", "orch node ls")
    is_leased = any(each.copy.is_leased for each in snapshot.info.troubled_volumes if each.copy.volume == volume)
    if is_leased and all(each.volume != volume for each in snapshot.info.failover_troubles):
        text = f"Wait. The volume fails over automatically when its lease has expired, unless {node} returns."
        return OutageAdvice(text, "orch volume ls")
    failover = f"orch volume failover {quote(volume)}"
    text = f"{bring_back} Or continue from the standby with `{failover}`, which says what would be lost."
    return OutageAdvice(text, "orch volume ls", offers_failover=True)


def failure_under(snapshot: Snapshot, copy: VolumeCopy) -> str:
    """Returns how the disk under a volume copy has failed, or an empty string."""
    return disk_failure(snapshot.nodes.get(copy.node_id), with_pool=copy.is_subvolume)


def failed_disk_advice(snapshot: Snapshot, volume: VolumeProtection) -> str:
    """Returns the advice for a volume on a failed disk: fail over, restore a backup, or do without the data."""
    copy = volume.copy
    if copy.standby.snapshot_id:
        return outage_advice(snapshot, copy.volume, copy.node_id, copy.standby.node_id).text
    if volume.has_backup:
        restore = f"orch volume restore {quote(copy.volume)}"
        return f"Repair the disk, if you can. Or restore the last backup on another node with `{restore}`."
    node = quote(snapshot.node_name(copy.node_id))
    return (
        "It has no standby and no backup, so orch has no other copy. Repair the disk, if you can. "
        "A disk that is only read-only can still be exported. To continue from an archive on another node, "
        f"run `orch volume import --force --node NODE {quote(copy.volume)} FILE`. "
        f"`orch node drain --force {node}` starts its tasks elsewhere WITHOUT the data."
    )


def standby_problems(snapshot: Snapshot, nodes: Mapping[str, ClusterProblem]) -> Iterator[ClusterProblem]:
    """Yields a problem for each volume copy that lacks a current standby, awaits conversion or is out of reach.

    `nodes` has the problems of the nodes by node ID, to link to as causes.
    """
    for volume in snapshot.info.troubled_volumes:
        copy = volume.copy
        if copy.state == VOLUME_COPY_STATE_LOST:
            continue  # a lost copy is reported as a separate problem
        if failure := failure_under(snapshot, copy):
            yield _on_failed_disk(snapshot, volume, failure, nodes[copy.node_id].key if copy.node_id in nodes else "")
            continue
        if not lacks_protection(volume, snapshot.now_unix_ms) and copy.node_id not in snapshot.down:
            continue  # its node is not down, but has yet to connect to a new leader
        about = ClusterProblem(
            f"volume/{copy.id}/protection",
            Severity.WARNING,
            "volume",
            copy.volume,
            "",
            "",
            command="orch volume ls",
            stack=snapshot.stack_of_volume(copy.volume),
        )
        problem = _conversion(snapshot, volume, about) if volume.needs_conversion else _standby(snapshot, volume, about)
        down = [key for key in (copy.node_id, copy.standby.node_id) if key in snapshot.down and key in nodes]
        yield replace(problem, caused_by=nodes[down[0]].key) if down else problem


def _on_failed_disk(snapshot: Snapshot, volume: VolumeProtection, failure: str, caused_by: str) -> ClusterProblem:
    copy = volume.copy
    return ClusterProblem(
        f"volume/{copy.id}/disk",
        Severity.CRITICAL,
        "volume",
        copy.volume,
        f"is on the failed disk of {snapshot.node_name(copy.node_id)}",
        failure,
        failed_disk_advice(snapshot, volume),
        "orch volume ls",
        caused_by=caused_by,
        stack=snapshot.stack_of_volume(copy.volume),
    )


def _conversion(snapshot: Snapshot, volume: VolumeProtection, about: ClusterProblem) -> ClusterProblem:
    copy = volume.copy
    summary = "is still on btrfs" if copy.is_subvolume else "is not on btrfs yet"
    if volume.standby_ms:
        summary += ", so it has no standby"
    about = replace(about, summary=summary)
    node = snapshot.node_name(copy.node_id)
    if copy.HasField("lock"):
        return replace(
            about, cause=f"it is being copied on {node}", advice="The tasks that mount it start again afterwards."
        )
    if copy.node_id in snapshot.down:
        return replace(about, cause=f"{node} is down", advice="It is converted when the node is back.")
    if copy.HasField("conversion_failure"):
        failure = copy.conversion_failure
        advice = sentence(failure.advice or "remove the cause")
        advice += f" To try again now, which stops its tasks: `orch volume move {quote(copy.volume)} {quote(node)}`."
        cause = f"its conversion has failed: {failure.why}"
        return replace(about, cause=cause, advice=advice, since_unix_ms=failure.since_unix_ms)
    cause = "its conversion is about to begin, or waits for a release in the stack of a service that mounts it"
    return replace(
        about, cause=cause, advice="Wait. If a release is stuck, promote it or roll it back.", command="orch ps"
    )


def _standby(snapshot: Snapshot, volume: VolumeProtection, about: ClusterProblem) -> ClusterProblem:
    copy = volume.copy
    standby = copy.standby
    failure = standby.failure
    source = snapshot.node_name(copy.node_id)
    if copy.is_unconfirmed and not standby.snapshot_id:
        return replace(
            about,
            summary="has no standby",
            cause=unconfirmed_reason(copy.volume, source),
            advice=f"If that is its data, confirm it: `{confirm_command(copy.volume, source)}`.",
        )
    if not standby.snapshot_id:
        cause = f"{source} is down" if copy.node_id in snapshot.down else "no other node has received a snapshot yet"
        return replace(
            about,
            summary="has no standby",
            cause=failure.why or cause,
            advice=sentence(failure.advice or "the first snapshot has all the data, so it takes the longest"),
            since_unix_ms=failure.since_unix_ms,
        )
    target = snapshot.node_name(standby.node_id)
    age = duration(max(0, snapshot.now_unix_ms - standby.taken_at_unix_ms))
    about = replace(about, summary=f"has a standby on {target} that is {age} old")
    if copy.node_id in snapshot.down:
        advice, command, _ = outage_advice(snapshot, copy.volume, copy.node_id, standby.node_id)
        return replace(
            about,
            cause=failure.why or f"{source}, which has its data, is down",
            advice=advice,
            command=command,
            since_unix_ms=standby.taken_at_unix_ms,
        )
    return replace(
        about,
        cause=failure.why or f"no snapshot has arrived, although one is due every {duration(volume.standby_ms)}",
        advice=sentence(failure.advice or f"check the disks and the network of {source} and {target}"),
        since_unix_ms=failure.since_unix_ms or standby.taken_at_unix_ms + 2 * volume.standby_ms,
    )
