"""Recovery mode, which lasts from the restore of a cluster until ``orch backup resume``."""

from orch_proto.objects_pb2 import Cluster


def is_in_recovery_mode(cluster: Cluster) -> bool:
    """Returns whether a cluster was restored from a backup and has not been resumed yet.

    A restored cluster may be a rehearsal, and must not act in the place of the original. So its backups, job schedules,
    heartbeats to monitors, volume conversions and deletions of snapshots are paused.
    """
    return bool(cluster.recovery_mode_since_unix_ms)
