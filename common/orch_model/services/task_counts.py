"""Counts the tasks of a service. Lists, progress displays, the Docker API and the metrics all show these figures."""

from collections.abc import Collection, Container, Iterable

from orch_model.services.job_completions import count_slots
from orch_model.services.modes import is_job, is_standalone
from orch_model.services.revisions import belongs_to
from orch_model.services.vacancies import not_restarted
from orch_proto.control_pb2 import TaskCounts
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Node, Service, Task
from orch_proto.types_pb2 import TASK_STATE_ASSIGNED, TASK_STATE_RUNNING, TASK_STATE_SHUTDOWN


def down_nodes(nodes: Iterable[Node]) -> dict[str, Node]:
    """Returns the nodes that are down, by ID. What their tasks last reported may no longer be true."""
    return {node.id: node for node in nodes if node.status.state == NODE_STATE_DOWN}


def should_run(task: Task) -> bool:
    """Returns whether a task is *live*: it has not been told to stop. It may have yet to start, or have just exited."""
    return task.desired_state <= TASK_STATE_RUNNING


def is_on_node(task: Task) -> bool:
    """Returns whether a task has been assigned to a node, and the node has not yet reported that it ended."""
    return TASK_STATE_ASSIGNED <= task.status.state <= TASK_STATE_RUNNING


def is_stopping(task: Task) -> bool:
    """Returns whether a task has been told to stop, and its node has not reported that it did."""
    return task.desired_state > TASK_STATE_RUNNING and is_on_node(task)


def count_tasks(service: Service, tasks: Collection[Task], down: Container[str]) -> TaskCounts:
    """Counts how many of a service's tasks are running, up to date, stopping, unreachable and completed.

    `down` contains the IDs of the nodes that are down. For a job, the slots of its current run are counted by state
    too.
    """
    running = up_to_date = stopping = unreachable = 0
    for task in filter(is_on_node, tasks):
        is_live = should_run(task)
        if task.node_id in down:
            unreachable += is_live
        elif task.status.state == TASK_STATE_RUNNING:
            running += 1
            stopping += not is_live
            up_to_date += is_live and belongs_to(task, service)
    counts = TaskCounts(running=running, up_to_date=up_to_date, stopping=stopping, unreachable=unreachable)
    if is_job(service) and not service.reconcile_error:
        counts.job_slots.update({state.value: count for state, count in count_slots(service, tasks).items()})
    elif not is_job(service) and not is_standalone(service):
        live = list(filter(should_run, tasks))
        ended = [task for task in tasks if task.desired_state == TASK_STATE_SHUTDOWN]
        completed, _ = not_restarted(service, live, ended)
        counts.completed = len(completed)
    return counts
