"""Builds the summary, cause and advice for each kind of problem that a service can have.

The module `service_problems` decides which of them apply.
"""

import math
from dataclasses import dataclass, replace
from shlex import quote
from typing import Final

from orch_model.events import failure_text
from orch_model.labels import NAMESPACE_LABEL
from orch_model.reconcile_errors import RECONCILE_ERROR_TOPIC
from orch_model.request_limits.kinds import as_cpus, as_size
from orch_model.services.canary import has_canary
from orch_model.services.constraints import constraints_of, unmet_reason
from orch_model.services.modes import is_standalone
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import is_paused_by_failure, request_failure
from orch_model.services.revisions import can_roll_back
from orch_model.services.rollouts import was_rolled_back
from orch_model.services.slot_health import exit_advice
from orch_model.status.problem import Repair, RepairKind, Severity, duration
from orch_model.status.snapshot import Snapshot
from orch_model.status.standby_problems import (
    failed_disk_advice,
    failure_under,
    outage_advice,
    stranded_standby,
    volume_repair,
)
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.copies import loss_advice
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Refusal, Service, Task

RECONCILE_ERROR_ADVICE: Final = "This is a bug in orch; please report it. Changing or removing the object may clear it."
_MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Finding:
    """A description of one thing that is wrong with a service, from which a `ClusterProblem` is built."""

    #: The last part of the problem's key. A service has at most one problem of each topic.
    topic: str
    summary: str
    cause: str
    advice: str
    #: The suggested command, by default `orch explain`. It must be safe to paste, so a command that can lose data or
    #: spread a failure belongs in `advice`.
    command: str = ""
    #: None means critical if no replica serves, and otherwise a warning.
    severity: Severity | None = None
    #: The task that `cause` is about, if it has failed.
    task: Task | None = None
    since_unix_ms: int = 0
    caused_by: str = ""
    repair: Repair | None = None


def _name(service: Service) -> str:
    return quote(service.spec.annotations.name)


def _logs_command(service: Service) -> str:
    return f"orch logs --tail 20 {_name(service)}"


def _rollback(service: Service) -> Repair:
    return Repair(RepairKind.ROLL_BACK_SERVICE, service.spec.annotations.name)


def reconcile_error(service: Service) -> Finding:
    """Returns the finding for a service that the leader's control loops have failed to process."""
    return Finding(
        RECONCILE_ERROR_TOPIC,
        "has a reconcile error",
        service.reconcile_error,
        RECONCILE_ERROR_ADVICE,
        f"orch service inspect {_name(service)}",
    )


# ---- tasks that ended ----------------------------------------------------------------------------


def failure(snapshot: Snapshot, service: Service, task: Task, times: int) -> Finding:
    """Returns the finding for a failed task, the latest of `times` consecutive failures in its slot.

    The wording depends on the reason, such as a crash, a missing image or lack of memory.
    """
    repeats = f", {times} times in a row" if times > 1 else ""
    cause = f"{snapshot.task_name(task)} on {snapshot.node_name(task.node_id)}{repeats}: {failure_text(task)}"
    return replace(_failure_by_reason(service, task, cause, is_repeated=times > 1), task=task)


def _failure_by_reason(service: Service, task: Task, cause: str, *, is_repeated: bool) -> Finding:
    status = task.status
    if status.reason == types.FAILURE_REASON_OOM:
        return out_of_memory(service, cause)
    if status.reason == types.FAILURE_REASON_UNHEALTHY:
        return unhealthy(service, cause)
    if status.reason == types.FAILURE_REASON_IMAGE:
        image = task.spec.container.image
        advice = "Check its name and tag, and run `orch login` if it is private."
        command = f"orch pull {quote(image)}"
        # An image that is pinned by ID came from no registry, and a pull could fetch a stranger's image of the same
        # name.
        if task.spec.container.image_digest.startswith("sha256:"):
            advice = "Bring back a node that has it, or build or load it and deploy again."
            command = "orch image ls"
        return Finding("image", f"cannot get its image {image}", cause, advice, command)
    has_started = status.state != types.TASK_STATE_REJECTED and status.container.started_at_unix_ms
    if not has_started:
        return Finding("rejected", "cannot start", cause, "Correct this on the node, or in the stack file.", "")
    if status.state == types.TASK_STATE_COMPLETE:
        summary = "keeps exiting" if is_repeated else "has exited"
        advice = (
            f"{exit_advice(task).capitalize()}. "
            f"If it is meant to start again, let it run for at least {duration(defaults.CLEAN_EXIT_MS)}."
        )
        return Finding("crash", summary, cause, advice, _logs_command(service))
    return crash(service, cause, is_repeated=is_repeated)


def crash(service: Service, cause: str, *, is_repeated: bool) -> Finding:
    """Returns the finding for a service whose application has crashed, once or repeatedly."""
    summary = "keeps crashing" if is_repeated else "has just crashed"
    advice = "Find the error in its output. It is restarted meanwhile."
    return Finding("crash", summary, cause, advice, _logs_command(service))


def not_listening(service: Service, cause: str) -> Finding:
    """Returns the finding for a service whose task has not opened a required port in time."""
    return Finding("slow", "does not listen", cause, "See in its output what it is doing.", _logs_command(service))


def unhealthy(service: Service, cause: str) -> Finding:
    """Returns the finding for a service that fails its health check."""
    advice = "Check the application and its healthcheck."
    return Finding("health", "fails its health check", cause, advice, _logs_command(service))


def out_of_memory(service: Service, cause: str) -> Finding:
    """Returns the finding for a service whose tasks were OOM-killed, with advice to give it more memory."""
    limit = service.spec.task.resources.limits.memory_bytes
    if not limit or is_standalone(service):
        advice = "Give it more memory, or make it use less."
        command = "orch stats --no-stream"
    else:
        advice = "Give it more memory, or make it use less. This command doubles its limit."
        if service.stack_id:
            advice += " To keep that, set deploy.resources.limits.memory in the stack file."
        command = f"orch service update --limit-memory {math.ceil(2 * limit / _MIB)}M {_name(service)}"
    return Finding("memory", "ran out of memory", cause, advice, command)


def given_up(snapshot: Snapshot, service: Service, task: Task, summary: str) -> Finding:
    """Returns the finding for a failed task that the restart policy will not replace."""
    cause = failure(snapshot, service, task, task.restart_count + 1).cause
    return Finding(
        "failed",
        summary,
        f"{cause}; its restart policy allows no more attempts",
        f"Remove the cause, then run `orch service restart {_name(service)}`.",
        _logs_command(service) if task.status.container.started_at_unix_ms else "",
        task=task,
        since_unix_ms=task.status.timestamp_unix_ms,
    )


def failed_migration(snapshot: Snapshot, service: Service, failed: Finding) -> Finding:
    """Returns the `given_up` finding of a migration, with advice for the whole release that waits for it.

    Restarting or resuming would repeat the failure, and rolling back only the migration would leave the rest waiting.
    """
    if not can_roll_back(service):
        return replace(failed, advice="Fix the cause and deploy again.")
    stack = snapshot.stack_name(service)
    return replace(
        failed,
        advice="Fix the cause and deploy again, or roll back the whole stack.",
        command=f"orch rollback {stack}",
        repair=Repair(RepairKind.ROLL_BACK_STACK, stack),
    )


# ---- tasks that lack a node ----------------------------------------------------------------------


def on_down_node(snapshot: Snapshot, task: Task) -> Finding:
    """Returns the finding for a task on a node that is down, which keeps its slot until its grace period ends."""
    node = snapshot.node_name(task.node_id)
    left_ms = snapshot.replaced_at_unix_ms(task) - snapshot.now_unix_ms
    return Finding(
        "node",
        "is affected by a node failure",
        f"{snapshot.task_name(task)} is on {node}, which is down",
        f"If the node is not back in {duration(left_ms)}, orch gives up the task. "
        f"`orch node drain {quote(node)}` does that at once.",
    )


def refusal_text(snapshot: Snapshot, task: Task, refusal: Refusal) -> str:
    """Describes why the scheduler refused some nodes for a task, as in ``node-1, node-2: insufficient memory``."""
    names = ", ".join(sorted(map(snapshot.node_name, refusal.node_ids)))
    others = refusal.node_count - len(refusal.node_ids)
    if others > 0:
        names += f" and {others} more"
    is_down = refusal.filter == "ready" and all(each in snapshot.down for each in refusal.node_ids)
    reason = "down" if is_down else refusal.reason
    if refusal.filter == "resource" and (reserved := _reservations(task)):
        reason += f" (the task reserves {reserved})"
    if refusal.filter == "lost":
        return f"its volume {refusal.volume} was {reason}"
    if refusal.volume:
        return f"its volume {refusal.volume} is on {names}" + (f", which is {reason}" if is_down else f": {reason}")
    return f"{names}: {reason}" if names else reason


def _reservations(task: Task) -> str:
    reserved = task.spec.resources.reservations
    amounts = []
    if reserved.memory_bytes:
        amounts.append(as_size(reserved.memory_bytes))
    if reserved.nano_cpus:
        amounts.append(f"{as_cpus(reserved.nano_cpus)} CPUs")
    return " and ".join(amounts)


def unready_node_ids(task: Task) -> list[str]:
    """Returns the IDs of the nodes that the scheduler refused for a task because they accept no tasks at all."""
    return [node_id for each in task.refusals if each.filter == "ready" for node_id in each.node_ids]


def unplaced(snapshot: Snapshot, task: Task, caused_by: str) -> Finding:
    """Returns the finding for a task for which the scheduler finds no node.

    `caused_by` is the problem key of a node that could otherwise run the task, or empty.
    """
    refusals = sorted(task.refusals, key=lambda each: each.filter != "resource")
    reasons = "; ".join(refusal_text(snapshot, task, each) for each in refusals)
    cause = f"{snapshot.task_name(task)} cannot be placed: {reasons or task.status.error or task.status.message}"
    volumes = [each.volume for each in refusals if each.volume]
    if any(each.filter == "lost" for each in refusals):
        has_standby = stranded_standby(snapshot, volumes[0]) is not None
        advice = f"It starts when you {loss_advice(quote(volumes[0]), has_standby=has_standby)}."
        repair = volume_repair(volumes[0], has_standby=has_standby)
        finding = Finding("volume", "is waiting for its data", cause, advice, repair=repair)
        lost = (copy for copy in snapshot.info.unusable_copies if copy.node_id in refusals[0].node_ids)
        caused_by = next((f"volume/{copy.id}" for copy in lost if copy.volume == volumes[0]), "")
    elif volumes:
        finding = _waiting_for_data(snapshot, task, volumes[0], cause)
    else:
        finding = _without_node(task, cause)
        if caused_by:
            otherwise = finding.advice[0].lower() + finding.advice[1:]
            finding = replace(finding, advice=f"It starts when the node works again. Otherwise: {otherwise}")
    return replace(finding, since_unix_ms=task.meta.created_at_unix_ms, caused_by=caused_by)


def _waiting_for_data(snapshot: Snapshot, task: Task, volume: str, cause: str) -> Finding:
    down = [node_id for node_id in unready_node_ids(task) if node_id in snapshot.down]
    protection = stranded_standby(snapshot, volume) if down else None
    troubled = (each for each in snapshot.info.troubled_volumes if each.copy.volume == volume)
    on_failed_disk = next((each for each in troubled if failure_under(snapshot, each.copy)), None)
    repair: Repair | None = None
    if on_failed_disk:
        advice = failed_disk_advice(snapshot, on_failed_disk)
    elif protection:
        advice, _, offers_failover = outage_advice(snapshot, volume, down[0], protection.copy.standby.node_id)
        if offers_failover:
            repair = Repair(RepairKind.FAIL_OVER_VOLUME, volume)
            if protection.has_backup:
                advice += f" For an earlier state, run `orch volume restore {quote(volume)}`."
    elif down and creator_key(volume):
        node = snapshot.node_name(down[0])
        advice = (
            f"Bring {node} back, and the task starts. An anonymous volume has no backup, so if the node is lost for "
            f"good, `orch node drain --force {quote(node)}` starts the task elsewhere WITHOUT its data."
        )
    elif down:
        node = snapshot.node_name(down[0])
        advice = (
            f"Bring {node} back, and the task starts. If the node is lost for good, "
            f"run `orch volume restore {quote(volume)}`, or import an archive to a node without this volume: "
            f"`orch volume import --force --replaces {quote(node)} --node NODE {quote(volume)} FILE`. "
            "If it has neither a backup nor a standby, "
            f"`orch node drain --force {quote(node)}` starts the task elsewhere WITHOUT its data."
        )
        repair = Repair(RepairKind.RESTORE_VOLUME, volume)
    else:
        advice = f"Let that node take the task, or move the data with `orch volume move {quote(volume)} NODE`."
        if is_standalone(task):
            advice += " A container cannot follow its data: for that, remove the container, and run it again."
    return Finding("volume", "is waiting for its data", cause, advice, repair=repair)


def _without_node(task: Task, cause: str) -> Finding:
    filters = {each.filter for each in task.refusals}
    if "quota" in filters:
        advice = "Use less, or ask an admin to raise the quota."
        return Finding("quota", "is blocked by a quota", cause, advice, "orch team ls")
    if "resource" in filters:
        advice = "Lower deploy.resources.reservations, run fewer replicas, or add a node."
        return Finding("placement", "has no room", cause, advice)
    if "device" in filters:
        advice = "Describe the devices in /etc/cdi on a node that has them, or ask for others."
        return Finding("placement", "lacks its devices", cause, advice)
    if "platform" in filters:
        advice = "Build or choose an image for the platform of your nodes, or add a node that can run this one."
        return Finding("placement", "has no node for its platform", cause, advice)
    if "volume" in filters:
        advice = "Wait if the volume is being moved or restored. Otherwise use the commands that the cause names."
        return Finding("volume", "cannot use a copy of its volume", cause, advice, "orch volume ls")
    advice = "Change what the service asks for, or change or add a node."
    return Finding("placement", "has no suitable node", cause, advice)


# ---- updates -------------------------------------------------------------------------------------


def away_from_data(service: Service) -> Finding:
    """Returns the finding for a release that cannot start until a volume is moved to an eligible node."""
    return Finding(
        "move",
        "has a release that waits for a volume",
        f"it {service.rollout.wait.message}",
        "Move the volume, or deploy a placement that allows its node.",
        since_unix_ms=service.rollout.wait.since_unix_ms,
    )


def paused_update(service: Service, caused_by: str) -> Finding:
    """Returns the finding for a paused update or rollback.

    `caused_by` is the key of the service's problem that caused the pause, or empty.
    """
    status = service.rollout.update
    is_update = not was_rolled_back(service)
    advice = "Continue it when you are ready."
    command = f"orch rollout resume {_name(service)}"
    has_failed = bool(caused_by) or is_paused_by_failure(service)
    should_roll_back = has_failed and can_roll_back(service)
    # After a failure, resuming would spread the failure, so that command is only mentioned in the advice.
    if should_roll_back:
        advice = f"Roll back, or deploy a corrected revision. `{command}` continues despite the failure."
        command = f"orch rollback {_name(service)}"
    elif caused_by:
        advice = f"Deploy a corrected revision. `{command}` continues despite the failure."
        command = ""
    return Finding(
        "update",
        "has a paused update" if is_update else "has a paused rollback",
        status.message,
        advice,
        command,
        Severity.WARNING,
        since_unix_ms=status.started_at_unix_ms,
        caused_by=caused_by,
        repair=_rollback(service) if should_roll_back else None,
    )


def stranded(snapshot: Snapshot, service: Service, caused_by: str) -> Finding:
    """Returns the finding for a new revision that will not start, because its dependency was rolled back."""
    stack = snapshot.stack_name(service)
    return Finding(
        "dependency",
        "has a new revision that will not start",
        f"it {service.rollout.wait.message}",
        "Roll back the rest of the release, or deploy a corrected one.",
        f"orch rollback {stack}" if stack else "",
        since_unix_ms=service.rollout.wait.since_unix_ms,
        caused_by=caused_by,
        repair=Repair(RepairKind.ROLL_BACK_STACK, stack) if stack else None,
    )


def failing_requests(service: Service) -> Finding:
    """Returns the finding for a new revision that failed error-rate analysis and has not been rolled back."""
    stack = service.spec.annotations.labels.get(NAMESPACE_LABEL, "")
    return Finding(
        "update",
        "has a canary that fails requests" if has_canary(service) else "has a new revision that fails requests",
        request_failure(service),
        "Roll back, or deploy a corrected revision.",
        f"orch rollback {stack}" if service.rollout.evaluation.old_service_id else f"orch rollback {_name(service)}",
        repair=Repair(RepairKind.ROLL_BACK_STACK, stack)
        if service.rollout.evaluation.old_service_id
        else _rollback(service),
        since_unix_ms=service.rollout.update.started_at_unix_ms,
    )


def unless_it_undoes_a_rollback(snapshot: Snapshot, service: Service, finding: Finding) -> Finding:
    """Returns a finding with its advice to roll back replaced, if the stack's release is itself a rollback.

    Rolling back again would restore the release that the user has just given up. Any other finding is returned
    unchanged.
    """
    stack = snapshot.stacks.get(service.stack_id)
    rolls_back = finding.repair and finding.repair.kind in (RepairKind.ROLL_BACK_SERVICE, RepairKind.ROLL_BACK_STACK)
    if not rolls_back or stack is None or not stack.current.restored_release:
        return finding
    name = stack.annotations.name
    advice = (
        f"The rollback to release {stack.current.restored_release} does not work. Deploy a corrected release, "
        f"or choose another with `orch rollback {name} --to RELEASE`."
    )
    return replace(finding, advice=advice, command=f"orch stack history {name}", repair=None)


def rolled_back(snapshot: Snapshot, service: Service, failed: Task | None) -> Finding:
    """Returns the finding for a service whose update was rolled back automatically.

    `failed` is a failed task of the abandoned revision, if one is known.
    """
    cause = request_failure(service) or "the new revision did not come up"
    if service.rollout.rolls_with_pod and not failed and not request_failure(service):
        cause = f"the new revision of its pod with {sidecar_target(service.spec.task)} failed"
    if failed:
        cause += f": {failure(snapshot, service, failed, 1).cause}"
    elif unmet := unmet_reason(constraints_of(service.previous.spec.task), snapshot.nodes.values()):
        cause += f": {unmet}"
    return Finding(
        "update",
        "was rolled back",
        cause,
        "The previous revision is back. Deploy a corrected one.",
        severity=Severity.WARNING,
        task=failed,
        since_unix_ms=service.rollout.update.started_at_unix_ms,
    )


def at_maximum(service: Service) -> Finding | None:
    """Returns a finding if an autoscaled service is at its `max` and needs more replicas, or else None.

    The need must have lasted for the scale-down delay.
    """
    config = service.spec.autoscale
    since_ms = service.autoscale.short_since_unix_ms
    if not since_ms or service.spec.mode.replicated.replicas != config.max_replicas:
        return None
    cause = f"its usage is above the target, and x-orch.autoscale.max is {config.max_replicas}"
    return Finding(
        "maximum", "is at its maximum replica count", cause, "Raise max or the target.", since_unix_ms=since_ms
    )
