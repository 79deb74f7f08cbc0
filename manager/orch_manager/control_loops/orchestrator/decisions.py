"""The input and the output of the orchestrator's decisions about one service."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orch_manager.releases.first_batch import Heartbeats
from orch_manager.scheduling.eviction import Eviction, eviction_from
from orch_manager.state import task_states
from orch_model.services.modes import Slot, slot_of
from orch_proto.objects_pb2 import Node, Service, Task, TaskMove
from orch_proto.types_pb2 import TaskState


@dataclass(frozen=True, slots=True)
class Create:
    """An action that creates a task."""

    slot: Slot
    reason: str
    desired_state: TaskState.ValueType = task_states.RUNNING
    not_before_ms: int = 0
    restart_count: int = 0
    stop_first_reason: str = ""
    #: Whether the task gets the service's previous (stable) revision instead of its latest revision.
    is_stable: bool = False
    #: The rebalancing move that the task completes, which decides the task's node.
    move: TaskMove | None = None
    target_task_id: str = ""


@dataclass(frozen=True, slots=True)
class SetDesired:
    """An action that changes a task's desired state."""

    task: Task
    desired_state: TaskState.ValueType
    reason: str
    awaits_proxy: bool = False


@dataclass(frozen=True, slots=True)
class SetGracefulReplacement:
    """An action that marks or unmarks a task as running only until its replacement is ready to take over."""

    task: Task
    is_active: bool = True


@dataclass(frozen=True, slots=True)
class SetLimits:
    """An action that applies the service's current resource limits to a running task, without replacing the task."""

    task: Task


@dataclass(frozen=True, slots=True)
class SetPlacement:
    """An action that copies the service's new placement rules into a task whose node already satisfies them."""

    task: Task


@dataclass(frozen=True, slots=True)
class EndPortWait:
    """An action that lets a starting task become ready although its ports are closed."""

    task: Task


@dataclass(frozen=True, slots=True)
class SetMove:
    """An action that sets a task's `move` field, which records its part in rebalancing tasks across nodes."""

    task: Task
    move: TaskMove


@dataclass(frozen=True, slots=True)
class ReplacePod:
    """An action that marks the task of a pod's main service for replacement, because a sidecar needs a new pod.

    An empty `sidecar` withdraws that request.
    """

    task: Task
    sidecar: str


Action = Create | EndPortWait | ReplacePod | SetDesired | SetGracefulReplacement | SetLimits | SetMove | SetPlacement


def slot_of_action(action: Action) -> Slot:
    """Returns the slot that an action changes."""
    return action.slot if isinstance(action, Create) else slot_of(action.task)


@dataclass(slots=True)
class Decisions:
    """The actions to apply now, and when to reconcile again if nothing changes."""

    actions: list[Action] = field(default_factory=list)
    wake_ms: int | None = None

    def wake_at(self, at_ms: int) -> None:
        """Requests another reconciliation no later than `at_ms`."""
        self.wake_ms = at_ms if self.wake_ms is None else min(self.wake_ms, at_ms)

    def stop(self, task: Task, reason: str) -> None:
        """Adds an action that sets a task's desired state to SHUTDOWN."""
        self.actions.append(SetDesired(task, task_states.SHUTDOWN, reason))

    def extend(self, other: Decisions) -> None:
        """Appends the actions of `other`, and keeps the earlier of the two wake-up times."""
        self.actions += other.actions
        if other.wake_ms is not None:
            self.wake_at(other.wake_ms)

    def filled_slots(self) -> set[Slot]:
        """Returns the slots for which these decisions create a task."""
        return {action.slot for action in self.actions if isinstance(action, Create)}

    def for_stable_revision(self) -> Decisions:
        """Returns a copy of these decisions in which every new task gets the service's previous (stable) revision."""
        actions = [replace(action, is_stable=True) if isinstance(action, Create) else action for action in self.actions]
        return Decisions(actions, self.wake_ms)


@dataclass(frozen=True, slots=True)
class ServiceContext:
    """The input to the orchestrator's decisions about one service: the service, its tasks, the nodes and the time."""

    service: Service
    tasks: Sequence[Task]
    nodes: Mapping[str, Node]
    now_ms: int
    #: When this manager became the leader, in Unix milliseconds. Time before that does not count towards a task's
    #: timeouts, because it may be due to clock skew.
    leader_since_ms: int = 0
    #: Whether a memory quota applies. If so, changing the memory limit requires new tasks, because the scheduler
    #: enforces the quota.
    has_memory_quota: bool = False
    #: The slots that need no decision, and that are therefore left out of `tasks` and of a global service's `nodes`
    #: (see `focus`).
    resting: set[Slot] = field(default_factory=set)
    #: How many of the `resting` slots have a task of the current revision that is known to work, or a job's task that
    #: has completed.
    resting_done: int = 0
    #: How many of the `resting` slots have an unfinished task of a job.
    resting_active: int = 0
    #: During the rollout of a pod's main service, the sidecars' tasks of the new revision, by slot.
    sidecar_tasks: Mapping[Slot, Sequence[Task]] = field(default_factory=dict)
    #: The maximum number of empty slots to fill. The next reconciliation fills more.
    most_created: int = sys.maxsize
    #: Takes a node ID, and returns the number of seconds since that node's last heartbeat.
    silence_s: Callable[[str], int] = lambda _node_id: 0
    #: See `Heartbeats.first_batch_age_ms`.
    first_batch_age_ms: Callable[[], int] = lambda: 0

    @property
    def heartbeats(self) -> Heartbeats:
        """The time of each node's last heartbeat."""
        return Heartbeats(self.now_ms, self.silence_s, self.first_batch_age_ms)

    def eviction_of(self, task: Task) -> Eviction:
        """Returns whether one of the service's tasks must leave its node, now or after a grace period."""
        return eviction_from(self.nodes.get(task.node_id), task, self.service, self.now_ms)
