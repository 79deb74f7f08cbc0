"""Serves `Control.Rebalance`: decides which tasks may move, plans their moves, and queues them for the orchestrator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

from orch_manager.api.threads import in_thread
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.authorization.scope import rechecked
from orch_manager.control_loops.orchestrator.moves import update_obstacle
from orch_manager.control_loops.scheduler.balance import Movable, plan_moves
from orch_manager.control_loops.scheduler.filters import explain
from orch_manager.control_loops.scheduler.nodes import NodeSet
from orch_manager.errors import translate_errors
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.volume_copies import node_name
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_model.access.task_access import is_api_socket
from orch_model.services.constraints import preference_value
from orch_model.services.modes import is_global, is_job, is_standalone
from orch_model.services.moves import LEAVING, QUEUED, is_moving
from orch_model.templates.placeholders import slot_name
from orch_model.volumes.drivers import NETWORK_TYPES, file_system_of, stores_data_on_node
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import PlannedMove, RebalanceRequest, RebalanceResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task, TaskMove
from orch_rpc.batching import by_size

#: Every node has these, and they hold no data.
_SYSTEM_FILES: Final = ("/etc/localtime", "/etc/timezone")


async def rebalance(store: Store, request: RebalanceRequest) -> RebalanceResponse:
    """Plans a rebalance and, unless it is a dry run, starts it.

    Raises:
        NotFound: a target is neither a stack nor a service that the caller may see.
    """

    def queue(moves: Sequence[PlannedMove], transaction: Transaction) -> None:
        for each in moves:
            if (task := transaction.get(Task, each.task_id)) and task_states.is_serving(task) and not is_moving(task):
                task = transaction.edit(Task, each.task_id)
                task.move.CopyFrom(each.move)
                transaction.update(task)

    def size_bytes(move: PlannedMove) -> int:
        return max(store.size_of(Task, move.task_id), defaults.BATCH_BYTES // STAGED_OBJECTS)

    with translate_errors("cannot rebalance"):
        await store.read_barrier()
        plan = await in_thread(store, lambda: plan_rebalance(store, _selected(store, request.targets)))
        for moves in () if request.dry_run or plan.was_in_progress else by_size(plan.moves, size_bytes):
            await store.update(rechecked(request, partial(queue, moves)), reason="rebalance")
    return plan


def _selected(reader: StoreReader, targets: Sequence[str]) -> list[Service]:
    found = [] if targets else [service for service in reader.all(Service) if is_visible(reader, service)]
    for target in dict.fromkeys(targets):
        stack = next((each for each in reader.find(Stack, name=target) if is_visible(reader, each)), None)
        found += reader.find(Service, stack_id=stack.id) if stack else [resolve(reader, Service, target)]
    owners = (pod_services(reader, each)[0] for each in found if not each.pending_delete)  # sharers follow them
    return sorted({each.id: each for each in owners if not each.pending_delete}.values(), key=name_of)


def plan_rebalance(reader: StoreReader, services: Sequence[Service]) -> RebalanceResponse:
    """Returns the moves that even out some services, and why their other tasks cannot move."""
    plan, nodes = RebalanceResponse(), NodeSet()
    live = (task for service in services for task in _live(reader, service))
    if earlier := [_planned(reader, task, task.move) for task in live if task.move.state in (QUEUED, LEAVING)]:
        return RebalanceResponse(moves=earlier, was_in_progress=True)
    for node in reader.all(Node):
        nodes.put_node(node)
    for task in reader.all(Task):
        nodes.put_task(task, 0)
    movable = []
    for service in services:
        if not (tasks := _live(reader, service)):
            continue
        group = Movable([_example(reader, each) for each in pod_services(reader, service) if not each.pending_delete])
        shared = _pod_obstacle(reader, service)
        refusals = {} if shared else {key: group.rejection(info) for key, info in nodes.infos.items()}
        counts, staying = Counter(refusals.values()), Counter[str]()
        for task in tasks:
            others = counts - Counter([refusals.get(task.node_id, "")])
            no_room = explain(others) if others and not others[""] else ""
            if reason := shared or _task_obstacle(task, nodes) or no_room:
                staying[reason] += 1
            else:
                group.tasks.append(task)
        for reason, count in sorted(staying.items()):
            plan.staying.add(service_name=name_of(service), count=count, reason=reason)
        movable += [group] if group.tasks else []
    before = {key: info.by_service.copy() for key, info in nodes.infos.items()}
    for task, node_id in plan_moves(movable, nodes):
        source, target = (node_name(reader, key) for key in (task.node_id, node_id))
        here, there = (before[key][task.service_id] for key in (task.node_id, node_id))
        pair = [nodes.infos[key].node for key in (task.node_id, node_id)]
        labels = (each.spread_descriptor for each in task.spec.placement.preferences)
        spread = next((each for each in labels if len({preference_value(node, each) for node in pair}) > 1), "")
        reason = f"{source} has {here} replicas and {target} has {there}"
        reason = reason if here > there + 1 else f"that evens out {spread or 'the number of tasks on the nodes'}"
        move = TaskMove(state=QUEUED, node_id=node_id, node_name=target, reason=reason)
        plan.moves.append(_planned(reader, task, move))
    return plan


def _live(reader: StoreReader, service: Service) -> list[Task]:
    return list(filter(task_states.should_run, reader.find(Task, service_id=service.id)))


def _example(reader: StoreReader, service: Service) -> Task:
    """Returns a live task, or a stand-in: a node must also suit a sharer that starts later."""
    return next(iter(_live(reader, service)), task_states.new_task(service, 1, task_id=service.id, now_ms=0))


def _planned(reader: StoreReader, task: Task, move: TaskMove) -> PlannedMove:
    planned = PlannedMove(task_id=task.id, task_name=slot_name(task), service_name=task.service_name, move=move)
    planned.from_node_name = node_name(reader, task.node_id)
    return planned


def _pod_obstacle(reader: StoreReader, owner: Service) -> str:
    """Returns why a service, or one that shares its network, must stay where it is."""
    for member in pod_services(reader, owner):
        tasks = _live(reader, member)
        reasons = [service_obstacle(member), *(update_obstacle(member, task) for task in tasks)]
        reasons += ["its data is in an anonymous volume" for task in tasks if task.status.has_anonymous_volume]
        if reason := next(filter(None, reasons), ""):
            return reason if member.id == owner.id else f"{name_of(member)} is in its pod, and {reason}"
    return ""


def service_obstacle(service: Service) -> str:
    """Returns why no task of a service may move, or an empty string."""
    spec, order = service.spec.task, service.spec.update.order
    if is_standalone(service) or is_job(service) or is_global(service):
        kind = "a job" if is_job(service) else "global" if is_global(service) else "a standalone container"
        return f"it is {kind}"
    is_exclusive = bool(spec.disconnect_grace_ms)
    is_exclusive |= order == types.UPDATE_ORDER_STOP_FIRST and service.spec.mode.replicated.replicas == 1
    for mount in spec.container.mounts:
        if stores_data_on_node(mount):
            return f"its data is in the local volume {mount.source}"
        if mount.type == types.MOUNT_TYPE_BIND and mount.source not in _SYSTEM_FILES and not is_api_socket(mount):
            return f"its data is in the bind mount {mount.source}"
        is_exclusive |= not mount.read_only and getattr(file_system_of(mount), "type", "") in NETWORK_TYPES
    if any(each.ipv4_address or each.ipv6_address for each in spec.networks):
        return "two tasks cannot share its static address"
    if spec.restart.condition == types.RESTART_CONDITION_NONE:
        return "its restart policy allows no second run"
    reason = "a replica may be meant never to run twice; if it can, set update_config.order to start-first"
    return reason if is_exclusive and order != types.UPDATE_ORDER_START_FIRST else ""


def _task_obstacle(task: Task, nodes: NodeSet) -> str:
    info = nodes.infos.get(task.node_id)
    if info is None or not task_states.is_serving(task) or task.status.paused or task.handover_since_unix_ms:
        return "it is starting, paused or being replaced"
    return f"its node is {reason}" if (reason := task_states.unschedulable_reason(info.node)) else ""
