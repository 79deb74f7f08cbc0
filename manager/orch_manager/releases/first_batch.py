"""The first batch of a rollout, which lasts until one replica of the new revision has passed.

A replica passes when its health check does. Without one, it must stay up for the monitor period. In a pod, each member
must pass. Until then no further batch begins, and the stable revision keeps its slots, so an early crash does no harm.

A task on a dead node seems to stay up until the node is marked down. So the period counts only once the node has been
heard from after its end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_manager.state.task_states import COMPLETE, RUNNING, has_failed, is_serving, newest
from orch_model.services.canary import written_sources
from orch_model.services.modes import Slot, monitor_ms, slot_of
from orch_model.services.releases import effective_config
from orch_model.services.restart import was_lost
from orch_model.services.revisions import belongs_to
from orch_model.services.rollouts import has_unfinished_update
from orch_proto.objects_pb2 import RolloutUpdate, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, HEALTH_STATE_NONE

#: How often to look for an awaited heartbeat. It changes nothing in the store, so it wakes no loop.
HEARTBEAT_CHECK_MS: Final = 1000


@dataclass(frozen=True, slots=True)
class Heartbeats:
    """How up to date the leader's view of each node is."""

    now_ms: int
    #: Returns how long the node with an ID has not been heard from.
    silence_s: Callable[[str], int]

    def last_heard_ms(self, node_id: str) -> int:
        """Returns when a node was last heard from, to within a second."""
        return self.now_ms - self.silence_s(node_id) * 1000

    def was_heard_since(self, node_id: str, at_ms: int) -> bool:
        """Returns whether a node would have reported a crash that happened before `at_ms`."""
        return self.last_heard_ms(node_id) >= at_ms


class FirstBatch:
    """The serving replicas of a service's latest revision.

    Args:
        service: The service that is being rolled out.
        tasks: The tasks to choose from.
        sidecar_tasks: The tasks of the other members of its pod.
        heartbeats: When their nodes were last heard from.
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
        """Returns whether a replica has passed."""
        return bool(self._pods) and self.end_ms() <= self._heartbeats.now_ms

    def end_ms(self) -> int:
        """Returns when the first replica will have passed, or 0 if none serves."""
        return min(map(self._passed_at_ms, self._pods), default=0)

    def takeover_time_ms(self) -> int:
        """Returns when the replicas displace the old tasks of a start-first rollout. 0 means at once."""
        if any(written_sources(ServiceSpec(task=task.spec)) for pod in self._pods for task in pod):
            return 0  # two writers must overlap as briefly as possible
        return self.end_ms()

    def _passed_at_ms(self, pod: Sequence[Task]) -> int:
        # A sidecar that has crashed counts too. Otherwise its crash would let a healthy main task pass at once.
        return max(monitored_until_ms(task, self._service, self._heartbeats) for task in pod)


def _members(tasks: Sequence[Task]) -> Iterator[Task]:
    """Yields the serving tasks of each sidecar. One that has none is represented by its newest task."""
    for service_id in {task.service_id for task in tasks}:
        own = [task for task in tasks if task.service_id == service_id]
        if any(map(is_serving, own)):
            yield from filter(is_serving, own)
        elif last := newest(own):
            yield last


def has_crashed_unchecked(task: Task, service: Service) -> bool:
    """Returns whether a task has crashed during the rollout, and had no health check to keep requests from it."""
    status = task.status
    has_started = bool(task.running_since_unix_ms or status.container.started_at_unix_ms)
    has_crashed = has_started and has_failed(task) and not was_lost(task)
    is_recent = status.timestamp_unix_ms >= service.rollout.update.started_at_unix_ms
    return has_crashed and is_recent and status.health.state == HEALTH_STATE_NONE


def monitored_until_ms(task: Task, service: Service, heartbeats: Heartbeats) -> int:
    """Returns when a task has shown that its revision does not crash early, or 0 if that is known already."""
    is_rollback = service.rollout.update.kind != RolloutUpdate.KIND_UPDATE or not has_unfinished_update(service)
    if is_rollback or task.status.state == COMPLETE:
        return 0
    if task.status.state != RUNNING:  # a sidecar that has crashed or is starting, beside a main task that runs
        return task.status.timestamp_unix_ms + monitor_ms(effective_config(service))
    if task.status.health.state == HEALTH_STATE_HEALTHY:
        return 0
    period_ms = monitor_ms(effective_config(service))
    end_ms = task.running_since_unix_ms + period_ms
    needs_confirmation = is_serving(task) and period_ms > 0 and end_ms <= heartbeats.now_ms
    if needs_confirmation and not heartbeats.was_heard_since(task.node_id, end_ms):
        return heartbeats.now_ms + HEARTBEAT_CHECK_MS
    return end_ms
