"""Guards the data of local volumes when a node is drained or removed, and drops the claims of removed volumes."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.control_loops.cleanup.volume_claims import set_claims
from orch_manager.control_loops.scheduler.affinity import Affinities
from orch_manager.control_loops.scheduler.nodes import NodeSet
from orch_manager.control_loops.scheduler.volumes import local_volumes
from orch_manager.state import task_states
from orch_manager.state.objects import cluster_rules
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NodeSpec
from orch_rpc.errors import FailedPrecondition


def apply_availability(reader: StoreReader, node: Node, spec: NodeSpec, *, force: bool) -> list[str]:
    """Releases the claims of a node that is being drained, or restores them when the drain ends.

    Args:
        reader: the state of the cluster.
        node: an editable copy that still has its old spec.
        spec: the new spec.
        force: tasks may leave their data behind.

    Returns:
        Warnings about the data that is left behind.

    Raises:
        FailedPrecondition: tasks would leave data behind and `force` is not set.
    """
    if spec.availability != NODE_AVAILABILITY_DRAIN:
        for claim in node.volume_claims:
            claim.released = False
        return []
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not force:
        return []
    dependents = _dependents(reader, node)
    if dependents and not force:
        raise FailedPrecondition(
            f"cannot drain node {_name(node)}",
            _refusal(dependents),
            "for maintenance, scale these services to 0 first; to leave the data behind, repeat with --force",
        )
    volumes = {volume for names in dependents.values() for volume in names}
    for claim in node.volume_claims:
        claim.released |= claim.volume in volumes
    return _warnings(node, dependents)


def check_node_removal(reader: StoreReader, node: Node, what: str, *, force: bool) -> list[str]:
    """Returns warnings about the data that would be lost by removing a node.

    Raises:
        FailedPrecondition: tasks depend on that data and `force` is not set.
    """
    dependents = _dependents(reader, node)
    if dependents and not force:
        advice = "bring the node back, or repeat with --force to leave the data behind"
        raise FailedPrecondition(what, _refusal(dependents), advice)
    return _warnings(node, dependents)


def drop_claims(transaction: Transaction, volume: str, node_ids: Iterable[str]) -> None:
    """Drops the claims on a volume that these nodes have removed."""
    for node_id in node_ids:
        node = transaction.get(Node, node_id)
        if node is not None and any(claim.volume == volume for claim in node.volume_claims):
            edited = transaction.edit(Node, node_id)
            set_claims(edited, [claim for claim in node.volume_claims if claim.volume != volume])
            transaction.update(edited)


def _dependents(reader: StoreReader, node: Node) -> dict[str, set[str]]:
    """Returns the volumes on a node that tasks use or wait for, by service name."""
    held = {claim.volume for claim in node.volume_claims if not claim.released}
    if not held:
        return {}
    nodes = NodeSet(cluster_rules(reader))
    for item in reader.all(Node):
        nodes.put_node(item)
    found: dict[str, set[str]] = {}
    for service in reader.all(Service):
        if service.pending_delete or service.spec.task.placement.ignore_volume_location:
            continue
        for task in filter(task_states.should_run, reader.find(Task, service_id=service.id)):
            volumes = held.intersection(local_volumes(task))
            if volumes and node.id in (
                (task.node_id,) if task.node_id else Affinities([task], nodes).for_task(task).node_ids
            ):
                found.setdefault(task.service_name, set()).update(volumes)
    return found


def _name(node: Node) -> str:
    return node.description.hostname or node.id


def _describe(dependents: dict[str, set[str]]) -> list[str]:
    return [f"{service} (volume {', '.join(sorted(volumes))})" for service, volumes in sorted(dependents.items())]


def _refusal(dependents: dict[str, set[str]]) -> str:
    return f"it holds the data of {', '.join(_describe(dependents))}, which cannot move to another node"


def _warnings(node: Node, dependents: dict[str, set[str]]) -> list[str]:
    return [f"{service} leaves its data behind on {_name(node)}" for service in _describe(dependents)]
