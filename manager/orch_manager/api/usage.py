"""Checks the resource usage that nodes report against the tasks that were assigned to them."""

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_proto.control_pb2 import NodeResponse
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING


def drop_foreign_usage(reader: StoreReader, responses: Iterable[NodeResponse]) -> None:
    """Removes from nodes' usage reports, in place, the data that a node has no right to report.

    A time series is dropped if its task belongs to another node or service. If its task or service is not running on
    the node, only its latest reading is cleared.
    """
    for response in responses:
        series = response.result.usage.series
        if not series:
            continue
        tasks = reader.find(Task, node_id=response.node_id)
        running = {task.id: task.service_id for task in tasks if task.status.state <= TASK_STATE_RUNNING}
        services = set(running.values())
        for index, item in reversed(list(enumerate(series))):
            task = reader.get(Task, item.task_id) if item.task_id else None
            runs_there = item.task_id in running if item.task_id else item.service_id in services
            if task is not None and (task.node_id, task.service_id) != (response.node_id, item.service_id):
                del series[index]
            elif not runs_there:
                item.ClearField("latest")
