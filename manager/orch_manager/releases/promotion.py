"""Promotes canaries, which lets an update replace the remaining tasks. No I/O."""

from collections.abc import Iterable

from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.services.canary import awaits_promotion, has_canary, is_canary, promotion_refusal
from orch_model.services.rollout_status import start_evaluation
from orch_model.services.rollouts import start_update
from orch_proto.objects_pb2 import ROLLOUT_PHASE_CANARY, Service, Task
from orch_proto.types_pb2 import CANARY_STAGE_FORCED
from orch_rpc.errors import FailedPrecondition


def with_canary_promoted(service: Service, now_ms: int) -> Service:
    """Returns a copy of a service whose canaries are promoted. Their earlier failures no longer count."""
    edited = copy_of(service)
    start_evaluation(edited, now_ms)
    start_update(edited, "canary promoted", now_ms)
    return edited


def with_requested_promotion(service: Service, now_ms: int, what: str, *, force: bool) -> Service:
    """Returns a copy of a service whose canaries a user has promoted with `orch rollout promote`.

    Raises:
        FailedPrecondition: the service has no canaries, or they are failing and `force` is not set. The message starts
            with `what`.
    """
    if not has_canary(service):
        raise FailedPrecondition(what, "it has no canary that awaits promotion")
    name = service.spec.annotations.name
    refusal = promotion_refusal(service)
    if refusal and not force:
        advice = f"roll back with `orch rollback {name}`, or continue with `orch rollout promote --force {name}`"
        raise FailedPrecondition(what, refusal, advice)
    edited = with_canary_promoted(service, now_ms)
    if refusal:  # otherwise the same errors would stop the update again
        edited.rollout.update.canary = CANARY_STAGE_FORCED
    return edited


def promotion_time_ms(service: Service, tasks: Iterable[Task]) -> int | None:
    """Returns when a service's canaries are promoted automatically, in Unix milliseconds.

    That is when the youngest canary has run for `promote_after`. Returns None unless all canaries are serving.
    """
    if not awaits_promotion(service) or service.rollout.phase != ROLLOUT_PHASE_CANARY:
        return None
    canaries = [task for task in tasks if is_canary(task, service)]
    if not canaries or not all(map(task_states.is_serving, canaries)):
        return None
    since_ms = max(service.rollout.update.started_at_unix_ms, *(task.running_since_unix_ms for task in canaries))
    return since_ms + service.spec.canary.promote_after_ms
