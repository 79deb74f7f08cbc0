"""Decides on which TCP ports a task without a health check must listen before it is ready. It does no I/O.

The leader puts the result in `Task.port_wait`, and the task's node does the waiting. See
docs/decisions/0116-readiness.md.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Final

from orch_model.services.canary import has_canary
from orch_model.services.modes import is_standalone
from orch_model.services.revisions import AnyRevision, belongs_to, has_fallback
from orch_model.services.rollouts import has_running_update, was_rolled_back
from orch_proto import defaults
from orch_proto.objects_pb2 import ListeningPorts, PortWait, Service, Task
from orch_proto.types_pb2 import FAILURE_REASON_NOT_LISTENING, PORT_PROTOCOL_TCP, TASK_STATE_RUNNING, EndpointSpec
from orch_support.units import format_duration_ms

#: The most ports that a message lists. A service may publish a range of hundreds.
_LISTED_PORTS: Final = 5


def has_own_ports(task: Task) -> bool:
    """Returns whether a task's listening ports are monitored.

    Jobs and standalone containers are not load-balanced, and a port on the host's network may be any process's. The
    ports of a pod count as those of its main task, which owns the network namespace.
    """
    is_service = not is_standalone(task) and not task.HasField("job_iteration")
    return is_service and not task.target_task_id and task.spec.container.namespaces.network != "host"


def target_ports(endpoint: EndpointSpec) -> dict[Hashable, int]:
    """Returns the container's TCP ports to which routes and published ports lead.

    The keys identify a route or a published port across revisions.
    """
    targets: dict[Hashable, int] = {(route.host, route.path): route.port for route in endpoint.routes if route.port}
    for port in endpoint.ports:
        if (port.protocol or PORT_PROTOCOL_TCP) == PORT_PROTOCOL_TCP:
            # A dynamically published port has no number in the spec, and is known only by its target.
            targets[port.published_port or f"to {port.target_port}"] = port.target_port
    return targets


def listen_timeout_ms(service: Service) -> int:
    """Returns how long a service's tasks may take to listen on their ports. 0 means that they do not wait."""
    return service.spec.listen_timeout_ms if service.spec.HasField("listen_timeout_ms") else defaults.LISTEN_TIMEOUT_MS


def port_wait(service: Service, slot_tasks: Sequence[Task], *, is_restart: bool) -> PortWait | None:
    """Returns what a new task of a service's latest revision waits for, or None if it is not expected to listen.

    Args:
        service: the task's service.
        slot_tasks: the earlier tasks of its slot, which show on which ports the service's revisions listen.
        is_restart: whether the task only brings back a replica that has stopped.
    """
    spec = service.spec
    timeout_ms = listen_timeout_ms(service)
    if not timeout_ms:
        return None
    targets = target_ports(spec.endpoint)
    own = known_ports(service, slot_tasks)
    stable = known_ports(service.previous, slot_tasks) if has_fallback(service) else None

    awaited = set(targets.values())
    known, known_spec = (own, spec) if own is not None else (stable, service.previous.spec)
    if known is not None:
        listening = set(known.ports)
        declared = set(target_ports(known_spec.endpoint).values())
        awaited -= declared - listening  # These ports have stayed closed before, and probably will again.
        if not is_restart and _awaits_undeclared_ports(service, slot_tasks):
            awaited |= listening - declared

    required = set()
    if stable is not None and not was_rolled_back(service):
        # The new revision may serve the same route or published port on another port of its container.
        old_targets = target_ports(service.previous.spec.endpoint)
        for key, port in targets.items():
            if port in stable.ports or old_targets.get(key) in stable.ports:
                required.add(port)
    if not awaited and not targets:
        return None
    return PortWait(ports=sorted(awaited | required), required_ports=sorted(required), timeout_ms=timeout_ms)


def _awaits_undeclared_ports(service: Service, slot_tasks: Sequence[Task]) -> bool:
    """Returns whether a new task also waits for the known ports to which no route or published port leads.

    Other services may use these ports, but they may also never open again. So only the tasks of an update wait for
    them. If the old task stops first, that wait is an outage, and is made only if the service declares no port.
    """
    if not has_running_update(service):
        return False
    old = [task for task in slot_tasks if not belongs_to(task, service)]
    if not old:
        return has_canary(service)  # A canary may have a slot of its own. Any other new slot comes from scaling.
    starts_first = any(task.status.state == task.desired_state == TASK_STATE_RUNNING for task in old)
    return starts_first or not target_ports(service.spec.endpoint)


def known_ports(revision: AnyRevision, tasks: Iterable[Task]) -> ListeningPorts | None:
    """Returns the ports on which a revision listens, or None if that is not known.

    They are those of its newest task that became ready. Without such a task, as after scaling to zero, they are the
    ports that were stored with the revision.
    """
    witnesses = [task for task in tasks if _shows_ports(task, revision)]
    if witnesses:
        newest = max(witnesses, key=lambda task: task.running_since_unix_ms)
        return ListeningPorts(ports=newest.status.listening_ports)
    record = revision.rollout if isinstance(revision, Service) else revision
    return record.listening if record.HasField("listening") else None


def _shows_ports(task: Task, revision: AnyRevision) -> bool:
    # A task that reports no port may have yet to open one. Its empty list counts only if all the ports that it waited
    # for have stayed closed.
    has_none = task.HasField("port_wait") and task.status.closed_ports == task.port_wait.ports
    if not task.running_since_unix_ms or not (task.status.listening_ports or has_none):
        return False
    # A forced restart changes the spec version, but not what the tasks run.
    spec = revision.spec.task
    return task.spec.container == spec.container and task.spec.pod_revision == spec.pod_revision


def awaits_ports(task: Task) -> bool:
    """Returns whether a task has started, but has never been ready because it has not listened on its ports."""
    return bool(task.status.closed_ports) and not task.running_since_unix_ms


def is_overdue(task: Task) -> bool:
    """Returns whether a task has missed its timeout for a required port, and is still waiting or was stopped then."""
    return task.status.reason == FAILURE_REASON_NOT_LISTENING


def overdue_failure_ms(task: Task, service: Service, since_ms: int) -> int | None:
    """Returns when an overdue task fails a rollout that began or was retried at `since_ms`, or None if it never does.

    The service's current timeout applies, so a retry gives the task more time without restarting it.
    """
    timeout_ms = listen_timeout_ms(service)
    if not timeout_ms or not is_overdue(task):
        return None
    return max(since_ms, task.meta.created_at_unix_ms) + timeout_ms


def overdue_error(ports: Sequence[int], timeout_ms: int) -> str:
    """Returns the error of a task that has not opened some required ports in time."""
    return (
        f"it did not listen on {describe_ports(ports)} within {format_duration_ms(timeout_ms)}; check the port and "
        "that it binds to 0.0.0.0, or raise x-orch.listen_timeout"
    )


def describe_ports(ports: Sequence[int]) -> str:
    """Names some ports for a message, such as "port 80" or "ports 80, 443"."""
    listed = ", ".join(map(str, ports[:_LISTED_PORTS]))
    if len(ports) > _LISTED_PORTS:
        listed += f" and {len(ports) - _LISTED_PORTS} more"
    return f"port {listed}" if len(ports) == 1 else f"ports {listed}"
