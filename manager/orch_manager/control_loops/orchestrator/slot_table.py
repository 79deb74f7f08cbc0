"""Groups a service's tasks by slot, and provides the queries that the orchestrator's decision modules share.

A slot is the place of one replica: a number, or the node of a global service. It is filled by successive tasks. A task
is:

- *live* until it is told to stop, even if it has exited or has yet to start;
- *outdated* if a rollout has to replace or resize it;
- *deferred* if it must leave its node, but serves until another task can take over (`graceful_replacement`).

While a rollout is paused or in its canary phase, the slots are divided between the new revision and the stable
revision, and a task is outdated only if it differs from the revision of its own slot.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import filterfalse

from orch_manager.control_loops.orchestrator import graceful_replacement
from orch_manager.control_loops.orchestrator.decisions import (
    ServiceContext,
)
from orch_manager.releases.first_batch import FirstBatch
from orch_manager.releases.revision_choice import (
    Reach,
    is_paused_or_at_canaries,
    new_revision_slots,
    revision_for,
    serving_service,
    shares_slots,
)
from orch_manager.scheduling.filters import Requirements, meets_placement
from orch_manager.state import task_states
from orch_model.services import restart
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import Slot, concurrent_tasks, is_global, slot_of
from orch_model.services.revisions import AnyRevision, belongs_to, is_waiting
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import RestartPolicy


class Slots:
    """The tasks of a service, grouped by slot."""

    def __init__(self, context: ServiceContext) -> None:
        #: The service as it is stored. While its new revision waits, `context.service` is the service without that
        #: revision.
        self.service = context.service
        if is_waiting(self.service):
            context = replace(context, service=serving_service(self.service))
        self.context = context
        self.spec = context.service.spec
        self.spec_version = context.service.spec_version
        #: The eligible nodes of a global service, or None for other modes.
        self.nodes: dict[str, None] | None = None
        self.desired_count = desired_replicas(context.service)
        if is_global(context.service):
            self.nodes = dict.fromkeys(eligible_nodes(context.service, context.nodes))
            self.desired_count = len(self.nodes) + len(context.resting)
        #: The tasks of each slot, including its history.
        self.all: dict[Slot, list[Task]] = {}
        #: The live tasks of each slot. A slot without live tasks is left out.
        self.live: dict[Slot, list[Task]] = {}
        for task in context.tasks:
            slot = slot_of(task)
            self.all.setdefault(slot, []).append(task)
            if task_states.should_run(task):
                self.live.setdefault(slot, []).append(task)
        #: The slots that belong to the new revision while the rollout is paused or in its canary phase. Otherwise None.
        self.new_revision_slots: set[Slot] | None = None
        if is_paused_or_at_canaries(context.service):
            self.new_revision_slots = self._choose_new_revision_slots()

    def _choose_new_revision_slots(self) -> set[Slot]:
        usable: Iterable[Slot] | None = self.nodes
        if usable is None:
            usable = {*self.live, *range(1, self.desired_count + 1)}
        in_sample = filterfalse(self.context.resting.__contains__, usable)
        tasks = {slot: self.all.get(slot, ()) for slot in in_sample}
        return new_revision_slots(self.context.service, tasks, self.desired_count)

    @cached_property
    def _reach(self) -> Reach:
        is_in_first_batch = (
            shares_slots(self.service)
            and not self.context.resting_done  # A slot that is done has already passed the first batch.
            and not self.first_batch(self.context.tasks).has_passed()
        )
        return Reach(self.all, self.new_revision_slots, is_in_first_batch)

    def revision_for(self, slot: Slot) -> AnyRevision | None:
        """Returns the revision that a slot's next task must run, or None if the slot gets no task for now."""
        revision = revision_for(slot, self.service, self._reach)
        if revision is None or revision is self.service:
            return revision
        if isinstance(slot, str) and not is_waiting(self.service):
            node = self.context.nodes.get(slot)
            if node is not None and first_violated(constraints_of(revision.spec.task), node):
                return self.service  # only the new revision of this global service can use the node
        return revision

    def takeover_time_ms(self, task: Task) -> int:
        """Returns the Unix time in ms at which a running new task may displace its slot's outdated task.

        0 means at once. Otherwise the old task stays until the new revision has passed its first batch.
        """
        is_of_new_revision = shares_slots(self.service) and belongs_to(task, self.service)
        if not is_of_new_revision or task.id in self.deferred:
            return 0
        # The rollout is under way, so once one new task has passed, all new tasks may take over.
        if self.new_revision_slots is None:
            return self._first_takeover_ms
        return self.first_batch([task]).takeover_time_ms()

    @cached_property
    def _first_takeover_ms(self) -> int:
        return 0 if self.context.resting_done else self.first_batch(self.context.tasks).takeover_time_ms()

    def first_batch(self, tasks: Iterable[Task]) -> FirstBatch:
        """Returns a `FirstBatch` for these tasks, which tells whether a replica of the new revision works yet."""
        return FirstBatch(self.service, tasks, self.context.sidecar_tasks, self.context.heartbeats)

    def is_stable(self, slot: Slot) -> bool:
        """Returns whether a slot stays on the stable revision while the rollout is paused or in its canary phase."""
        return self.new_revision_slots is not None and self.revision_for(slot) is not self.service

    def spec_version_of(self, slot: Slot) -> int:
        """Returns the `spec_version` of a slot's next task."""
        return (self.revision_for(slot) or self.context.service).spec_version

    def restart_policy(self, slot: Slot) -> RestartPolicy:
        """Returns the restart policy that decides whether a slot's finished task is replaced.

        This is the policy of the slot's revision, not that of the finished task, because a rollout may be meant to
        correct the policy.
        """
        return (self.service.previous.spec if self.is_stable(slot) else self.spec).task.restart

    def name(self, slot: Slot) -> str:
        """Returns a display name, such as "slot 3" or "node worker-1"."""
        if isinstance(slot, int):
            return f"slot {slot}"
        node = self.context.nodes.get(slot)
        hostname = node.description.hostname if node else ""
        return f"node {hostname or slot}"

    def is_outdated(self, task: Task) -> bool:
        """Returns whether a task must be replaced or resized to match the revision that its slot should run."""
        if self.new_revision_slots is not None and self.is_stable(slot_of(task)):
            return task.spec_version != self.context.service.previous.spec_version
        # If its node has refused new limits, only a new task can get them.
        if task.spec_version != self.spec_version or task_states.limits_error(task):
            return True
        return task.id in self.misplaced

    @cached_property
    def misplaced(self) -> set[str]:
        """The IDs of the live tasks that must move, because their node violates the new placement rules.

        This includes tasks that exceed the limit of replicas per node.
        """
        placement = self.spec.task.placement
        live = [task for tasks in self.live.values() for task in tasks]
        changed = [task for task in live if task.spec.placement != placement]
        if not changed:
            return set()
        requirements = Requirements.from_task(Task(spec=self.spec.task))
        remaining = Counter(task.node_id for task in live if task.spec.placement == placement)
        moving = set()
        # If a node has too many tasks, prefer to keep those of the latest revision. The other tasks are outdated
        # anyway.
        for task in sorted(changed, key=lambda task: (task.spec_version != self.spec_version, task.slot, task.id)):
            node = self.context.nodes.get(task.node_id)
            is_full = 0 < placement.max_replicas_per_node <= remaining[task.node_id]
            if node is None or is_full or not meets_placement(requirements, node):
                moving.add(task.id)
            else:
                remaining[task.node_id] += 1
        return moving

    @cached_property
    def deferred(self) -> dict[str, int]:
        """The tasks that must leave their node but keep serving for now, as {task ID: deadline in Unix ms}."""
        return graceful_replacement.evictions_to_defer(self.context, self.all)

    def is_replaceable(self, task: Task) -> bool:
        """Returns whether a live task is due to be replaced, because it is outdated or must leave its node."""
        return task.id in self.deferred or self.is_outdated(task)

    def stopping(self, slot: Slot, shut_down: set[str]) -> list[Task]:
        """Returns the slot's tasks that were told to stop but have not stopped yet, on nodes that are up.

        `shut_down` has the IDs of the tasks that the current reconciliation stops, which are included.
        """
        return [
            task
            for task in self.all.get(slot, ())
            if (not task_states.should_run(task) or task.id in shut_down)
            and not task_states.is_stopped(task)
            and task_states.node_is_up(self.context.nodes.get(task.node_id))
        ]

    def accepts_new_task(self, slot: Slot) -> bool:
        """Returns whether a slot accepts a new task. A global slot on a paused node, for example, does not."""
        return self.nodes is None or slot in self.nodes

    def is_exhausted(self, slot: Slot) -> bool:
        """Returns whether the slot's last task has exited and the restart policy allows no replacement."""
        last = task_states.newest(self.all.get(slot, ()))
        if last is None or slot in self.live:
            return False
        has_exited = last.desired_state == task_states.SHUTDOWN and last.status.state in restart.EXIT_STATES
        if not has_exited or last.spec_version != self.spec_version_of(slot):  # another revision gets its own attempts
            return False
        if self.nodes is None:
            return True  # a replacement would have been created in the same write as the shutdown
        # The task may have exited while its node was unreachable, before the policy was consulted.
        policy = self.restart_policy(slot)
        return not restart.decide_restart(last, self.all[slot], policy, last.status.timestamp_unix_ms).restart


def desired_replicas(service: Service) -> int:
    """Returns the desired task count of a replicated service."""
    if service.pending_delete or service.idle_since_unix_ms:
        return 0
    return concurrent_tasks(service.spec)


def eligible_nodes(service: Service, nodes: Mapping[str, Node]) -> list[str]:
    """Returns the IDs of the nodes that accept tasks and satisfy a global service's constraints."""
    return [] if service.pending_delete else sorted(node.id for node in nodes.values() if is_eligible(service, node))


def is_eligible(service: Service, node: Node) -> bool:
    """Returns whether a node accepts tasks and satisfies a service's constraints."""
    constraints = constraints_of(service.spec.task)
    return not task_states.unschedulable_reason(node) and not first_violated(constraints, node)
