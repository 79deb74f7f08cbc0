"""Derives the cluster's events from committed store transactions.

The result depends only on the replicated log, so all managers derive the same events.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from orch_manager.events.backups import backup_events
from orch_manager.events.swarm import swarm_events
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.state.owners import owner_of
from orch_manager.state.queries import labels_of, name_of
from orch_manager.state.volumes.copies import DIVERGED, LOST, REPLACED
from orch_manager.store.changes import Committed, Event
from orch_manager.store.schema import API_KINDS, SCHEMA, StoreObject
from orch_model.access.teams import name_owner
from orch_model.backups.times import backup_time
from orch_model.events import COPY_ORPHANED, FAILED_OVER, RELEASE_ATTRIBUTE, event_labels, failure_text
from orch_model.job_runs import describe_run, outcome_word
from orch_model.nodes import node_availability, node_problems, node_role, node_status
from orch_model.reconcile_errors import RECONCILE_ERROR_ACTION, RECONCILE_ERROR_CLEARED_ACTION
from orch_model.request_limits.kinds import as_duration
from orch_model.services import effects, rebalance_moves
from orch_model.services.autoscale import was_autoscaled
from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.modes import is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.pods import replacement_reason, sidecar_target
from orch_model.services.releases import request_failure
from orch_model.services.rollouts import update_state
from orch_model.status.request_problems import describe_failure
from orch_model.status.route_problems import failure_summary
from orch_model.volumes.copies import must_keep
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent, EventLevel
from orch_proto.objects_pb2 import (
    CertificateStatus,
    Cluster,
    Node,
    Service,
    Stack,
    StoreChanges,
    Task,
    Volume,
    VolumeCopy,
    VolumeStandby,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_support import loggers
from orch_support.text import first_few

_log = loggers.get("events")
DETAIL: Final = control.EVENT_LEVEL_DETAIL
CHANGE: Final = control.EVENT_LEVEL_CHANGE
SUCCESS: Final = control.EVENT_LEVEL_SUCCESS
WARNING: Final = control.EVENT_LEVEL_WARNING
FAILURE: Final = control.EVENT_LEVEL_FAILURE
#: An event's position is the index of its log entry, followed by its number within the entry in this many bits.
_NUMBER_BITS: Final = 20
#: A scheduled job run that starts later than this after its due time was queued, or makes up for a missed run.
_ON_TIME_MS: Final = 60_000


class _Fact(NamedTuple):
    """The level, action and reason of one event, before the details of its object are added."""

    level: EventLevel.ValueType
    action: str
    reason: str = ""


_UPDATES: Final = {
    types.UPDATE_STATE_UPDATING: (CHANGE, "update resumed"),
    types.UPDATE_STATE_PAUSED: (FAILURE, "update paused"),
    types.UPDATE_STATE_COMPLETED: (SUCCESS, "update completed"),
    types.UPDATE_STATE_ROLLBACK_STARTED: (FAILURE, "rollback started"),
    types.UPDATE_STATE_ROLLBACK_PAUSED: (FAILURE, "rollback paused"),
    types.UPDATE_STATE_ROLLBACK_COMPLETED: (SUCCESS, "rollback completed"),
}
_FAILURES: Final = {
    objects.CAUSE_CRASH_LOOP: "its tasks keep failing",
    objects.CAUSE_NOT_RESTARTED: "a task failed, and its restart policy allows no more attempts",
    objects.CAUSE_OVERDUE: "a task did not start in time",
}
_PHASES: Final = {
    objects.ROLLOUT_PHASE_SUCCEEDED: (SUCCESS, "succeeded"),
    objects.ROLLOUT_PHASE_FAILED: (FAILURE, "failed"),
    objects.ROLLOUT_PHASE_PAUSED: (WARNING, "paused"),
    objects.ROLLOUT_PHASE_ROLLED_BACK: (FAILURE, "rolled back"),
}
#: Task states that get no event, because they say nothing that the next state does not.
_PASSING_STATES: Final = (types.TASK_STATE_ACCEPTED, task_states.READY)
_AVAILABILITIES: Final = {"active": "activated", "pause": "paused", "drain": "drained"}
_REACHABILITIES: Final = {objects.REACHABILITY_REACHABLE, objects.REACHABILITY_UNREACHABLE}


def last_position(index: int) -> int:
    """Returns the highest event position of log entry `index`. Events of later entries have higher positions."""
    return ((index + 1) << _NUMBER_BITS) - 1


def _raises_schema_version(change: Event) -> bool:
    old, new = change.old, change.new
    return isinstance(old, Cluster) and isinstance(new, Cluster) and new.schema_version > old.schema_version


class EventDeriver:
    """Derives cluster events from consecutive entries of the replicated log.

    It tracks the cluster, nodes, stacks and services, to name them in events. `known` has those objects as they were
    before the first entry.
    """

    def __init__(self, known: Iterable[StoreObject] = ()) -> None:
        self._known = {item.id: item for item in known}
        self._cluster = next((item for item in self._known.values() if isinstance(item, Cluster)), Cluster())

    def advance(self, transactions: Iterable[Committed]) -> None:
        """Updates the tracked cluster, nodes, stacks and services from transactions, without deriving events."""
        for _, changes in transactions:
            for change in changes:
                if change.new is None:
                    self._known.pop(change.object_id, None)
                elif isinstance(change.new, Cluster):
                    self._cluster = change.new
                elif change.kind in (Node, Stack, Service):
                    self._known[change.object_id] = change.new

    def derive(self, index: int, transactions: Iterable[Committed]) -> list[ClusterEvent]:
        """Returns the events for the transactions of log entry `index`, numbered with their positions.

        If an object's events cannot be derived, the error is logged and those events are skipped.
        """
        events: list[ClusterEvent] = []
        repeated: set[tuple[str, str, str]] = set()
        for transaction, changes in transactions:
            others = [change for change in changes if change.kind is not Task]
            # Apply deletions only afterwards, so that deleted objects still have a name in the transaction's events.
            self.advance([(transaction, [change for change in others if change.new is not None])])
            stacks_first = sorted(changes, key=lambda change: change.kind is not Stack) if others else changes
            if any(map(_raises_schema_version, others)):  # a schema migration changes the form of objects, not facts
                stacks_first = [change for change in others if change.kind is Cluster]
            for change in stacks_first:
                try:
                    events += self._events_of(transaction, change)
                    events += backup_events(self._cluster, transaction, change)
                except Exception as error:  # skip the object, since every manager would fail on it
                    _log.exception("event.dropped", error)
            self.advance([(transaction, [change for change in others if change.new is None])])
        for position, event in enumerate(events, last_position(index - 1) + 1):
            event.index, event.position = index, position
            # If several replicas of a service have the same event, only the first keeps its level.
            if event.level and event.kind == types.OBJECT_KIND_TASK:
                key = (event.attributes["service"], event.action, event.reason)
                if key in repeated:
                    event.level = DETAIL
                repeated.add(key)
        return events

    def _events_of(self, transaction: StoreChanges, change: Event) -> list[ClusterEvent]:
        item = change.new or change.old
        if item is None or change.kind not in (*API_KINDS, VolumeCopy):
            return []
        facts = list(self._facts(change.old, change.new, by_user=bool(transaction.author)))
        swarm = swarm_events(change, transaction.proposed_at_unix_ms)
        if not facts:
            if not swarm:
                return []
            facts = [_Fact(DETAIL, "updated")]  # Swarm's events are stored inside an orch event, so one is needed
        events = [
            ClusterEvent(
                timestamp_unix_ms=transaction.proposed_at_unix_ms,
                kind=SCHEMA[Volume if change.kind is VolumeCopy else change.kind].number,
                object_id=item.id,
                object_name=name_of(item) or item.id,
                level=level,
                action=action,
                reason=reason[: defaults.EVENT_OUTPUT_BYTES],
                author=transaction.author,
                team=name_owner(self._cluster.teams, item.volume) if isinstance(item, VolumeCopy) else owner_of(item),
                attributes=self._attributes(item),
                labels=None if isinstance(item, Task) else event_labels(labels_of(item)),
            )
            for level, action, reason in facts
        ]
        first = events[0]
        first.swarm_events.extend(swarm)
        if isinstance(item, Task):
            if not item.slot and item.node_id:  # the name of a global task has its node's ID instead of a slot
                first.object_name = first.object_name.replace(item.node_id, first.attributes["node_name"])
            if first.action in ("failed", "rejected"):
                first.failure = item.status.reason
                first.output = transaction.task_outputs.get(item.id, "")
        return events

    def _attributes(self, item: StoreObject) -> dict[str, str]:
        attributes = {}
        stack = item if isinstance(item, Stack) else self._known.get(getattr(item, "stack_id", ""))
        if isinstance(stack, Stack):
            attributes = {"stack": stack.annotations.name, RELEASE_ATTRIBUTE: str(stack.current.number)}
        node_id = item.id if isinstance(item, Node) else ""
        if isinstance(item, Task):
            attributes["service"] = item.service_name
            node_id = item.node_id
        elif isinstance(item, Service):
            attributes["service"] = name_of(item)
        elif isinstance(item, VolumeCopy):
            node_id = item.node_id
        if node_id:
            attributes |= {"node": node_id, "node_name": self._node_name(node_id)}
        return attributes

    def _node_name(self, node_id: str) -> str:
        name = name_of(self._known[node_id]) if node_id in self._known else ""
        return name or node_id

    def _facts(self, old: StoreObject | None, new: StoreObject | None, *, by_user: bool) -> Iterator[_Fact]:
        if isinstance(new, Task):
            yield from _task_facts(old if isinstance(old, Task) else Task(), new)
            return
        if isinstance(new, VolumeCopy):
            yield from self._copy_facts(old if isinstance(old, VolumeCopy) else VolumeCopy(), new)
            return
        if isinstance(old, VolumeCopy):
            if old.state == LOST and old.HasField("lock"):
                yield self._transfer_fact(old)
            elif old.state == LOST:
                yield _Fact(CHANGE, "no longer awaited", f"its lost copy on {old.node_name} was replaced or given up")
            return
        error = getattr(new, "reconcile_error", "")
        if new is not None and error != getattr(old, "reconcile_error", ""):
            yield (
                _Fact(FAILURE, RECONCILE_ERROR_ACTION, error)
                if error
                else _Fact(SUCCESS, RECONCILE_ERROR_CLEARED_ACTION)
            )
        item = new or old
        was_there, is_there = _is_there(old), _is_there(new)
        if isinstance(new, Stack) and is_there:
            yield from self._stack_facts(old if isinstance(old, Stack) else Stack(), new)
        elif was_there != is_there and item is not None:
            is_new_node = isinstance(item, Node) and is_there  # a "joined" event follows when the node connects
            is_notable = _is_notable(item, by_user=by_user) and not is_new_node
            yield _Fact(CHANGE if is_notable else DETAIL, "created" if is_there else "removed")
        elif isinstance(old, Node) and isinstance(new, Node):
            yield from _node_facts(old, new)
        elif isinstance(old, Service) and isinstance(new, Service) and is_there and not is_standalone(new):
            yield from _service_facts(old, new, by_user=by_user)
        elif new is not None and getattr(old, "spec", None) != getattr(new, "spec", None):
            yield _Fact(CHANGE if _is_notable(new, by_user=by_user) else DETAIL, "updated")

    def _copy_facts(self, old: VolumeCopy, new: VolumeCopy) -> Iterator[_Fact]:
        node = self._node_name(new.node_id)
        # A transfer that fails ends its lock without changing the copy.
        has_switched = new.generation > old.generation or (new.state != old.state and new.state in REPLACED)
        if old.HasField("lock") and not new.HasField("lock") and has_switched:
            yield self._transfer_fact(old)
        if new.state == LOST != old.state:
            yield _Fact(FAILURE, "lost", f"its node {new.node_name} was removed")
        if must_keep(new.state) and new.state != old.state:
            action = "diverged" if new.state == DIVERGED else COPY_ORPHANED
            yield _Fact(WARNING, action, f"its copy on {node} may have data that no other has")
        if new.left_because and not old.left_because:
            yield _Fact(WARNING, "left behind", f"{new.left_because}, which stays on {node} until orch volume prune")
        yield from self._standby_facts(old.standby, new.standby)

    def _standby_facts(self, old: VolumeStandby, new: VolumeStandby) -> Iterator[_Fact]:
        """Yields the events for a change to a volume's standby: ready, replaced, recovered or failing.

        The routine arrival of another snapshot is not an event.
        """
        node = self._node_name(new.node_id)
        if new.node_id and not old.node_id:
            yield _Fact(SUCCESS, "standby ready", f"on {node}")
        elif new.node_id and new.node_id != old.node_id:
            yield _Fact(CHANGE, "standby replaced", f"now on {node}, instead of {self._node_name(old.node_id)}")
        elif new.node_id and old.HasField("failure") and not new.HasField("failure"):
            yield _Fact(SUCCESS, "standby recovered", f"on {node}")
        if new.HasField("failure") and not old.HasField("failure"):
            yield _Fact(FAILURE, "standby failing", new.failure.why)

    def _transfer_fact(self, locked: VolumeCopy) -> _Fact:
        lock = locked.lock
        target = self._node_name(lock.target_node_id or locked.node_id)
        if lock.is_failover:
            source = locked.node_name or self._node_name(locked.node_id)
            moment = backup_time(lock.backup_time_unix_ms)
            return _Fact(WARNING, FAILED_OVER, f"from {source} to {target}, with the data as of {moment}")
        if lock.backup_time_unix_ms:
            return _Fact(CHANGE, "restored", f"on {target}, as of {backup_time(lock.backup_time_unix_ms)}")
        if lock.is_import:
            return _Fact(CHANGE, "imported", f"to {target}")
        if not lock.target_node_id:
            form = "a plain directory" if locked.is_subvolume else "btrfs"
            return _Fact(CHANGE, "converted", f"to {form} on {target}")
        return _Fact(CHANGE, "moved", f"from {self._node_name(locked.node_id)} to {target}")

    def _stack_facts(self, old: Stack, new: Stack) -> Iterator[_Fact]:
        release = new.current
        is_new = release.number != old.current.number
        if is_new:
            restored = f"rollback to release {release.restored_release}" if release.restored_release else ""
            yield _Fact(CHANGE, "deployed", restored or release.message)
        if release.phase in _PHASES and (is_new or release.phase != old.current.phase):
            level, action = _PHASES[release.phase]
            services = (item for item in self._known.values() if isinstance(item, Service) and item.stack_id == new.id)
            causes = (f"{name_of(item)}: {cause}" for item in services if (cause := _failure_of(item)))
            if level != SUCCESS:
                yield _Fact(level, action, min(causes, default=""))
            else:  # `docker stack deploy` creates the networks first, so a release without services is only a detail
                yield _Fact(level if release.spec.services else DETAIL, action)


def _is_there(item: StoreObject | None) -> bool:
    return item is not None and not getattr(item, "pending_delete", False)


def _is_notable(item: StoreObject, *, by_user: bool) -> bool:
    """Returns whether creating, updating or removing an object is an event at the CHANGE level, not a DETAIL.

    Changes that are merely steps of a deploy or of a container's run are details.
    """
    if isinstance(item, Service):
        return not is_standalone(item)
    if isinstance(item, Cluster | Node | Stack):
        return True
    if not by_user or isinstance(item, Task):
        return False
    return isinstance(item, Volume) or not getattr(item, "stack_id", "")


def _failure_of(service: Service) -> str:
    if update_state(service) not in (0, types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_COMPLETED):
        return _cause_in_message(service.rollout.update)
    return _FAILURES.get(service.rollout.evaluation.cause) or request_failure(service)


def _cause_in_message(status: objects.RolloutUpdate) -> str:
    """Returns an update's status message without its leading state, which leaves the cause.

    The text is parsed for display only, and because the log has no separate field for the cause.
    """
    return status.message.split(": ", 1)[-1]


def _service_facts(old: Service, new: Service, *, by_user: bool) -> Iterator[_Fact]:
    before, after = old.spec, new.spec
    if was_autoscaled(old, new):
        counts = f"from {before.mode.replicated.replicas} to {after.mode.replicated.replicas}"
        yield _Fact(CHANGE, "autoscaled", f"{counts}: {new.autoscale.reason}")
        # The new count must not be reported again as a change of the spec.
        before = copy_spec(before)
        before.mode.CopyFrom(after.mode)
    yield from _release_facts(old, new, before, by_user=by_user)
    yield from _run_facts(old, new, by_user=by_user)
    if is_stopped(new) != is_stopped(old):
        yield _Fact(CHANGE, "stopped" if is_stopped(new) else "started", "")
    elif new.idle_since_unix_ms and not old.idle_since_unix_ms:
        yield _Fact(DETAIL, "idle", f"no requests for {as_duration(after.idle_after_ms)}")
    elif old.idle_since_unix_ms and not new.idle_since_unix_ms:
        yield _Fact(DETAIL, "woken", "" if by_user or before != after else "a request arrived")
    if new.rollout.wait.message and new.rollout.wait.message != old.rollout.wait.message:
        yield _Fact(DETAIL, "waiting", new.rollout.wait.message)
    yield from _request_facts(old, new)
    known = {status.host: status for status in old.certificates}
    for status in new.certificates:
        yield from _certificate_facts(known.get(status.host, CertificateStatus()), status, new.meta.updated_at_unix_ms)


def _release_facts(old: Service, new: Service, before: ServiceSpec, *, by_user: bool) -> Iterator[_Fact]:
    """Yields the event for a step of a service's rollout: a canary, update state, spec change or outcome.

    `before` is the old spec to compare the new spec with.
    """
    after = new.spec
    state = update_state(new)
    has_new_state = state != update_state(old) and state in _UPDATES
    is_rollback = has_new_state and state == types.UPDATE_STATE_ROLLBACK_STARTED
    if has_canary(old) and new.rollout.update.canary == types.CANARY_STAGE_NONE and before == after:
        yield _Fact(CHANGE, "canary promoted")
    elif has_canary(old) and new.rollout.update.canary == types.CANARY_STAGE_FORCED:
        yield _Fact(CHANGE, "canary promoted", "by force")
    elif awaits_promotion(new) and not awaits_promotion(old):
        yield _Fact(CHANGE, "canary started", "it awaits promotion")
    elif has_new_state and (is_rollback or before == after):
        level, action = _UPDATES[state]
        if by_user:  # a pause or a rollback on request is not a failure
            yield _Fact(CHANGE, action)
        else:
            yield _Fact(level, action, "" if level == SUCCESS else _failure_of(new))
    elif before != after:
        yield from _spec_facts(before, after)
    # In a stack, the stack's event reports the phase, so the service's own event is only a detail.
    elif new.rollout.phase != old.rollout.phase and new.rollout.phase == objects.ROLLOUT_PHASE_FAILED:
        yield _Fact(DETAIL if new.stack_id else FAILURE, "failed", _failure_of(new))
    elif new.rollout.phase != old.rollout.phase and new.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED:
        has_completed = is_job(new) and not is_scheduled(new)
        yield _Fact(DETAIL if new.stack_id else SUCCESS, "complete" if has_completed else "converged")


def _run_facts(old: Service, new: Service, *, by_user: bool) -> Iterator[_Fact]:
    levels = {"running": CHANGE, "succeeded": SUCCESS, "replaced": WARNING, "skipped": WARNING}
    for run in new.job_status.runs:
        if run in old.job_status.runs:
            continue
        word = outcome_word(run)
        is_routine = word == "running" and not by_user and run.started_at_unix_ms < run.due_unix_ms + _ON_TIME_MS
        level = DETAIL if is_routine else levels.get(word, FAILURE)
        yield _Fact(level, "run started" if word == "running" else f"run {word}", describe_run(run))


def _request_facts(old: Service, new: Service) -> Iterator[_Fact]:
    before = {each.host + each.path for each in old.failing_routes}
    after = {each.host + each.path: each for each in new.failing_routes}
    if begun := sorted(after.keys() - before):
        yield _Fact(FAILURE, "route failing", f"{first_few(begun, 1)}: {describe_failure(after[begun[0]])}")
    if ended := sorted(before - after.keys()):
        yield _Fact(SUCCESS, "route cleared", first_few(ended, 1))


def _certificate_facts(old: CertificateStatus, new: CertificateStatus, now_ms: int) -> Iterator[_Fact]:
    if new.terms_url and old.host and not old.terms_url:
        yield _Fact(CHANGE, "terms accepted", new.terms_url)
    if new.error and (not old.error or new.failures > old.failures):
        summary = failure_summary(new, now_ms).removeprefix("has ")  # for display only: the event has its own verb
        yield _Fact(FAILURE, "certificate failed", f"{summary}: {new.error}")
    if (new.issuer, new.not_after_unix_ms) != (old.issuer, old.not_after_unix_ms) and not new.is_provisional:
        action = "certificate renewed" if new.source == old.source and not old.is_provisional else "certificate issued"
        level = SUCCESS if new.source == objects.CERTIFICATE_SOURCE_ACME else DETAIL
        yield _Fact(level, action, f"{new.host}, from {new.issuer}")


def _spec_facts(old: ServiceSpec, new: ServiceSpec) -> Iterator[_Fact]:
    old_replicas, new_replicas = old.mode.replicated.replicas, new.mode.replicated.replicas
    old_image, new_image = old.task.container.image, new.task.container.image
    is_same_task_spec = effects.is_same_task_spec(old, new)
    if old_replicas != new_replicas:
        reason = f"from {old_replicas} to {new_replicas}"
        if target := sidecar_target(new.task):
            reason += f", with its main service {target}"
        yield _Fact(CHANGE, "scaled", reason)
    if old.task.force_update != new.task.force_update and is_same_task_spec:
        yield _Fact(CHANGE, "restarted")
    elif old_replicas == new_replicas or not is_same_task_spec:
        yield _Fact(CHANGE, "updated", f"image {new_image}, was {old_image}" if old_image != new_image else "")


def _node_facts(old: Node, new: Node) -> Iterator[_Fact]:
    status = node_status(new)
    if status != node_status(old):
        if status == "ready":
            yield _Fact(SUCCESS, "ready" if old.status.since_unix_ms else "joined")
        elif status in ("down", "unhealthy"):
            yield _Fact(
                WARNING if new.description.stop_reason else FAILURE, status, node_problems(new) or new.status.message
            )
        else:
            yield _Fact(DETAIL, status, new.status.message)
    if node_availability(new) != node_availability(old):
        yield _Fact(CHANGE, _AVAILABILITIES[node_availability(new)])
    if node_role(new) != node_role(old):
        yield _Fact(CHANGE, "promoted" if node_role(new) == "manager" else "demoted")
    if new.spec.annotations != old.spec.annotations:
        yield _Fact(CHANGE, "updated", "its name or labels changed")
    if new.manager.leader and not old.manager.leader:
        yield _Fact(CHANGE, "leader")
    if {old.manager.reachability, new.manager.reachability} == _REACHABILITIES:
        is_back = new.manager.reachability == objects.REACHABILITY_REACHABLE
        yield _Fact(SUCCESS, "reachable") if is_back else _Fact(WARNING, "unreachable")


def _placement_facts(old: Task, new: Task) -> Iterator[_Fact]:
    if new.move.state != old.move.state and new.move.state in (rebalance_moves.LEAVING, rebalance_moves.ABANDONED):
        level, action = (CHANGE, "moving") if new.move.state == rebalance_moves.LEAVING else (WARNING, "stays")
        yield _Fact(level, action, rebalance_moves.describe(new.move))
    if new.replaced_for and not old.replaced_for:
        yield _Fact(CHANGE, "moving", replacement_reason(new))
    if new.assigned_devices and not old.assigned_devices:
        yield _Fact(CHANGE, "got devices", ", ".join(device.name for device in new.assigned_devices))


def _task_facts(old: Task, new: Task) -> Iterator[_Fact]:
    before, after = old.status, new.status
    yield from _placement_facts(old, new)
    if after.unschedulable and not before.unschedulable:
        yield _Fact(WARNING, "pending", after.message)
    elif before.state != after.state or not old.id:
        action = task_states.state_name(after.state)
        has_failed = task_states.has_failed(new) and after.reason != types.FAILURE_REASON_NODE_DOWN
        if has_failed:
            # A node that returns from an outage reports tasks as lost that were replaced long ago, which is only a
            # detail.
            is_old_news = after.reason == types.FAILURE_REASON_LOST and old.desired_state > types.TASK_STATE_RUNNING
            yield _Fact(DETAIL if is_old_news else FAILURE, action, failure_text(new))
        elif after.state not in _PASSING_STATES:
            yield _Fact(DETAIL, action, after.error or after.message)
    elif old.desired_state != new.desired_state:
        leaves_pod = new.target_task_id and new.desired_state == task_states.SHUTDOWN
        level = CHANGE if leaves_pod and after.state == task_states.RUNNING else DETAIL
        yield _Fact(level, f"desired {task_states.state_name(new.desired_state)}", after.message)
    elif before.health.state != after.health.state:
        yield _Fact(DETAIL, "health changed", after.health.last_output)
    elif before.paused != after.paused:
        yield _Fact(DETAIL, "paused" if after.paused else "resumed", after.notice)
    elif after.oom_kills not in (0, before.oom_kills):
        yield _Fact(WARNING, "out of memory", "a process was killed")
    elif before.limits != after.limits and not after.limits.error:
        yield _Fact(DETAIL, "limits changed", after.notice)
    elif before.message != after.message:
        yield _Fact(DETAIL, "status changed", after.message)
