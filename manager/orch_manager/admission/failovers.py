"""Admission checks for volumes with automatic ``failover``.

The cluster needs enough managers to survive the loss of one. The tasks that mount the volume must also be unable to
bypass fencing, which blocks their traffic when their node's lease expires.
"""

from __future__ import annotations

from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import volume_sources
from orch_manager.state.volumes.protection import has_enough_managers, policies_of
from orch_manager.store.tables import StoreReader
from orch_model.access.fences import fence_bypass
from orch_model.services.modes import mention
from orch_model.volumes.policies import record_name
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Volume
from orch_rpc.errors import FailedPrecondition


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


def check_fence(reader: StoreReader, service: Service, what: str) -> None:
    """Checks that no member of a service's pod could bypass fencing, if the pod mounts a volume with `failover`.

    Fencing blocks the pod's traffic when its node's lease expires, which prevents split brain.

    Raises:
        FailedPrecondition: a member could keep serving without the lease, for example because it is privileged.
    """
    if not fence_bypass(service.spec.task.container) and not service.spec.task.container.mounts:
        return  # The service mounts nothing that needs fencing, and cannot bypass its pod's fencing.
    members = [
        each for each in pod_services(reader, service) if not each.pending_delete and not each.is_pending_removal
    ]
    leased = {member.id: _leased_volumes(reader, member) for member in members}
    volume = min((name for names in leased.values() for name in names), default="")
    if not volume:
        return
    for member in members:
        if how := fence_bypass(member.spec.task.container, mounts_volume=bool(leased[member.id])):
            why = f"volume {volume} has failover, but {mention(member.spec)} {how}, so it could not be fenced"
            raise FailedPrecondition(what, why, "remove that, or use standby without failover")


def _leased_volumes(reader: StoreReader, service: Service) -> list[str]:
    names = map(record_name, volume_sources(service.spec.task))
    return [name for name in names if policies_of(reader, name).HasField("failover")]
