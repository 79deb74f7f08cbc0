"""Admission checks for volumes with automatic ``failover``.

The cluster needs enough managers to survive the loss of one. The tasks that mount the volume must also be unable to
bypass fencing, which blocks their traffic when their node's lease expires.
"""

from orch_manager.state.queries import name_of
from orch_manager.state.volumes.fencing import unfenceable_volumes
from orch_manager.state.volumes.protection import configured_lease_ms, has_enough_managers
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Volume
from orch_rpc.errors import FailedPrecondition
from orch_support.units import format_duration_ms


def check_new_failover(reader: StoreReader, record: Volume, what: str) -> None:
    """Checks that the cluster has enough managers to enable automatic failover for a volume.

    Raises:
        FailedPrecondition: the cluster has too few managers.
    """
    if not has_enough_managers(reader):
        asks = f"volume {name_of(record)} asks for failover"
        why = (
            f"{asks}, which needs {defaults.FAILOVER_MANAGERS} managers: "
            "the tasks that mount it stop answering without a quorum"
        )
        raise FailedPrecondition(what, why, "add managers with `orch node promote NODE`, or use standby alone")


def check_max_loss(record: Volume, lease_ms: int, what: str) -> None:
    """Checks that a volume's `max_loss` leaves room for a lease that is longer than the default.

    Raises:
        FailedPrecondition: the loss counts until the lease ends, so the volume might never fail over.
    """
    least_ms = record.spec.standby_ms + defaults.FAILOVER_LOSS_MARGIN_MS + lease_ms - defaults.LEASE_MS
    if record.spec.HasField("failover") and record.spec.failover.max_loss_ms < least_ms:
        why = (
            f"with a failover lease of {format_duration_ms(lease_ms)}, "
            f"volume {name_of(record)} needs a max_loss of at least {format_duration_ms(least_ms)}"
        )
        advice = "raise its max_loss, or choose a shorter lease with orch cluster update --failover-lease"
        raise FailedPrecondition(what, why, advice)


def check_longer_lease(reader: StoreReader, lease_ms: int, what: str) -> None:
    """Runs `check_max_loss` for every volume, if `lease_ms` is longer than the cluster's present setting."""
    if lease_ms > configured_lease_ms(reader):
        for record in reader.find(Volume, btrfs=True):
            check_max_loss(record, lease_ms, what)


def check_fencing(before: StoreReader, after: StoreReader, what: str) -> None:
    """Checks that a request leaves the tasks of each volume with `failover` unable to bypass fencing.

    A volume that an earlier version of orch has admitted under weaker rules is exempt, so that its stack can still be
    deployed. It gets no lease, and `orch status` says why.

    Raises:
        FailedPrecondition: a task could keep serving without the lease, for example because it is privileged.
    """
    lasting = (each for each in after.all(Service) if not each.pending_delete and not each.is_pending_removal)
    found = unfenceable_volumes(after, lasting)
    exempt = unfenceable_volumes(before) if found else {}
    if volume := min(found.keys() - exempt.keys(), default=""):
        advice = (
            "remove that setting, or use standby without failover; a service that shares a mount is fenced too "
            "if it is a sidecar (network_mode: service:NAME) or mounts the volume itself"
        )
        raise FailedPrecondition(what, f"volume {volume} has failover, but {found[volume]}", advice)
