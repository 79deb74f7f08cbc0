"""Serves `Control.Rebalance`, which spreads the replicas of services evenly over the nodes.

It decides which tasks may move, plans their moves, and queues the moves for the orchestrator.
"""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.authorization.scope import rechecked
from orch_manager.control_loops.orchestrator.rebalance_moves import update_obstacle
from orch_manager.errors import translate_errors
from orch_manager.scheduling.balance import Movable, plan_moves
from orch_manager.scheduling.filters import explain
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_model.access.task_access import is_api_socket
from orch_model.services.constraints import preference_value
from orch_model.services.modes import is_global, is_job, is_standalone
from orch_model.services.rebalance_moves import LEAVING, QUEUED, is_moving
from orch_model.templates.placeholders import slot_name
from orch_model.volumes.drivers import NETWORK_TYPES, file_system_of, stores_data_on_node
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import PlannedMove, RebalanceRequest, RebalanceResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task, TaskMove
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.batching import by_size

#: Bind mounts of these files do not tie a task to its node, because every node has them and they hold no data.
_SYSTEM_FILES: Final = ("/etc/localtime", "/etc/timezone")


async def rebalance(store: Store, request: RebalanceRequest) -> RebalanceResponse:
    """Plans moves that spread replicas evenly over the nodes, and queues them unless it is a dry run.

    If an earlier rebalance is still in progress, its moves are returned and nothing new is queued.

    Raises:
        NotFound: a target is neither a stack nor a service that the caller may see.
    """

    def queue(moves: Sequence[PlannedMove], transaction: Transaction) -> None:
        for each in moves:
            task = transaction.get(Task, each.task_id)
            # The task may have changed since the plan was made.
            if task and task_states.is_serving(task) and not is_moving(task):
                task = transaction.edit(Task, each.task_id)
                task.move.CopyFrom(each.move)
                transaction.update(task)

    def size_bytes(move: PlannedMove) -> int:
        # The minimum keeps a batch within the number of objects that one transaction may stage.
        return max(store.size_of(Task, move.task_id), defaults.BATCH_BYTES // STAGED_OBJECTS)

    with translate_errors("cannot rebalance"):
        await store.read_barrier()
        plan = await in_thread(store, lambda: plan_rebalance(store, _selected(store, request.targets)))
        if request.dry_run or plan.was_in_progress:
            return plan
        for moves in by_size(plan.moves, size_bytes):
            await store.update(rechecked(request, partial(queue, moves)), reason="rebalance")
    return plan


def _selected(reader: StoreReader, targets: Sequence[str]) -> list[Service]:
    found = [] if targets else [service for service in reader.all(Service) if is_visible(reader, service)]
    for target in dict.fromkeys(targets):
        stack = next((each for each in reader.find(Stack, name=target) if is_visible(reader, each)), None)
        found += reader.find(Service, stack_id=stack.id) if stack else [resolve(reader, Service, target)]
    # Only the main service of each pod is selected, because its sidecars move with it.
    main_services = (pod_services(reader, each)[0] for each in found if not each.pending_delete)
    return sorted({each.id: each for each in main_services if not each.pending_delete}.values(), key=name_of)


def plan_rebalance(reader: StoreReader, services: Sequence[Service]) -> RebalanceResponse:
    """Returns the task moves that would rebalance `services`, and why their other tasks cannot move.

    If moves of these services are already queued or in progress, those are returned with `was_in_progress` set.
    """
    plan = RebalanceResponse()
    nodes = NodeSet()
    live = (task for service in services for task in _live(reader, service))
    earlier = [_planned(reader, task, task.move) for task in live if task.move.state in (QUEUED, LEAVING)]
    if earlier:
        return RebalanceResponse(moves=earlier, was_in_progress=True)
    for node in reader.all(Node):
        nodes.put_node(node)
    for task in reader.all(Task):
        nodes.put_task(task, 0)
    movable = []
    for service in services:
        tasks = _live(reader, service)
        if not tasks:
            continue
        group, staying = _partition(reader, service, tasks, nodes)
        for reason, count in sorted(staying.items()):
            plan.staying.add(service_name=name_of(service), count=count, reason=reason)
        if group.tasks:
            movable.append(group)
    counts_before = {node_id: info.by_service.copy() for node_id, info in nodes.infos.items()}
    for task, target_id in plan_moves(movable, nodes):
        target = node_name(reader, target_id)
        here = counts_before[task.node_id][task.service_id]
        there = counts_before[target_id][task.service_id]
        if here > there + 1:
            reason = f"{node_name(reader, task.node_id)} has {here} replicas and {target} has {there}"
        else:
            spread = _differing_preference(task, nodes.infos[task.node_id].node, nodes.infos[target_id].node)
            reason = f"that balances {spread or 'the number of tasks on the nodes'}"
        move = TaskMove(state=QUEUED, node_id=target_id, node_name=target, reason=reason)
        plan.moves.append(_planned(reader, task, move))
    return plan


def _partition(
    reader: StoreReader, service: Service, tasks: list[Task], nodes: NodeSet
) -> tuple[Movable, Counter[str]]:
    """Splits a service's tasks for a rebalance. Returns the movable tasks, and a count of the rest by reason."""
    group = Movable([_example(reader, each) for each in pod_services(reader, service) if not each.pending_delete])
    if obstacle := _pod_obstacle(reader, service):
        return group, Counter({obstacle: len(tasks)})
    # Why each node would reject a task of this service, or "" if the node would accept it.
    rejections = {node_id: group.rejection(info) for node_id, info in nodes.infos.items()}
    counts = Counter(rejections.values())
    staying = Counter[str]()
    for task in tasks:
        elsewhere = counts - Counter([rejections.get(task.node_id, "")])
        no_room = explain(elsewhere) if elsewhere and not elsewhere[""] else ""
        reason = _task_obstacle(task, nodes) or no_room
        if reason:
            staying[reason] += 1
        else:
            group.tasks.append(task)
    return group, staying


def _differing_preference(task: Task, source: Node, target: Node) -> str:
    for preference in task.spec.placement.preferences:
        label = preference.spread_descriptor
        if preference_value(source, label) != preference_value(target, label):
            return label
    return ""


def _live(reader: StoreReader, service: Service) -> list[Task]:
    return list(filter(task_states.should_run, reader.find(Task, service_id=service.id)))


def _example(reader: StoreReader, service: Service) -> Task:
    """Returns a task that represents a service in placement checks: a live task, or else a made-up new one.

    A made-up task is needed because the target node must also be eligible for a sidecar that starts later.
    """
    return next(iter(_live(reader, service)), task_states.new_task(service, 1, task_id=service.id, now_ms=0))


def _planned(reader: StoreReader, task: Task, move: TaskMove) -> PlannedMove:
    planned = PlannedMove(task_id=task.id, task_name=slot_name(task), service_name=task.service_name, move=move)
    planned.from_node_name = node_name(reader, task.node_id)
    return planned


def _pod_obstacle(reader: StoreReader, main: Service) -> str:
    """Returns why a rebalance may not move a service or one of the sidecars in its pod, or an empty string."""
    for member in pod_services(reader, main):
        tasks = _live(reader, member)
        reasons = [service_obstacle(member), *(update_obstacle(member, task) for task in tasks)]
        reasons += ["its data is in an anonymous volume" for task in tasks if task.status.has_anonymous_volume]
        if reason := next(filter(None, reasons), ""):
            return reason if member.id == main.id else f"{name_of(member)} is in its pod, and {reason}"
    return ""


def service_obstacle(service: Service) -> str:
    """Returns why a rebalance may not move any task of a service, or an empty string if it may."""
    if is_job(service):
        return "it is a job"
    if is_global(service):
        return "it is global"
    if is_standalone(service):
        return "it is a standalone container"
    return _replica_obstacle(service)


def _replica_obstacle(service: Service) -> str:
    spec = service.spec.task
    for mount in spec.container.mounts:
        if stores_data_on_node(mount):
            return f"its data is in the local volume {mount.source}"
        is_on_every_node = mount.source in _SYSTEM_FILES or is_api_socket(mount)
        if mount.type == types.MOUNT_TYPE_BIND and not is_on_every_node:
            return f"its data is in the bind mount {mount.source}"
    if any(each.ipv4_address or each.ipv6_address for each in spec.networks):
        return "two tasks cannot share its static address"
    if spec.restart.condition == types.RESTART_CONDITION_NONE:
        return "its restart policy allows no second run"
    if _may_be_exclusive(service.spec):
        return "a replica may be meant never to run twice; if it can, set update_config.order to start-first"
    return ""


def _may_be_exclusive(spec: ServiceSpec) -> bool:
    """Returns whether a spec suggests that two tasks of the same replica must never run at the same time.

    A rebalance leaves such a service alone, because the old and the new task overlap during a move.
    """
    if spec.update.order == types.UPDATE_ORDER_START_FIRST and not spec.inferred.update_order:
        return False
    is_singleton = spec.update.order == types.UPDATE_ORDER_STOP_FIRST and spec.mode.replicated.replicas == 1
    if is_singleton or spec.task.disconnect_grace_ms:
        return True
    written = (file_system_of(mount) for mount in spec.task.container.mounts if not mount.read_only)
    return any(file_system and file_system.type in NETWORK_TYPES for file_system in written)


def _task_obstacle(task: Task, nodes: NodeSet) -> str:
    info = nodes.infos.get(task.node_id)
    is_settled = task_states.is_serving(task) and not task.status.paused and not task.graceful_replacement_since_unix_ms
    if info is None or not is_settled:
        return "it is starting, paused or being replaced"
    reason = task_states.unschedulable_reason(info.node)
    return f"its node is {reason}" if reason else ""
