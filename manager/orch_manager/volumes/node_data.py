"""Protects the data in local volumes when a node is drained or removed.

An operation that would cut services off from their data is refused unless it is forced. The module also writes the
warnings about such data, and about the job runs that a drain stops.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from orch_manager.scheduling.data_safety.copies import dependent_tasks, is_lost_with_node
from orch_manager.scheduling.data_safety.survey import may_run, needs_its_data
from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import (
    CURRENT,
    LOST,
    ORPHANED,
    copies_of,
    copy_on,
    kept_copies,
    local_volumes,
    stays_with_volumes,
)
from orch_manager.state.volumes.protection import has_standby, is_volume_protected
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.job_completions import is_active
from orch_model.services.modes import is_global, is_standalone, is_stopped
from orch_model.volumes.copies import loss_advice
from orch_proto.objects_pb2 import Node, Service, Stack, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NodeSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, VolumeCopyState
from orch_rpc.errors import FailedPrecondition


def apply_availability(transaction: Transaction, node: Node, spec: NodeSpec, *, force: bool) -> list[str]:
    """Checks a change of a node's availability against its local volumes, and updates their copies' states.

    A forced drain marks the volume copies that it leaves behind as orphaned. When the drain ends, the orphaned copies
    become current again, unless another copy has replaced them.

    A stopped service does not block a drain. Its copy stays current, so the service waits for the node when it is
    started.

    Args:
        transaction: the write that changes the node.
        node: the node with its old spec.
        spec: the new spec.
        force: allow the drain even if tasks leave their data behind.

    Returns:
        Warnings about the data that is left behind, and about the job runs that are stopped.

    Raises:
        FailedPrecondition: tasks would leave data behind and `force` is not set.
    """
    if spec.availability != NODE_AVAILABILITY_DRAIN:
        if node.spec.availability == NODE_AVAILABILITY_DRAIN:
            _restore_copies(transaction, node)
        return []
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not force:
        return []
    dependents = _dependent_services(transaction, node, is_removal=False)
    services = (service for name in sorted(dependents) for service in transaction.find(Service, name=name))
    unstopped = [service for service in services if not is_stopped(service)]
    displaced = {name_of(service): dependents[name_of(service)] for service in unstopped}
    if displaced and not force:
        raise FailedPrecondition(
            f"cannot drain node {_name(node)}",
            _refusal(displaced),
            f"to take the data along: orch node drain --move-volumes {_name(node)}; for maintenance, first run "
            f"{_stop_commands(transaction, unstopped)}; to leave the data behind, repeat with --force",
        )
    left = {volume for names in displaced.values() for volume in names}
    # A volume with a backup or standby never starts empty, so its service waits for the node. None of that service's
    # volumes are orphaned.
    for names in dependents.values():
        if any(is_volume_protected(transaction, volume) for volume in names):
            left -= names
    for copy in transaction.find(VolumeCopy, node_id=node.id):
        if copy.state == CURRENT and copy.volume in left:
            _set_state(transaction, copy, ORPHANED)
    warnings = _warnings(node, _among(dependents, left))
    kept = {volume for names in dependents.values() for volume in names} - left
    for name, volumes in sorted(_among(displaced, kept).items()):
        (service,) = _describe({name: volumes})
        noun, verb = ("standby", "failover") if _with_standby(transaction, node, volumes) else ("backup", "restore")
        warnings.append(
            f"{service} waits for its data on {_name(node)}, because a volume with a {noun} never starts empty: "
            f"use orch volume move or orch volume {verb}"
        )
    stopped = {name: names for name, names in dependents.items() if name not in displaced}
    warnings += [
        f"{service} is stopped, and its data stays; before you start it, run orch node activate {_name(node)}"
        for service in _describe(_among(stopped, kept))
    ]
    return warnings + sorted(set(_stopped_runs(transaction, node)))


def _stop_commands(reader: StoreReader, services: Iterable[Service]) -> str:
    """Returns the `orch` commands that stop the given services, as text for an error's advice.

    A service outside a stack cannot be stopped, so its command scales it to 0.
    """
    arguments: defaultdict[str, list[str]] = defaultdict(list)
    for service in services:
        name = name_of(service)
        if stack := reader.get(Stack, service.stack_id):
            arguments[f"orch stack stop {name_of(stack)}"].append(name.removeprefix(f"{name_of(stack)}_"))
        else:
            arguments["orch service scale"].append(f"{name}=0")
    return " and ".join(" ".join([command, *words]) for command, words in arguments.items())


def _restore_copies(transaction: Transaction, node: Node) -> None:
    for copy in transaction.find(VolumeCopy, node_id=node.id):
        if copy.state != ORPHANED:
            continue
        is_replaced = not copy.replicas and any(other.state == CURRENT for other in copies_of(transaction, copy.volume))
        if not is_replaced:
            _set_state(transaction, copy, CURRENT)


def _stopped_runs(reader: StoreReader, node: Node) -> Iterator[str]:
    """Yields a warning for each job run that draining a node would interrupt."""
    for task in filter(is_active, reader.find(Task, node_id=node.id)):
        is_job_attempt = task.HasField("job_iteration") and not task.is_provisional
        if not is_job_attempt or task_states.is_stopped(task):
            continue
        stop = f"the drain stops run {task.job_iteration} of {task.service_name} on {_name(node)}"
        if task.spec.restart.condition == RESTART_CONDITION_NONE:
            yield f"{stop}, and it is not retried; to repeat it: orch job run {task.service_name}"
        elif task.status.state >= task_states.STARTING:
            yield f"{stop}; its task starts again on another node" if task.slot else stop


def lost_volumes(reader: StoreReader, node: Node) -> set[str]:
    """Returns the names of the volumes that would be lost by removing a node."""
    return {copy.volume for copy in reader.find(VolumeCopy, node_id=node.id) if is_lost_with_node(reader, copy)}


def check_node_removal(reader: StoreReader, node: Node, what: str, *, force: bool, rejoin: bool) -> list[str]:
    """Checks that a node can be removed without losing data, and returns warnings about what would be lost.

    With `rejoin`, the node's volumes are kept for the host that joins under its name, so they do not count as lost.

    Raises:
        FailedPrecondition: `force` is not set, and the node has data that services depend on, the files of standalone
            containers, or the last reachable standby of a volume.
    """
    copies = [] if rejoin else [copy for copy in reader.find(VolumeCopy, node_id=node.id) if copy.state == CURRENT]
    lost = set() if rejoin else lost_volumes(reader, node)
    dependents = _dependent_services(reader, node, is_removal=True) if copies else {}
    if dependents and not force:
        advice = (
            f"bring the node back and run orch node drain --move-volumes {_name(node)}; if its host will join again, "
            "repeat with --rejoin; if the data is gone for good, repeat with --force, "
            "and then orch volume restore brings back each volume that has a backup"
        )
        if names := _with_standby(reader, node, lost):
            advice = (
                f"continue from the standby of {', '.join(names)} with orch volume failover {names[0]}; or {advice}"
            )
        raise FailedPrecondition(what, _refusal(dependents), advice)
    last_standbys = _last_standbys(reader, node)
    if last_standbys and not force:
        why = f"it has the standby of {', '.join(last_standbys)}, whose own node is down or removed"
        advice = f"run orch volume failover {last_standbys[0]} first, or repeat with --force to lose it"
        raise FailedPrecondition(what, why, advice)
    runs = (task for task in reader.find(Task, node_id=node.id) if is_standalone(task))
    services = (reader.get(Service, task.service_id) for task in runs if not task.spec.standalone.auto_remove)
    names = sorted({each.spec.annotations.name for each in services if each and not each.pending_delete})
    if names and not force:
        advice = "remove them with orch rm, or repeat with --force to leave their files behind"
        raise FailedPrecondition(what, f"it has the files of these containers: {', '.join(names)}", advice)
    replaced = _among(dependents, {copy.volume for copy in copies} - lost)
    warnings = _warnings(node, {name: dependents.get(name, set()) for name in names})
    for service in _describe({name: volumes for name, volumes in replaced.items() if name not in names}):
        warnings.append(f"{service} loses its separate copy on {_name(node)}; those replicas are replaced without it")
    for volume in sorted(lost):
        waiting = ", ".join(sorted(_among(dependents, {volume}))) or "whatever mounts it"
        advice = loss_advice(volume, has_standby=bool(_with_standby(reader, node, [volume])))
        warnings.append(f"volume {volume} is lost with {_name(node)}, and {waiting} will wait; {advice}")
    if last_standbys:
        warnings.append(f"the standby of {', '.join(last_standbys)} is lost with {_name(node)}")
    if not rejoin and (kept := ", ".join(sorted(kept_copies(reader, node.id)))):
        warnings.append(f"these volumes may have newer data on {_name(node)}, which stays on its disk: {kept}")
    return warnings


def _with_standby(reader: StoreReader, node: Node, volumes: Iterable[str]) -> list[str]:
    """Returns the sorted names of those `volumes` whose copy on `node` has a standby."""
    return [name for name in sorted(volumes) if has_standby(reader, copy_on(reader, name, node.id) or VolumeCopy())]


def _last_standbys(reader: StoreReader, node: Node) -> list[str]:
    """Returns the names of the volumes whose only reachable data is their standby on `node`.

    These are the volumes whose own node is down or removed. For any other volume, a lost standby is simply replaced.
    """
    copies = (copy for copy in reader.find(VolumeCopy, btrfs=True) if copy.state in (CURRENT, LOST))
    sent = (copy for copy in copies if copy.standby.node_id == node.id and copy.standby.snapshot_id)
    return sorted(copy.volume for copy in sent if not task_states.node_is_up(reader.get(Node, copy.node_id)))


def _set_state(transaction: Transaction, copy: VolumeCopy, state: VolumeCopyState.ValueType) -> None:
    edited = transaction.edit(VolumeCopy, copy.id)
    edited.state = state
    transaction.update(edited)


def _dependent_services(reader: StoreReader, node: Node, *, is_removal: bool) -> dict[str, set[str]]:
    """Returns the services that would lose access to their data without `node`.

    The result maps each service's name to the names of its volumes on that node. `is_removal` means that the node is
    removed rather than drained. Standalone containers then count too, and so do replicas that only a later request
    would start.
    """
    current = {copy.volume for copy in reader.find(VolumeCopy, node_id=node.id) if copy.state == CURRENT}
    found: dict[str, set[str]] = {}
    for task in dependent_tasks(reader, current, node.id):
        service = reader.get(Service, task.service_id)
        if service is None or service.pending_delete or is_global(service):
            continue
        if not stays_with_volumes(task.spec) and not needs_its_data(service):
            continue
        if is_removal or (not is_standalone(task) and may_run(reader, service, task.slot)):
            found.setdefault(task.service_name, set()).update(current.intersection(local_volumes(task)))
    return found


def _among(dependents: dict[str, set[str]], volumes: set[str]) -> dict[str, set[str]]:
    return {name: own & volumes for name, own in dependents.items() if own & volumes}


def _name(node: Node) -> str:
    return node.description.hostname or node.id


def _describe(dependents: dict[str, set[str]]) -> list[str]:
    return [
        f"{service} (volume {', '.join(sorted(volumes))})" if volumes else service
        for service, volumes in sorted(dependents.items())
    ]


def _refusal(dependents: dict[str, set[str]]) -> str:
    return f"it has the data of {', '.join(_describe(dependents))}"


def _warnings(node: Node, dependents: dict[str, set[str]]) -> list[str]:
    return [f"{service} leaves its data behind on {_name(node)}" for service in _describe(dependents)]
