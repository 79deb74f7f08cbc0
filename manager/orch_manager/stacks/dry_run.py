"""Simulates a deploy to predict on which nodes its tasks will run.

It uses the real orchestrator's decisions and the real scheduler's placement, and assumes that every task starts once it
has a node.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Final, override

from orch_manager.control_loops.orchestrator import jobs, rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import Create, ServiceContext, SetDesired
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.releases.pods import steered_service
from orch_manager.scheduling.filters import Requirements, explain, first_rejection
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import Placement, place
from orch_manager.scheduling.pods import choose_node, place_pod
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.anonymous import with_replica_volumes
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_model.network import features
from orch_model.services import effects
from orch_model.services.canary import has_canary
from orch_model.services.job_completions import current_run
from orch_model.services.modes import Slot, is_job, is_stopped, slot_of
from orch_model.services.releases import effective_config, is_leaving
from orch_model.services.rollouts import copy_update, has_paused_update, set_wait
from orch_proto.control_pb2 import LeavingTask, PlacementPlan
from orch_proto.objects_pb2 import Network, Node, Service, Task, VolumeCopy

_MOST_LEAVING: Final = 100


def service_context(reader: StoreReader, service: Service, nodes: Mapping[str, Node], now_ms: int) -> ServiceContext:
    """Returns the orchestrator's input for a service, as if the service's dependencies were already ready."""
    ready = copy_of(service)
    set_wait(ready, None)
    return ServiceContext(ready, reader.find(Task, service_id=service.id), nodes, now_ms)


def _new_task(reader: StoreReader, service: Service, slot: Slot, now_ms: int) -> Task:
    """Returns a simulated new task for a slot, with the ports and networks that the allocator would fill in.

    The scheduler reads those fields.
    """
    task = task_states.new_task(service, slot, task_id=f"{service.id}-{slot}", now_ms=now_ms)
    task.endpoint.ports.extend(service.spec.endpoint.ports)
    for attachment in task.spec.networks:
        if network := reader.get(Network, attachment.target):
            task.networks.add(network_id=network.id, needs=features.required_features(network.spec))
    return with_replica_volumes(reader, task, now_ms)


def _at_pace_of_pod(reader: StoreReader, service: Service) -> Service:
    """Returns a copy of a sidecar with the update status and the rollout and canary settings of its main service.

    The plan then replaces as many of the sidecar's tasks as of the main service's. Any other service is returned
    unchanged.
    """
    main = steered_service(reader, service)
    if main.id == service.id:
        return service
    view = copy_of(service)
    copy_update(main, view)
    for path in ("spec.update", "spec.rollback", "spec.canary"):
        effects.copy_field(main, view, path)
    return view


class _Rollout:
    """The simulated rollout of one service: the tasks that it has yet to create, replace and place."""

    def __init__(self, context: ServiceContext, nodes: NodeSet, reader: StoreReader) -> None:
        self._context = context
        self._nodes = nodes
        self._reader = reader
        self._config = effective_config(context.service)
        self._plan = PlacementPlan(service_name=context.service.spec.annotations.name)
        self._plan.stops_at_canary = has_canary(context.service)
        self._slots = Slots(context)
        decide = jobs.decide if is_job(context.service) else slots.decide
        actions = decide(context).actions
        stopped = {
            action.task.id
            for action in actions
            if isinstance(action, SetDesired) and action.desired_state > task_states.RUNNING
        }
        # The orchestrator stops these tasks a little later, so the simulation frees their nodes too.
        stopped.update(self._slots.deferred)
        for task_id in stopped:
            nodes.drop_task(task_id)
        #: Tasks that need a node, by slot.
        self._pending = {action.slot: self._new_task(action.slot) for action in actions if isinstance(action, Create)}
        for slot, live in self._slots.live.items():
            if all(task.id in self._slots.deferred for task in live):
                self._pending[slot] = self._new_task(slot)
        self._leaving: dict[Slot, LeavingTask] = {}
        #: Tasks that the update replaces, by slot.
        self._old: dict[Slot, list[Task]] = {}
        outdated = self._survey_slots(stopped)
        if has_paused_update(context.service):
            outdated = []
        self._queue = deque(rolling_update.in_update_order(self._slots, outdated))
        self._plan.replaced = len(outdated)

    def _survey_slots(self, stopped: set[str]) -> list[Slot]:
        """Records which of the service's slots lose their tasks, and which still need a node.

        `stopped` has the IDs of the tasks that the orchestrator would stop. Returns the slots whose tasks the rolling
        update must replace.
        """
        outdated = []
        for slot, live in self._slots.live.items():
            left = [task for task in live if task.id not in stopped]
            if not left:
                self._note_leaving(slot, live[0])
            self._old[slot] = [task for task in left if rolling_update.needs_replacement(self._slots, task)]
            current = [task for task in left if task not in self._old[slot]]
            if current and current[0].status.state < task_states.ASSIGNED:
                self._pending[slot] = self._new_task(slot)
                self._make_way(slot)
            is_outdated = left and not current and slot not in self._pending
            if is_outdated and self._slots.accepts_new_task(slot):
                outdated.append(slot)
        return outdated

    def _note_leaving(self, slot: Slot, task: Task) -> None:
        is_replaced = slot in self._pending
        if not is_replaced:
            self._plan.stopped += 1
        if len(self._leaving) < _MOST_LEAVING:
            node = self._context.nodes.get(task.node_id, Node()).description.hostname
            self._leaving[slot] = self._plan.leaving.add(slot=task.slot, node=node, is_replaced=is_replaced)

    def _new_task(self, slot: Slot) -> Task:
        return _new_task(self._reader, self._context.service, slot, self._context.now_ms)

    def _stop_old(self, slot: Slot) -> None:
        for task in self._old.pop(slot, ()):
            self._nodes.drop_task(task.id)

    def _make_way(self, slot: Slot) -> None:
        """Simulates what happens to a slot's old tasks when their replacement is created.

        With stop-first they free their nodes. With start-first they keep running, and are marked as being replaced.
        """
        if not rolling_update.starts_first(self._config, self._old[slot]):
            self._stop_old(slot)
        for task in map(copy_of, self._old.get(slot, ())):
            task.graceful_replacement_since_unix_ms = self._context.now_ms
            self._nodes.put_task(task, self._context.now_ms)

    def start_batch(self) -> list[Task]:
        """Starts the next batch of the simulated rolling update. Returns all tasks that need a node."""
        batch = rolling_update.batch_size(self._config, outdated=len(self._queue), in_flight=len(self._pending))
        for _ in range(batch):
            slot = self._queue.popleft()
            self._make_way(slot)
            self._pending[slot] = self._new_task(slot)
        self._plan.explanation = ""
        return list(self._pending.values())

    def record(self, placement: Placement) -> bool:
        """Records the scheduler's decision for a pending task. Returns whether the rollout has advanced."""
        if placement.blocked_by_old_task and self._old.get(slot_of(placement.task)):
            self._plan.stop_first_reason = self._plan.stop_first_reason or placement.reason
            self._stop_old(slot_of(placement.task))
            return True
        if not placement.node_id:
            self._plan.explanation = self._plan.explanation or placement.reason
            return False
        node = self._nodes.infos[placement.node_id].node
        self._plan.by_node[node.description.hostname or node.id] += 1
        self._plan.placed += 1
        if leaving := self._leaving.get(slot_of(placement.task)):
            leaving.new_node = node.description.hostname or node.id
        del self._pending[slot_of(placement.task)]
        self._stop_old(slot_of(placement.task))
        return True

    def result(self) -> PlacementPlan:
        """Returns the service's placement plan. Slots that are queued behind a stalled batch count as unplaced."""
        self._plan.unplaced = len(self._pending) + len(self._queue)
        if self._slots.nodes == {}:  # This is a global service for which no node is eligible.
            requirements = Requirements.from_task(self._new_task(1))
            self._plan.explanation = explain(
                Counter(first_rejection(requirements, info).reason for info in self._nodes.infos.values())
            )
        return self._plan


class _JobRollout(_Rollout):
    """The simulated run of a job. Each batch of tasks completes and frees its resources before the next starts."""

    def __init__(self, context: ServiceContext, nodes: NodeSet, reader: StoreReader) -> None:
        super().__init__(context, nodes, reader)
        due = jobs.due_slots(context, current_run(context.service, context.tasks))
        self._queue = deque(slot for slot in due if slot not in self._pending)
        self._batch = list(context.tasks)

    @override
    def start_batch(self) -> list[Task]:
        """Completes the job's previous batch of tasks and starts the next. Returns all tasks that need a node."""
        for task in self._batch:
            self._nodes.drop_task(task.id)
        while self._queue and len(self._pending) < self._slots.desired_count:
            slot = self._queue.popleft()
            self._pending[slot] = self._new_task(slot)
        self._plan.explanation = ""
        self._batch = list(self._pending.values())
        return self._batch


class DryRun:
    """Simulates the rollouts of a deploy, to predict which nodes get its tasks and which tasks find no node.

    Args:
        reader: the state before the deploy.
        written: the objects that the deploy creates or updates.
        service_ids: the services to simulate, changed or not, in the order of the deploy.
        now_ms: Unix time.
    """

    def __init__(
        self, reader: StoreReader, written: Sequence[StoreObject], service_ids: Sequence[str], now_ms: int
    ) -> None:
        self._now_ms = now_ms
        self._nodes = nodes = NodeSet()
        nodes_by_id = {node.id: node for node in reader.all(Node)}
        for node in nodes_by_id.values():
            nodes.put_node(node)
        for copy in reader.all(VolumeCopy):
            nodes.volumes.put_copy(copy)
        services = {item.id: item for item in (*reader.all(Service), *written) if isinstance(item, Service)}
        for service in services.values():
            nodes.volumes.put_service(service.id, service)
        for task in reader.all(Task):
            # Stopping tasks are left out, because they are about to free their resources.
            if task_states.should_run(task) or task_states.is_terminal(task):
                nodes.put_task(task, now_ms)
        self._after = after = PendingState(reader)
        for item in written:
            after.set(type(item), item.id, item)
        nodes.volumes.read_policies_from(after)
        pods = ([mate for mate in pod_services(after, services[key]) if not is_leaving(mate)] for key in service_ids)
        #: The members of each simulated pod, by the ID of each member. Services outside a pod have no entry.
        self._pods = {mate.id: pod for pod in pods if len(pod) > 1 for mate in pod}
        #: The IDs of the pod members' existing tasks, by service ID and slot.
        self._old_ids: defaultdict[tuple[str, Slot], list[str]] = defaultdict(list)
        for service_id in self._pods:
            for task in reader.find(Task, service_id=service_id):
                self._old_ids[task.service_id, slot_of(task)].append(task.id)
        #: After `plans`, the placement of each service's first new task that found a node, by service ID. If none
        #: did, it is the last attempt. A service without new tasks has no entry.
        self.first_placements: dict[str, Placement] = {}
        self._rollouts: dict[str, _Rollout] = {}
        for service_id in service_ids:
            service = services[service_id]
            context = service_context(reader, _at_pace_of_pod(after, service), nodes_by_id, now_ms)
            if service.pending_delete or service.rollout.is_skipped or is_stopped(service):
                for task in context.tasks:
                    nodes.drop_task(task.id)
            else:
                rollout = _JobRollout if is_job(service) else _Rollout
                self._rollouts[service.id] = rollout(slots.without_stable_tasks(context), nodes, after)

    def _run(self) -> None:
        active = list(self._rollouts)
        while True:
            pending = [task for service_id in active for task in self._rollouts[service_id].start_batch()]
            placements = self._place_pods([task for task in pending if task.service_id in self._pods])
            alone = [task for task in pending if task.service_id not in self._pods]
            placements += place(alone, self._nodes, self._now_ms).placements
            moving = set()
            for placement in placements:
                earlier = self.first_placements.get(placement.task.service_id)
                if earlier is None or not earlier.node_id:
                    self.first_placements[placement.task.service_id] = placement
                if self._rollouts[placement.task.service_id].record(placement):
                    moving.add(placement.task.service_id)
            if not moving and len(active) == len(self._rollouts):
                return
            # Retry stalled services after the others finish, because resources may have been freed.
            active = [service_id for service_id in active if service_id in moving] or list(self._rollouts)

    def _place_pods(self, pending: Sequence[Task]) -> list[Placement]:
        """Simulates replacing the whole pod of each pending task, and returns the placements of the pending tasks."""
        placed: dict[str, Placement] = {}
        for task in pending:
            if task.id in placed:
                continue  # The task was already placed with another member of its pod.
            members = self._pods[task.service_id]
            slot = slot_of(task)
            pod = [_new_task(self._after, member, slot, self._now_ms) for member in members]
            for new in pod:
                for task_id in (new.id, *self._old_ids[new.service_id, slot]):
                    self._nodes.drop_task(task_id)
            placed |= {placement.task.id: placement for placement in place_pod(pod, self._nodes, self._now_ms)}
        return [placed[task.id] for task in pending]

    def place_one_task(self, service: Service) -> Placement:
        """Returns where a task of a service would run in place of its current ones, even if the deploy starts none."""
        for task in self._after.find(Task, service_id=service.id):
            self._nodes.drop_task(task.id)
        return choose_node([_new_task(self._after, service, 1, self._now_ms)], self._nodes, self._now_ms)

    def plans(self) -> list[PlacementPlan]:
        """Runs the simulation. Returns a placement plan for each service whose tasks change or lack a node."""
        self._run()
        plans = [rollout.result() for rollout in self._rollouts.values()]
        return [plan for plan in plans if plan.placed or plan.stopped or plan.explanation]
