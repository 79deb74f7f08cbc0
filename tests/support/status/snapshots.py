"""The snapshot of a healthy cluster, for tests to damage."""

from dataclasses import replace
from typing import Any

from orch_model.status.problems import ClusterProblem, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_FAILURE, ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_ACME, Node, Service, Stack, Task

NOW = 1_800_000_000_000
MINUTE = 60_000
DAY = 1440 * MINUTE
HOST = "shop.example.com"


def healthy(managers: int = 1, replicas: int = 3) -> Snapshot:
    """Returns three nodes, and a service whose tasks have run for a day."""
    nodes = {f"n{n}": Node(id=f"n{n}") for n in (1, 2, 3)}
    info = ClusterInfoResponse(managers_needed=managers // 2 + 1, tolerates=(managers - 1) // 2, leader_node_id="n1")
    for number, node in enumerate(nodes.values(), 1):
        node.description.hostname, node.status.state = f"node-{number}", objects.NODE_STATE_READY
        node.certificate.not_after_unix_ms = NOW + 30 * 1440 * MINUTE
        if number <= managers:
            info.members.add(node_id=node.id, reachable=True)
    service = Service(id="s")
    service.spec.annotations.name, service.spec.mode.replicated.replicas = "web", replicas
    service.spec.task.container.image, service.spec.task.resources.limits.memory_bytes = "web:1", 64 << 20
    tasks = {}
    for slot in range(1, replicas + 1):
        task = tasks[f"t{slot}"] = Task(id=f"t{slot}", service_id="s", service_name="web", spec=service.spec.task)
        task.slot, task.node_id, task.meta.created_at_unix_ms = slot, f"n{(slot - 1) % 3 + 1}", NOW - 1440 * MINUTE
        task.desired_state = task.status.state = types.TASK_STATE_RUNNING
    return Snapshot(NOW, info, nodes, {}, {"s": service}, tasks)


def restarting(
    reason: types.FailureReason.ValueType = types.FAILURE_REASON_EXIT_CODE,
    state: types.TaskState.ValueType = types.TASK_STATE_FAILED,
) -> Snapshot:
    """Returns a snapshot in which the task of slot 2 has failed, and its replacement waits."""
    snapshot = healthy()
    old, new = snapshot.tasks["t2"], Task()
    new.CopyFrom(old)
    new.id, new.restart_count, new.meta.created_at_unix_ms, new.not_before_unix_ms = "t4", 1, NOW, NOW + 5000
    new.desired_state = new.status.state = types.TASK_STATE_READY
    old.desired_state, old.status.state, old.status.reason = types.TASK_STATE_SHUTDOWN, state, reason
    old.status.error, old.status.container.exit_code, old.status.container.started_at_unix_ms = "the error", 3, 1
    event = ClusterEvent(object_id="t2", action="failed", output="last words", level=EVENT_LEVEL_FAILURE)
    return replace(snapshot, tasks={**snapshot.tasks, "t4": new}, events=[event])


def in_stack(snapshot: Snapshot) -> Snapshot:
    """Puts all services into the stack `shop`. Its ID is `k`, and its release 2 was deployed an hour ago."""
    stack = Stack(id="k", annotations={"name": "shop"}, current={"number": 2, "deployed_at_unix_ms": NOW - 60 * MINUTE})
    for service in snapshot.services.values():
        service.stack_id = stack.id
    return replace(snapshot, stacks={stack.id: stack})


def by_key(snapshot: Snapshot) -> dict[str, ClusterProblem]:
    """Returns the problems by their keys. It copies the snapshot, whose cached properties may be out of date."""
    return {problem.key: problem for problem in find_problems(replace(snapshot))}


def only(snapshot: Snapshot) -> ClusterProblem:
    (problem,) = find_problems(replace(snapshot))
    return problem


def routed(days_left: float = 60, lifetime_days: float = 90, **status: Any) -> Snapshot:
    """Returns a healthy cluster whose service has two routes on one host."""
    snapshot = healthy()
    service, end_ms = snapshot.services["s"], NOW + int(days_left * DAY)
    for path in ("", "/api"):
        service.spec.endpoint.routes.add(host=HOST, path=path, port=80, certificate="pem")
    life = {"not_before_unix_ms": end_ms - int(lifetime_days * DAY), "not_after_unix_ms": end_ms}
    service.certificates.add(host=HOST, **{"source": CERTIFICATE_SOURCE_ACME, **life, **status})
    return snapshot
