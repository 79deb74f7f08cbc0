"""Decides whether an atomic release has failed, and which service is to blame.

An atomic release (``orch deploy --atomic``) succeeds as a whole, or `stacks.atomic` rolls back the whole stack.
"""

from collections.abc import Iterable

from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.rollback_targets import UNSUCCESSFUL
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import is_in_release, is_successful, request_failure
from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import has_paused_update, is_undecided, release_phase, was_rolled_back
from orch_model.services.slot_health import last_exit
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import ReleaseFailure, Service, Stack, StackRelease, Task


def is_open(stack: Stack) -> bool:
    """Returns whether the leader may still have to roll back a stack's current release."""
    release = stack.current
    if not release.HasField("atomic") or release.atomic.refusal or stack.pending_delete:
        return False
    return release.atomic.HasField("failure") or release.phase != objects.ROLLOUT_PHASE_SUCCEEDED


def is_overdue(release: StackRelease, now_ms: int) -> bool:
    """Returns whether an atomic release has missed its deadline."""
    return 0 < release.atomic.deadline_unix_ms <= now_ms and not is_successful(release)


def only_awaits_promotion(services: Iterable[Service]) -> bool:
    """Returns whether a release waits only for a user to promote its canaries. The deadline does not apply then."""
    phases = {release_phase(service) for service in services if is_in_release(service) and not is_waiting(service)}
    return objects.ROLLOUT_PHASE_CANARY in phases and objects.ROLLOUT_PHASE_IN_PROGRESS not in phases


def removes_service(stack: Stack, name: str) -> bool:
    """Returns whether rolling back a stack's atomic release would remove a service, because the release added it."""
    fallback = (release for release in stack.history if release.number == stack.current.atomic.fallback_release)
    return all(spec.annotations.name != name for release in fallback for spec in release.spec.services)


def failure_of(reader: StoreReader, stack: Stack) -> ReleaseFailure:
    """Returns the service and task that most likely caused an atomic release to fail, and the reason.

    The result is stored in the release, because the rollback soon removes the failed tasks.
    """
    since_ms = stack.current.deployed_at_unix_ms

    def has_halted(service: Service) -> bool:
        is_rolled_back = was_rolled_back(service) and service.rollout.update.started_at_unix_ms >= since_ms
        return has_paused_update(service) or is_rolled_back

    def last_crash(service: Service) -> Task | None:
        failed = filter(task_states.has_failed, reader.find(Task, service_id=service.id))
        return last_exit(task for task in failed if task.status.timestamp_unix_ms >= since_ms)

    def blame(service: Service) -> tuple[bool, ...]:
        """Returns a sort key. The service with the highest one is the most likely cause."""
        has_failed = service.rollout.phase in UNSUCCESSFUL or has_halted(service)
        # All members of a pod stop together, and the crash of a main task also ends its sidecars.
        has_crashed = has_failed and last_crash(service) is not None
        is_first = has_crashed and not sidecar_target(service.spec.task)
        return has_failed, has_crashed, is_first, is_undecided(service), not is_waiting(service)

    service = max(filter(is_in_release, reader.find(Service, stack_id=stack.id)), key=blame, default=Service())
    task = last_crash(service) or reader.get(Task, service.rollout.evaluation.task_id) or Task()
    if has_halted(service):
        reason = service.rollout.update.message
    elif service.rollout.phase in UNSUCCESSFUL:
        reason = request_failure(service) or "it has failed"
    else:
        reason = "it has not converged in time"
    if detail := task.status.error or task.status.message:
        reason += f" ({detail})"
    return ReleaseFailure(service=name_of(service), reason=reason, task_id=task.id)
