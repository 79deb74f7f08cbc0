"""Places the tasks of a pod on one node that is eligible for them all."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from orch_manager.releases.pods import revision_beside
from orch_manager.scheduling.filters import FILTERS, Requirements
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import Placement, place
from orch_manager.scheduling.volume_affinity import Affinities
from orch_manager.state import task_states
from orch_manager.state.pods import is_open, main_task_of, pod_tasks, running_members
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.volumes.anonymous import with_replica_volumes
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import slot_of
from orch_model.services.pods import sidecar_target
from orch_model.services.revisions import is_waiting, without_new_revision
from orch_model.services.standalone_runs import node_pin
from orch_proto.objects_pb2 import Service, Task


def _vetoes(sidecar: Task, nodes: NodeSet) -> Iterator[tuple[str, str]]:
    """Yields (node ID, reason) for each node that a sidecar cannot use, regardless of its free resources."""
    requirements = Requirements.from_task(sidecar)
    affinities = Affinities(sidecar, nodes)
    needs = affinities.for_task(sidecar).needs
    checks = [check for name, check in FILTERS if name not in ("ready", "resource", "pod")]
    blocked = affinities.blocked if needs else affinities.unfit
    for node_id, info in nodes.infos.items():
        reasons = [check(requirements, info) for check in checks]
        reasons += [f"no data of volume {volume}" for volume, data_nodes in needs if node_id not in data_nodes]
        if reason := next(filter(None, reasons), blocked.get(node_id)):
            yield node_id, f"{reason} for {sidecar.service_name}"


def as_one_task(pod: Sequence[Task]) -> Task:
    """Returns a copy of a pod's main task whose reservations and device requests are those of the whole pod."""
    whole = copy_of(pod[0])
    reserved = whole.spec.resources.reservations
    for sidecar in pod[1:]:
        reserved.generic.extend(sidecar.spec.resources.reservations.generic)
        whole.spec.container.device_requests.extend(sidecar.spec.container.device_requests)
    reserved.nano_cpus = min(sum(task.spec.resources.reservations.nano_cpus for task in pod), 2**63 - 1)
    reserved.memory_bytes = min(sum(task.spec.resources.reservations.memory_bytes for task in pod), 2**63 - 1)
    return whole


def choose_node(pod: Sequence[Task], nodes: NodeSet, now_ms: int) -> Placement:
    """Chooses a node that can run all tasks of a pod, without reserving anything on it.

    The result is a placement of the pod's first (main) task, with an empty `node_id` if no node is suitable.
    """
    for sidecar in pod[1:]:
        if Affinities(sidecar, nodes).for_task(sidecar).lost:
            # The sidecar's volume is lost, and trying to place the sidecar produces the message that says so.
            return _place_as(pod[0], sidecar, nodes, now_ms)
    whole = as_one_task(pod)
    whole.id = f"+{whole.id[1:]}"  # The temporary ID is as long as the real ID, which a hostname template may use.
    vetoes = dict(veto for sidecar in pod[1:] for veto in _vetoes(sidecar, nodes))
    for node_id, reason in vetoes.items():
        nodes.infos[node_id].veto = reason
    try:
        return _place_as(pod[0], whole, nodes, now_ms)
    finally:
        nodes.drop_task(whole.id)
        for node_id in vetoes:
            nodes.infos[node_id].veto = ""


def _place_as(task: Task, placeholder: Task, nodes: NodeSet, now_ms: int) -> Placement:
    placements = place([placeholder], nodes, now_ms).placements
    return replace(placements[0], task=task) if placements else Placement(task, "", "its service has a reconcile error")


def _place_on(task: Task, node_id: str, nodes: NodeSet, now_ms: int) -> Placement:
    pinned = copy_of(task)
    pinned.node_id = node_id
    pinned.spec.placement.constraints.append(node_pin(node_id))
    return _place_as(task, pinned, nodes, now_ms)


def place_pod(pod: Sequence[Task], nodes: NodeSet, now_ms: int) -> list[Placement]:
    """Places all the tasks of a pod on one node, or none of them. The main task comes first in `pod`."""
    chosen = choose_node(pod, nodes, now_ms)
    if chosen.node_id:
        return [_place_on(task, chosen.node_id, nodes, now_ms) for task in pod]
    reason = f"{chosen.reason}, for the whole pod"
    return [replace(chosen, reason=reason)] + [
        replace(chosen, task=task, reason=reason, blocked_by_old_task=False) for task in pod[1:]
    ]


def split_pods(reader: StoreReader, tasks: Sequence[Task]) -> tuple[list[Task], list[Task]]:
    """Splits pending tasks into (tasks outside pods, tasks in pods).

    The second list also gets the other pending tasks of each of those pods, so that a pod is placed as a whole.
    """
    services = filter(None, (reader.get(Service, key) for key in {task.service_id for task in tasks}))
    main_service_ids = {service.id for service in services if len(running_members(reader, service)) > 1}
    alone = []
    members = dict[str, Task]()
    for task in tasks:
        is_main = task.service_id in main_service_ids and is_open(task)
        if not is_main and not sidecar_target(task.spec):
            alone.append(task)
        elif task.id not in members:
            mates = (mate for mate in pod_tasks(reader, task) if mate.status.state == task_states.PENDING)
            members |= {mate.id: mate for mate in (*filter(task_states.should_run, mates), task)}
    return alone, list(members.values())


def place_pods(reader: StoreReader, tasks: Sequence[Task], nodes: NodeSet, now_ms: int) -> list[Placement]:
    """Chooses nodes for pending tasks that belong to pods, keeping the tasks of each pod on one node."""
    pods: dict[str, dict[str, Task]] = {}
    for task in tasks:
        pods.setdefault(main_task_of(reader, task).id, {})[task.id] = task
    results = (attempt(next(iter(pod.values())), _place_members, reader, pod, nodes, now_ms) for pod in pods.values())
    return [placement for result in results for placement in result or ()]


def _assemble(reader: StoreReader, pending: Mapping[str, Task], now_ms: int) -> tuple[list[Task], str]:
    """Returns the tasks of the pod that the `pending` tasks belong to, and a member that the pod must wait for.

    The main task comes first, and a sidecar that has no task yet is represented by a placeholder. The member's name is
    "" if the pod need not wait.
    """
    main, *others = pod_tasks(reader, next(iter(pending.values())))
    pod = [main]
    service = reader.get(Service, main.service_id)
    if service is None:
        return pod, "its main service"
    has_main = is_open(main) and not sidecar_target(main.spec)
    missing = "" if has_main else "its main service"
    live = {task.service_name: task for task in (main, *others) if task_states.should_run(task)}
    members = {main.service_name: main}
    for sidecar in running_members(reader, service)[1:]:
        name = sidecar.spec.annotations.name
        task = live.get(name) or _placeholder_task(reader, sidecar, members, now_ms)
        if task is None:
            continue
        pod.append(task)
        members[name] = task
        waits = is_waiting(sidecar) and task.spec.pod_revision == sidecar.spec.task.pod_revision
        is_blocked = sidecar.pending_delete or waits or sidecar.reconcile_error or sidecar_target(task.spec) not in live
        lags_behind = main.id in pending and task.id not in pending
        if lags_behind and not is_blocked:  # a blocked sidecar joins the pod later
            missing = name
    return pod, missing


def _place_members(reader: StoreReader, pending: Mapping[str, Task], nodes: NodeSet, now_ms: int) -> list[Placement]:
    """Places the pending tasks of one pod: on the main task's node if it has one, and otherwise all together."""
    pod, missing = _assemble(reader, pending, now_ms)
    main = pod[0]
    if not missing and main.status.state >= task_states.ASSIGNED:
        return [_join(task, pod, nodes, now_ms) for task in pending.values()]
    if missing or main.id not in pending:
        reason = f"waiting for {missing or main.service_name}, which is in its pod"
        return [Placement(task, "", reason, awaits_stop=True) for task in pending.values()]
    placements = place_pod(pod, nodes, now_ms)
    for placeholder in (task for task in pod if task.id not in pending):
        nodes.drop_task(placeholder.id)
    if not placements[0].node_id and _fits_without_old_pod(reader, pod, nodes, now_ms):
        placements = [replace(item, awaits_stop=True, blocked_by_old_task=item.task is main) for item in placements]
    return [placement for placement in placements if placement.task.id in pending]


def _placeholder_task(reader: StoreReader, sidecar: Service, members: Mapping[str, Task], now_ms: int) -> Task | None:
    """Returns a placeholder for the task that a sidecar will get in a pod, or None if it will get none.

    The scheduler includes the placeholder, because the pod's node must also be eligible for a sidecar that starts
    later.
    """
    target = members.get(sidecar_target(sidecar.spec.task)) or members.get(sidecar_target(sidecar.previous.spec.task))
    if target is None or sidecar.pending_delete:
        return None
    revision = revision_beside(target, sidecar)
    if revision is None:
        return None
    service = sidecar if revision is sidecar else without_new_revision(sidecar)
    task = task_states.new_task(service, slot_of(target), task_id=sidecar.id, now_ms=now_ms)
    return with_replica_volumes(reader, task, now_ms)


def _join(task: Task, pod: Sequence[Task], nodes: NodeSet, now_ms: int) -> Placement:
    """Places a sidecar's task on the node where its pod already runs.

    If the pod with this sidecar fits only on another node, the result has `blocked_by_old_task` set, which makes the
    orchestrator replace the pod.
    """
    placement = _place_on(task, pod[0].node_id, nodes, now_ms)
    if placement.node_id or placement.awaits_stop or not task.slot:
        return placement
    moved = copy_of(pod[0])
    moved.ClearField("node_id")
    if choose_node([moved, *pod[1:]], nodes, now_ms).node_id in ("", pod[0].node_id):
        return replace(placement, reason=f"{placement.reason}, beside {pod[0].service_name}")
    return Placement(
        task, "", "its pod moves to a node that is eligible for it", awaits_stop=True, blocked_by_old_task=True
    )


def _fits_without_old_pod(reader: StoreReader, pod: Sequence[Task], nodes: NodeSet, now_ms: int) -> bool:
    """Returns whether a pod's start-first replacement would find a node if the old pod were stopped."""
    in_slot = reader.find(Task, slot=(pod[0].service_id, slot_of(pod[0])))
    old = [mate for task in in_slot if task.graceful_replacement_since_unix_ms for mate in pod_tasks(reader, task)]
    for task in old:
        nodes.drop_task(task.id)
    try:
        return bool(old and choose_node(pod, nodes, now_ms).node_id)
    finally:
        for task in old:
            nodes.put_task(task, now_ms)
