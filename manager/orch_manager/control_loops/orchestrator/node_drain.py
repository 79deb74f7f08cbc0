"""Decides whether a task must leave its node.

A node is drained of its tasks when its availability is ``drain``, and when it shuts down or leaves the cluster. Tasks
also leave a node that was removed, no longer meets their constraints, or stays down beyond their grace period.
`slots` and `jobs` stop these tasks and create their replacements. `handover` may defer the stop.

A standalone container cannot move, so it stays on a node that is drained or down.
"""

from __future__ import annotations

from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.state import task_states
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone
from orch_model.services.pods import replacement_reason
from orch_model.services.slots import given_up_at_ms
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN


def eviction_reason(task: Task, context: ServiceContext) -> tuple[str, int]:
    """Returns why a task must leave its node (or ""), and when a running grace period expires (or 0)."""
    node = context.nodes.get(task.node_id)
    if task.replaced_for or node is None:
        return replacement_reason(task) or ("its node was removed" if task.node_id else ""), 0
    name = node.description.hostname or node.id
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not is_standalone(task):
        return f"node {name} is drained", 0
    if reason := node.description.stop_reason:
        # The disconnect grace period is for tasks that may still be running. These are known to be stopping.
        return f"node {name} {task_states.stop_phrase(reason, is_down=not task_states.node_is_up(node))}", 0
    broken = first_violated(constraints_of(task.spec), node)
    if broken:
        return f"node {name} no longer meets {broken}", 0
    if node.status.state == NODE_STATE_DOWN and not is_standalone(task):
        # Read the grace period from the service, because users may change it while a node is down.
        until = given_up_at_ms(node, context.service.spec.task)
        if task.is_provisional and task.slot:
            until = 0  # it cannot be running, and another node can take it
        return (f"node {name} is down", 0) if context.now_ms >= until else ("", until)
    return "", 0
