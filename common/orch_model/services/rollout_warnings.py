"""Finds what a user should know about a change to a service, even if it has succeeded. It does no I/O."""

from collections.abc import Iterator, Sequence
from shlex import join

from orch_model.services.readiness import describe_ports
from orch_model.services.releases import describe_figures
from orch_model.services.revisions import belongs_to, can_roll_back
from orch_proto.objects_pb2 import Service, Task
from orch_support.units import format_duration_ms


def rollout_warnings(service: Service, tasks: Sequence[Task], since_unix_ms: int) -> Iterator[str]:
    """Yields the warnings about a change to a service, at most one of each kind. Each names the service.

    Args:
        service: the changed service.
        tasks: all its tasks, including finished ones.
        since_unix_ms: when the change began. What happened earlier has been reported by an earlier command.
    """
    name = service.spec.annotations.name
    new = [task for task in tasks if task.meta.created_at_unix_ms >= since_unix_ms]
    if reason := next((task.stop_first_reason for task in new if task.stop_first_reason), ""):
        yield f"{name} had no room for start-first, so old tasks stopped first: {reason}"
    evaluation = service.rollout.evaluation
    changed_at_ms = max(service.meta.created_at_unix_ms, service.rollout.update.completed_at_unix_ms)
    if evaluation.HasField("doubt") and changed_at_ms >= since_unix_ms:
        yield f"{name} may not work: {describe_figures(evaluation.doubt)}; check `orch service logs {name}`"
    if late := next((task for task in new if task.running_since_unix_ms and task.status.closed_ports), None):
        ports = describe_ports(late.status.closed_ports)
        timeout = format_duration_ms(late.port_wait.timeout_ms)
        yield (
            f"{name} counts as ready, but did not listen on {ports} within {timeout}: "
            "check the port and that it binds to 0.0.0.0, or set x-orch.listen_timeout (0 turns the wait off)"
        )
    if exposed := next((task for task in new if task.status.userns_problem), None):
        yield f"{name} runs without a user namespace: {exposed.status.userns_problem}; {userns_advice(exposed.team)}"
    ended = (task for task in tasks if task.status.timestamp_unix_ms >= since_unix_ms)
    if service.HasField("previous") and not can_roll_back(service):
        # The previous revision was rolled back or never worked. Its tasks may have been waiting for requests that hung,
        # which says nothing about how they handle signals.
        ended = (task for task in ended if not belongs_to(task, service.previous))
    if service.spec.task.container.init:
        # Tasks from before `init: true` was added say nothing about how the new tasks handle signals.
        ended = (task for task in ended if task.spec.container.init)
    if killed := next((task for task in ended if task.status.outlasted_grace_period), None):
        yield f"{name} had to be killed, because it did not exit after its stop signal: {_stop_advice(killed)}"


def userns_advice(team: str) -> str:
    """Returns what to do about a task that could not get the user namespace that is its team's default."""
    command = join(["orch", "team", "update", team, "--allow", "host-userns"])
    return (
        "use Linux 6.3 or later with ext4, XFS or Btrfs; "
        f"to do without a user namespace, have an admin run `{command}`, and set `userns: false`"
    )


def _stop_advice(killed: Task) -> str:
    """Returns how to make a task stop in time. Linux drops the signals for which a container's PID 1 has no handler."""
    advice = "handle the signal, set stop_signal to one that it handles, or raise stop_grace_period"
    return advice if killed.spec.container.init else f"set `init: true`; if that does not help, {advice}"
