"""Measures the CPU time of `find_problems` for 100 nodes and 2,000 running tasks. The gateway calls it continually."""

import time
from dataclasses import replace

from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import NODE_STATE_READY, Node, NodeStatus, Service, Task

NOW_MS = 1_800_000_000_000


def cluster(state: types.TaskState.ValueType) -> Snapshot:
    """Returns 200 services with ten tasks each."""
    nodes = {f"n{n}": Node(id=f"n{n}", status=NodeStatus(state=NODE_STATE_READY)) for n in range(100)}
    services, tasks = {}, {}
    for number in range(2000):
        name = f"s{number // 10}"
        service = services[name] = Service(id=name)
        service.spec.annotations.name, service.spec.mode.replicated.replicas = name, 10
        task = tasks[str(number)] = Task(id=str(number), service_id=name, service_name=name, slot=number % 10 + 1)
        task.desired_state, task.status.state = types.TASK_STATE_RUNNING, state
        task.meta.created_at_unix_ms = NOW_MS
        if state == types.TASK_STATE_PENDING:
            task.status.unschedulable = True
            task.refusals.add(filter="resource", reason="insufficient memory", node_ids=[*nodes][:10], node_count=100)
        else:
            task.node_id = f"n{number % 100}"
    return Snapshot(NOW_MS, nodes=nodes, services=services, tasks=tasks)


def main() -> None:
    """Prints the best of ten runs for a healthy cluster, and for those in which no task runs."""
    for state in (types.TASK_STATE_RUNNING, types.TASK_STATE_PREPARING, types.TASK_STATE_PENDING):
        snapshot, times_s = cluster(state), []
        for _ in range(10):
            started_s = time.thread_time()
            problems = find_problems(replace(snapshot))
            times_s.append(time.thread_time() - started_s)
        print(f"{types.TaskState.Name(state)}: {len(problems)} problems in {min(times_s) * 1000:.1f} ms")


if __name__ == "__main__":
    main()
