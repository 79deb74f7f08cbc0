"""Guards the data of local volumes when a node is drained or removed, and names the jobs that a drain stops."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from orch_manager.control_loops.scheduler.nodes import NodeSet
from orch_manager.control_loops.scheduler.volume_affinity import Affinities
from orch_manager.state import queries, task_states
from orch_manager.state.volume_copies import (
    CURRENT,
    LEFT_BEHIND,
    copies_of,
    current_copies,
    kept_copies,
    local_volumes,
    stays_with_volumes,
    volume_sources,
)
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.job_completions import is_active
from orch_model.services.modes import is_global, is_standalone
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NodeSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, VolumeCopyState
from orch_rpc.errors import FailedPrecondition


def apply_availability(transaction: Transaction, node: Node, spec: NodeSpec, *, force: bool) -> list[str]:
    """Marks the copies that a forced drain leaves behind. When it ends, restores those that nothing has replaced.

    Args:
        transaction: the write that changes the node.
        node: the node with its old spec.
        spec: the new spec.
        force: tasks may leave their data behind.

    Returns:
        Warnings about the data that is left behind, and the runs of jobs that are stopped.

    Raises:
        FailedPrecondition: tasks would leave data behind and `force` is not set.
    """
    if spec.availability != NODE_AVAILABILITY_DRAIN:
        if node.spec.availability == NODE_AVAILABILITY_DRAIN:
            _restore_copies(transaction, node)
        return []
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not force:
        return []
    dependents = _dependents(transaction, node, with_containers=False)
    if dependents and not force:
        raise FailedPrecondition(
            f"cannot drain node {_name(node)}",
            _refusal(dependents),
            f"to take the data along: orch node drain --move-volumes {_name(node)}; for maintenance, scale these "
            "services to 0 first; to leave the data behind, repeat with --force",
        )
    volumes = {volume for names in dependents.values() for volume in names}
    for copy in transaction.find(VolumeCopy, node_id=node.id):
        if copy.state == CURRENT and copy.volume in volumes:
            _set_state(transaction, copy, LEFT_BEHIND)
    return _warnings(node, dependents) + sorted(set(_stopped_runs(transaction, node)))


def _restore_copies(transaction: Transaction, node: Node) -> None:
    for copy in transaction.find(VolumeCopy, node_id=node.id):
        if copy.state != LEFT_BEHIND:
            continue
        is_replaced = not copy.replicas and any(other.state == CURRENT for other in copies_of(transaction, copy.volume))
        if not is_replaced:
            _set_state(transaction, copy, CURRENT)


def _stopped_runs(reader: StoreReader, node: Node) -> Iterator[str]:
    """Yields a warning for each task of a job that may have started on a node."""
    for task in filter(is_active, reader.find(Task, node_id=node.id)):
        is_job_attempt = task.HasField("job_iteration") and not task.is_provisional
        if not is_job_attempt or task_states.is_stopped(task):
            continue
        stop = f"the drain stops run {task.job_iteration} of {task.service_name} on {_name(node)}"
        if task.spec.restart.condition == RESTART_CONDITION_NONE:
            yield f"{stop}, and it is not retried; to repeat it: orch job run {task.service_name}"
        elif task.status.state >= task_states.STARTING:
            yield f"{stop}; its task starts again on another node" if task.slot else stop


def check_node_removal(reader: StoreReader, node: Node, what: str, *, force: bool, rejoin: bool) -> list[str]:
    """Returns warnings about the data that would be lost by removing a node. With `rejoin`, its volumes are not.

    Raises:
        FailedPrecondition: services or containers depend on that data and `force` is not set.
    """
    copies = [] if rejoin else [copy for copy in reader.find(VolumeCopy, node_id=node.id) if copy.state == CURRENT]
    sole = {copy.volume for copy in copies if len(current_copies(reader, copy.volume)) == 1}
    dependents = _dependents(reader, node, with_containers=True) if copies else {}
    for name, volumes in _later_users(reader, copies, sole):
        dependents.setdefault(name, set()).update(volumes)
    if dependents and not force:
        advice = (
            f"bring the node back and run orch node drain --move-volumes {_name(node)}; if its host will join again, "
            "repeat with --rejoin; to leave the data behind, repeat with --force"
        )
        raise FailedPrecondition(what, _refusal(dependents), advice)
    runs = (task for task in reader.find(Task, node_id=node.id) if is_standalone(task))
    services = (reader.get(Service, task.service_id) for task in runs if not task.spec.standalone.auto_remove)
    names = sorted({each.spec.annotations.name for each in services if each and not each.pending_delete})
    if names and not force:
        advice = "remove them with orch rm, or repeat with --force to leave their files behind"
        raise FailedPrecondition(what, f"it holds the files of these containers: {', '.join(names)}", advice)
    warnings = _warnings(node, dependents | {name: set() for name in names if name not in dependents})
    if unused := ", ".join(sorted(sole.difference(*dependents.values()))):
        warnings.append(f"these volumes have their data only on {_name(node)}, and will be created empty: {unused}")
    if not rejoin and (kept := ", ".join(sorted(kept_copies(reader, node.id)))):
        warnings.append(f"these volumes may have newer data on {_name(node)}, which stays on its disk: {kept}")
    return warnings


def _later_users(reader: StoreReader, copies: list[VolumeCopy], sole: set[str]) -> Iterator[tuple[str, set[str]]]:
    """Yields the services whose later tasks would use some of the copies: jobs, and those that are idle or scaled down.

    `sole` has the volumes that have no other copy.
    """
    if not copies:
        return
    owned: defaultdict[str, set[str]] = defaultdict(set)
    for copy in copies:
        for entry in copy.replicas:
            owned[entry.service_name].add(copy.volume)
    for service in reader.all(Service):
        if service.pending_delete or is_global(service) or not stays_with_volumes(service.spec.task):
            continue
        name = service.spec.annotations.name
        sources = set(volume_sources(service.spec.task))
        # The name of a volume cannot be compared with a template, so all copies of its replicas count.
        own = owned[name] if any("{{" in source for source in sources) else owned[name] & sources
        if volumes := own | (sole & sources):
            yield name, volumes


def _set_state(transaction: Transaction, copy: VolumeCopy, state: VolumeCopyState.ValueType) -> None:
    edited = transaction.edit(VolumeCopy, copy.id)
    edited.state = state
    transaction.update(edited)


def _dependents(reader: StoreReader, node: Node, *, with_containers: bool) -> dict[str, set[str]]:
    """Returns the volumes on a node that tasks use or wait for, by service name."""
    held = {copy.volume for copy in reader.find(VolumeCopy, node_id=node.id) if copy.state == CURRENT}
    if not held:
        return {}
    nodes = NodeSet()  # only tasks without a node need it filled
    found: dict[str, set[str]] = {}
    services = reader.all(Service) if with_containers else queries.services(reader)
    for service in services:
        if service.pending_delete or not stays_with_volumes(service.spec.task):
            continue
        for task in filter(task_states.should_run, reader.find(Task, service_id=service.id)):
            if task.node_id not in ("", node.id):
                continue
            volumes = held.intersection(local_volumes(task))
            would_move = task.slot and not task_states.is_completed_job(task)  # a global task has no slot
            if not volumes or not would_move:
                continue
            if not task.node_id and not nodes.infos:
                _load(reader, nodes)
            if task.node_id or _waits_for(task, node, nodes):
                found.setdefault(task.service_name, set()).update(volumes)
    return found


def _waits_for(task: Task, node: Node, nodes: NodeSet) -> bool:
    """Returns whether a node has data that a task without a node needs."""
    needs = dict(Affinities(task, nodes).for_task(task).needs)
    return any(node.id in node_ids for node_ids in needs.values())


def _load(reader: StoreReader, nodes: NodeSet) -> None:
    for item in reader.all(Node):
        nodes.put_node(item)
    for copy in reader.all(VolumeCopy):
        nodes.volumes.put_copy(copy)


def _name(node: Node) -> str:
    return node.description.hostname or node.id


def _describe(dependents: dict[str, set[str]]) -> list[str]:
    return [
        f"{service} (volume {', '.join(sorted(volumes))})" if volumes else service
        for service, volumes in sorted(dependents.items())
    ]


def _refusal(dependents: dict[str, set[str]]) -> str:
    return f"it holds the data of {', '.join(_describe(dependents))}"


def _warnings(node: Node, dependents: dict[str, set[str]]) -> list[str]:
    return [f"{service} leaves its data behind on {_name(node)}" for service in _describe(dependents)]
