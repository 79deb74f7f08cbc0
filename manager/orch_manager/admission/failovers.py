"""Admits ``failover``: it needs managers that can lose one of them, and users that a lease can silence."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.state.pods import pod_services
from orch_manager.state.protection import has_enough_managers, policies_of
from orch_manager.state.queries import name_of
from orch_manager.state.volume_copies import CURRENT, copies_of, volume_sources
from orch_manager.store.tables import StoreReader
from orch_model.access.fences import fence_bypass
from orch_model.compatibility import is_older_than, with_versions
from orch_model.services.modes import mention
from orch_model.volumes.policies import record_name
from orch_model.volumes.protection import POOLS_PROTOCOL_VERSION
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Volume
from orch_rpc.errors import FailedPrecondition


def check_new_failover(reader: StoreReader, record: Volume, volumes: Iterable[str], what: str) -> None:
    """Checks the cluster for a record that gets `failover`, and the volumes that it stands for.

    Raises:
        FailedPrecondition: it has too few managers, or a manager or the volume's node knows no leases.
    """
    asks = f"volume {name_of(record)} asks for failover"
    if not has_enough_managers(reader):
        why = f"{asks}, which needs {defaults.FAILOVER_MANAGERS} managers: its users stop answering without a quorum"
        raise FailedPrecondition(what, why, "add managers with `orch node promote NODE`, or use standby alone")
    copies = (copy for name in volumes for copy in copies_of(reader, name))
    involved = {copy.node_id for copy in copies if copy.state == CURRENT}
    involved.update(node.id for node in reader.find(Node, manages=True))
    nodes = filter(None, (reader.get(Node, node_id) for node_id in involved))
    if old := [node for node in nodes if is_older_than(node.description.engine, POOLS_PROTOCOL_VERSION)]:
        why = f"{asks}, and these nodes are too old for that: {with_versions(old)}"
        raise FailedPrecondition(what, why, "upgrade them with `orch node upgrade`")


def check_fence(reader: StoreReader, service: Service, what: str) -> None:
    """Checks that a service and its pod cannot answer without the lease of a volume that they mount.

    Raises:
        FailedPrecondition: they can.
    """
    if not fence_bypass(service.spec.task.container) and not service.spec.task.container.mounts:
        return  # it neither needs a fence nor endangers one
    members = [each for each in pod_services(reader, service) if not each.pending_delete and not each.is_retiring]
    leased = {member.id: _leased_volumes(reader, member) for member in members}
    volume = min((name for names in leased.values() for name in names), default="")
    if not volume:
        return
    for member in members:
        if how := fence_bypass(member.spec.task.container, mounts_volume=bool(leased[member.id])):
            why = f"volume {volume} has failover, but {mention(member.spec)} {how}, so a lease could not silence it"
            raise FailedPrecondition(what, why, "remove that, or use standby without failover")


def _leased_volumes(reader: StoreReader, service: Service) -> list[str]:
    names = map(record_name, volume_sources(service.spec.task))
    return [name for name in names if policies_of(reader, name).HasField("failover")]
