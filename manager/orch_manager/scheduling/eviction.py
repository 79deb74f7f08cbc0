"""Decides whether a task must leave its node.

A node is drained of its tasks when its availability is ``drain``, and when it shuts down or leaves the cluster. Tasks
also leave a node that was removed, no longer meets their constraints, or stays down beyond their grace period.
The orchestrator stops these tasks and creates their replacements.

A standalone container cannot move, so it stays on a node that is drained or down.
"""

from typing import NamedTuple

from orch_manager.state import task_states
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone
from orch_model.services.pods import replacement_reason
from orch_model.services.vacancies import given_up_at_ms
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Node, Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN


class Eviction(NamedTuple):
    """The result of `eviction_from`: whether a task must leave its node now, after a grace period, or not at all."""

    #: Why the task must leave its node now, or "" if it need not.
    reason: str = ""
    #: When the task must leave if its node stays down, in Unix milliseconds, or 0 if no grace period is running.
    grace_end_ms: int = 0


def eviction_from(node: Node | None, task: Task, service: Service, now_ms: int) -> Eviction:
    """Returns whether a task must leave its node, now or after a grace period. `node` is None if there is none."""
    if task.replaced_for:
        return Eviction(replacement_reason(task))
    if node is None:
        return Eviction("its node was removed" if task.node_id else "")
    return _eviction_by_node(node, task, service, now_ms)


def _eviction_by_node(node: Node, task: Task, service: Service, now_ms: int) -> Eviction:
    name = node.description.hostname or node.id
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not is_standalone(task):
        return Eviction(f"node {name} is drained")
    if reason := node.description.stop_reason:
        # The disconnect grace period does not apply. It is for tasks that may still be running, and this node is known
        # to be stopping its tasks.
        return Eviction(f"node {name} {task_states.stop_phrase(reason, is_down=not task_states.node_is_up(node))}")
    broken = first_violated(constraints_of(task.spec), node)
    if broken:
        return Eviction(f"node {name} no longer meets {broken}")
    if node.status.state == NODE_STATE_DOWN and not is_standalone(task):
        # Read the grace period from the service, because users may change it while a node is down.
        end_ms = given_up_at_ms(node, service.spec.task)
        if task.is_provisional and task.slot:
            # The job's task was never allowed to start, so it cannot be running, and another node can take it at once.
            end_ms = 0
        return Eviction(f"node {name} is down") if now_ms >= end_ms else Eviction(grace_end_ms=end_ms)
    return Eviction()
