"""Decides which slots keep the last version that ran while an update is paused or held at its canaries.

Canaries normally take over some slots. If that would leave none for the stable version, each slot has both, and the
two sets of tasks are reconciled like two services.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.services.canary import canary_count, has_canary
from orch_model.services.modes import Slot
from orch_model.services.pods import keeps_partner
from orch_model.services.releases import can_roll_back
from orch_model.services.slots import is_unplaced
from orch_model.services.task_counts import is_up_to_date
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import UPDATE_STATE_PAUSED


def is_held(service: Service) -> bool:
    """Returns whether an update must not spread, and there is an earlier version to use instead."""
    is_stopped = has_canary(service) or service.update_status.state == UPDATE_STATE_PAUSED
    return (
        is_stopped and can_roll_back(service) and not (service.has_run or service.waits_for) and keeps_partner(service)
    )


def updated_slots(service: Service, tasks: Mapping[Slot, Sequence[Task]], replicas: int) -> set[Slot]:
    """Returns the slots in which a held update runs the new version. `tasks` has every slot that may be chosen."""
    reached, others = [], []
    for slot, own in sorted(tasks.items()):
        live = [task for task in own if task_states.should_run(task)]
        last = task_states.newest(own)
        ended = [last] if last and last.desired_state == task_states.SHUTDOWN and _is_recent(last, service) else []
        if any(is_up_to_date(task, service) for task in live or ended):
            reached.append(slot)
        else:
            # The canaries of an abandoned version go first, then the slots that have the least to lose.
            # In a slot without a node, a canary would never start.
            is_stable = all(task.spec_version == service.previous_spec_version for task in live)
            others.append((is_stable, all(map(is_unplaced, live)), any(map(task_states.is_serving, live)), slot))
    if service.update_status.state == UPDATE_STATE_PAUSED:
        return set(reached)
    return set([*reached, *(rank[-1] for rank in sorted(others))][: canary_count(service, replicas)[0]])


def split(context: ServiceContext, replicas: int) -> tuple[ServiceContext | None, ServiceContext]:
    """Returns the stable tasks as a service of their own if the canaries are additional, and the other tasks."""
    service = context.service
    if not (has_canary(service) and is_held(service) and canary_count(service, replicas)[1]):
        return None, context
    stable = copy_of(service)
    stable.spec.CopyFrom(service.previous_spec)
    stable.spec.mode.CopyFrom(service.spec.mode)
    stable.spec_version = service.previous_spec_version
    stable.ClearField("update_status")
    old = [task for task in context.tasks if task.spec_version == stable.spec_version]
    new = [task for task in context.tasks if task.spec_version != stable.spec_version and _is_recent(task, service)]
    return replace(context, service=stable, tasks=old), replace(context, tasks=new)


def _is_recent(task: Task, service: Service) -> bool:
    """Returns False for the history of earlier attempts, which may have had the same version."""
    is_over = task_states.is_stopped(task) and not task_states.should_run(task)
    return not is_over or task.status.timestamp_unix_ms >= service.update_status.started_at_unix_ms
