"""Recognises jobs and one-shot services, so that a rollback can restore them without running them again.

An earlier migration would refuse or damage the newer schema that the abandoned release has left in the database.

A job is recognised by its mode. A one-shot service looks like a server until its tasks exit with code 0, so
`Service.has_completed` records when that has happened. A server can exit with code 0 too, so the flag is cleared if the
same command later keeps running.
"""

from collections.abc import Sequence

from orch_manager.releases.dependencies import awaited_to_complete
from orch_manager.state import task_states
from orch_model.services.modes import JOB_MODES, desired_tasks
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import is_successful
from orch_model.services.revisions import AnyRevision, belongs_to, is_stable, is_waiting
from orch_model.services.rollout_status import may_be_one_shot, start_evaluation
from orch_model.services.rollouts import set_wait
from orch_model.services.vacancies import not_restarted
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Stack, StackRelease, Task
from orch_proto.specs_pb2 import ServiceSpec

NOT_RUN = "not run again; --run-jobs would run it"


def may_complete(service: Service) -> bool:
    """Returns whether a service may be a one-shot service. A sidecar is not, because it must run in every new pod."""
    return may_be_one_shot(service) and not service.spec.endpoint.routes and not sidecar_target(service.spec.task)


def has_just_completed(service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether a task has completed in every slot of a service that `may_complete`."""
    if is_waiting(service) or any(map(task_states.should_run, tasks)):
        return False
    done, _ = not_restarted(service, [], list(tasks))
    return len(done) >= (desired_tasks(service) or 1)


def counts_as_server_ms(service: Service, tasks: Sequence[Task]) -> int | None:
    """Returns when a service that once completed will have run long enough to count as a server, in Unix milliseconds.

    Returns None if no task of its latest revision is running.
    """
    running = (task for task in tasks if task_states.is_serving(task) and belongs_to(task, service))
    return min((task.running_since_unix_ms + defaults.DEPLOY_ONE_SHOT_WAIT_MS for task in running), default=None)


def runs_once(spec: ServiceSpec, current: Service | None) -> bool:
    """Returns whether a spec is a job without a schedule, or a one-shot task that `current` has already completed."""
    if spec.mode.WhichOneof("mode") in JOB_MODES:
        return not spec.HasField("schedule")
    if current is None:
        return False
    if is_stable(current) and _is_same_work(current.spec, spec):
        return current.has_completed
    revisions: Sequence[AnyRevision] = (current, current.previous)
    return any(each.has_completed and _is_same_work(each.spec, spec) for each in revisions)


def completed_in_history(stack: Stack, restored: StackRelease) -> set[str]:
    """Returns the names of the one-shot services in the release `restored`, according to the stack's history."""
    specs = {spec.annotations.name: spec for spec in restored.spec.services}
    names: set[str] = set()
    for release in reversed(stack.history):  # oldest first, so that later releases override earlier ones
        for spec in release.spec.services:
            name = spec.annotations.name
            if name not in specs or not _is_same_work(spec, specs[name]):
                continue
            if name in release.completed_services:
                names.add(name)
            elif is_successful(release):
                names.discard(name)
    # If others depend on a service with `service_completed_successfully`, it is a one-shot task, whatever its history.
    for spec in specs.values():
        names.update(name for name in awaited_to_complete(spec) if may_complete(Service(spec=specs.get(name))))
    return names


def skip_run(service: Service, now_ms: int) -> None:
    """Marks a service's latest revision as completed without running it. This modifies `service`."""
    service.rollout.is_skipped = service.has_completed = True
    service.stable_revision = service.revision
    set_wait(service, None)
    start_evaluation(service, now_ms)


def _is_same_work(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Returns whether two specs have the same image, command, environment and restart condition.

    Networks and secrets are not compared, because a stack's history refers to them by name and a service by ID.
    """
    left, right = one.task.container, other.task.container
    is_same_image = (left.image_digest or left.image) == (right.image_digest or right.image)
    is_same_command = (left.entrypoint, left.args, left.env) == (right.entrypoint, right.args, right.env)
    return is_same_image and is_same_command and one.task.restart.condition == other.task.restart.condition
