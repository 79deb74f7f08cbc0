"""Decides when the first batch of a rollout has passed, after which the rollout may replace the other replicas.

The first batch tests the new revision. Until one new replica has passed, no further batch begins and the stable
revision keeps its slots, so a revision that crashes early does no harm. A replica passes as soon as its health check
does. Without a health check, it must stay up for the monitor period. In a pod, the sidecars must pass too. If the
service's routes have traffic, the replica also waits for its first answers (see `error_rate_analysis`).

A task on a dead node seems to stay up until the node is marked as down. The monitor period therefore counts only once
the leader has heard from the task's node after the period has ended.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_manager.state.task_states import COMPLETE, RUNNING, is_serving, newest
from orch_model.services.exclusive_resources import written_sources
from orch_model.services.modes import Slot, monitor_ms, slot_of
from orch_model.services.releases import effective_config
from orch_model.services.revisions import belongs_to
from orch_model.services.rollouts import has_unfinished_update, was_rolled_back
from orch_model.services.slot_health import has_crashed
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, HEALTH_STATE_NONE

#: How often to check whether an awaited heartbeat has arrived. Heartbeats are not stored, so they wake no control loop.
HEARTBEAT_CHECK_MS: Final = 1000


@dataclass(frozen=True, slots=True)
class Heartbeats:
    """Tells when the leader last heard from each node, and so how current its knowledge of the node's tasks is."""

    now_ms: int
    #: Returns how many seconds ago the leader last heard from the node with an ID.
    silence_s: Callable[[str], int]
    #: Returns how long a new task must have served before the nodes' traffic reports let it pass, in milliseconds.
    first_batch_age_ms: Callable[[], int] = lambda: 0

    def last_heard_ms(self, node_id: str) -> int:
        """Returns when the leader last heard from a node, in Unix milliseconds and to within a second."""
        return self.now_ms - self.silence_s(node_id) * 1000

    def was_heard_since(self, node_id: str, at_ms: int) -> bool:
        """Returns whether the leader has heard from a node since `at_ms`, and so knows of any crash before then."""
        return self.last_heard_ms(node_id) >= at_ms


class FirstBatch:
    """Tells whether a replica of a service's latest revision has passed, or when the first replica will pass.

    Args:
        service: the service that is being rolled out.
        tasks: the service's tasks. Only the serving tasks of the latest revision count.
        sidecar_tasks: the tasks of the service's sidecars, by slot.
        heartbeats: when the leader last heard from each node.
    """

    def __init__(
        self,
        service: Service,
        tasks: Iterable[Task],
        sidecar_tasks: Mapping[Slot, Sequence[Task]],
        heartbeats: Heartbeats,
    ) -> None:
        self._service = service
        self._heartbeats = heartbeats
        new = (task for task in tasks if is_serving(task) and belongs_to(task, service))
        self._pods = [[task, *_members(sidecar_tasks.get(slot_of(task), ()))] for task in new]

    def has_passed(self) -> bool:
        """Returns whether at least one replica of the latest revision has passed."""
        return bool(self._pods) and self.end_ms() <= self._heartbeats.now_ms

    def end_ms(self) -> int:
        """Returns when the first replica passes, in Unix milliseconds, or 0 if there is no replica to wait for."""
        return min(map(self._passed_at_ms, self._pods), default=0)

    def takeover_time_ms(self) -> int:
        """Returns when a start-first rollout may stop the old tasks, in Unix milliseconds. 0 means at once.

        The old tasks normally stay until the first batch has passed. Tasks that write to a volume are the exception,
        because two writers must overlap as briefly as possible.
        """
        if any(written_sources(task.spec.container) for pod in self._pods for task in pod):
            return 0
        return self.end_ms()

    def _passed_at_ms(self, pod: Sequence[Task]) -> int:
        # A sidecar that has crashed counts too. Otherwise its crash would let a healthy main task pass at once.
        return max(monitored_until_ms(task, self._service, self._heartbeats) for task in pod)


def _members(tasks: Sequence[Task]) -> Iterator[Task]:
    """Yields the serving tasks of each sidecar in a slot, or the newest task of a sidecar that is not serving."""
    for service_id in {task.service_id for task in tasks}:
        own = [task for task in tasks if task.service_id == service_id]
        if any(map(is_serving, own)):
            yield from filter(is_serving, own)
        elif last := newest(own):
            yield last


def has_crashed_unchecked(task: Task, service: Service) -> bool:
    """Returns whether a task without a health check has started and then crashed during the current rollout.

    Such a task may have received requests before it crashed, which a health check would have prevented.
    """
    status = task.status
    has_started = bool(task.running_since_unix_ms or status.container.started_at_unix_ms)
    is_recent = status.timestamp_unix_ms >= service.rollout.update.started_at_unix_ms
    return has_started and has_crashed(task) and is_recent and status.health.state == HEALTH_STATE_NONE


def monitored_until_ms(task: Task, service: Service, heartbeats: Heartbeats) -> int:
    """Returns the Unix time in milliseconds until which a new task must stay up to pass.

    The result is 0 if the task need not be monitored: it is healthy, has completed, or belongs to a rollback.
    """
    if was_rolled_back(service) or not has_unfinished_update(service) or task.status.state == COMPLETE:
        return 0
    if task.status.state != RUNNING:  # a sidecar that has crashed or is starting, beside a main task that runs
        return task.status.timestamp_unix_ms + monitor_ms(effective_config(service))
    if heartbeats.now_ms < task.running_since_unix_ms + heartbeats.first_batch_age_ms():
        return heartbeats.now_ms + HEARTBEAT_CHECK_MS
    if task.status.health.state == HEALTH_STATE_HEALTHY:
        return 0
    period_ms = monitor_ms(effective_config(service))
    end_ms = task.running_since_unix_ms + period_ms
    needs_confirmation = is_serving(task) and period_ms > 0 and end_ms <= heartbeats.now_ms
    if needs_confirmation and not heartbeats.was_heard_since(task.node_id, end_ms):
        return heartbeats.now_ms + HEARTBEAT_CHECK_MS
    return end_ms
