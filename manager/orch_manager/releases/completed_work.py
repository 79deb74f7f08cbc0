"""A rollback does not repeat work that is done: an earlier migration must not meet a later schema.

A job is known by its mode. A one-shot task looks like a server until it completes, so that fact is stored.
A server may exit with 0 too, so the fact is withdrawn if the same application later stays up.
"""

from __future__ import annotations

from collections.abc import Sequence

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
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY

NOT_RUN = "not run again; --run-jobs would run it"


def may_complete(service: Service) -> bool:
    """Returns whether a service may be a one-shot task. A sidecar is not, since each new pod needs its work."""
    return may_be_one_shot(service) and not service.spec.endpoint.routes and not sidecar_target(service.spec.task)


def has_just_completed(service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether every slot of a service that `may_complete` has done its work."""
    if is_waiting(service) or any(map(task_states.should_run, tasks)):
        return False
    done, _ = not_restarted(service, [], list(tasks))
    return len(done) >= (desired_tasks(service) or 1)


def counts_as_server_ms(service: Service, tasks: Sequence[Task]) -> int | None:
    """Returns when an application that has once completed will have stayed up for too long. None unless it runs."""
    running = (task for task in tasks if task_states.is_serving(task) and belongs_to(task, service))
    return min((task.running_since_unix_ms + defaults.DEPLOY_ONE_SHOT_WAIT_MS for task in running), default=None)


def runs_once(spec: ServiceSpec, current: Service | None) -> bool:
    """Returns whether a spec is a job without a schedule, or an application that its service has run to completion."""
    if spec.mode.WhichOneof("mode") in JOB_MODES:
        return not spec.HasField("schedule")
    if current is None:
        return False
    if is_stable(current) and _is_same_work(current.spec, spec):
        return current.has_completed
    revisions: Sequence[AnyRevision] = (current, current.previous)
    return any(each.has_completed and _is_same_work(each.spec, spec) for each in revisions)


def completed_in_history(stack: Stack, restored: StackRelease) -> set[str]:
    """Returns the names of a release's one-shot tasks, as far as the stack's history knows them."""
    specs = {spec.annotations.name: spec for spec in restored.spec.services}
    names: set[str] = set()
    for release in reversed(stack.history):  # a later release knows better
        for spec in release.spec.services:
            name = spec.annotations.name
            if name not in specs or not _is_same_work(spec, specs[name]):
                continue
            if name in release.completed_services:
                names.add(name)
            elif is_successful(release):
                names.discard(name)
    # If others depend on a service with `service_completed_successfully`, it is a one-shot task, whatever its history.
    dependencies = [each for spec in specs.values() for each in spec.depends_on]
    for each in dependencies:
        is_awaited = each.condition == DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
        if is_awaited and may_complete(Service(spec=specs.get(each.service))):
            names.add(each.service)
    return names


def skip_run(service: Service, now_ms: int) -> None:
    """Lets the latest revision of an editable service count as completed. It gets no tasks."""
    service.rollout.is_skipped = service.has_completed = True
    service.stable_revision = service.revision
    set_wait(service, None)
    start_evaluation(service, now_ms)


def _is_same_work(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Leaves out references to networks and secrets, which a release of a stack has in another form."""
    left, right = one.task.container, other.task.container
    is_same_image = (left.image_digest or left.image) == (right.image_digest or right.image)
    is_same_command = (left.entrypoint, left.args, left.env) == (right.entrypoint, right.args, right.env)
    return is_same_image and is_same_command and one.task.restart.condition == other.task.restart.condition
