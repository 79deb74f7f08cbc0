"""Puts a service's rollout into a given state, for tests that do not run the orchestrator."""

from orch_model.services.rollouts import complete_update, forget_update, pause_update, resume_update
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import RolloutUpdate, Service
from orch_support.clock import now_unix_ms

_ROLLBACKS = (
    types.UPDATE_STATE_ROLLBACK_STARTED,
    types.UPDATE_STATE_ROLLBACK_PAUSED,
    types.UPDATE_STATE_ROLLBACK_COMPLETED,
)


def set_update_state(service: Service, state: types.UpdateState.ValueType) -> None:
    """Changes a service so that `update_state` returns `state`. The update keeps its message and its times."""
    if state == types.UPDATE_STATE_UNSPECIFIED:
        forget_update(service)
        return
    update = service.rollout.update
    update.kind = RolloutUpdate.KIND_ROLLBACK if state in _ROLLBACKS else RolloutUpdate.KIND_UPDATE
    if state in (types.UPDATE_STATE_COMPLETED, types.UPDATE_STATE_ROLLBACK_COMPLETED):
        complete_update(service, update.message, update.completed_at_unix_ms or now_unix_ms())
        return
    update.completed_at_unix_ms = 0
    if state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED):
        pause_update(service, update.message)
    else:
        resume_update(service)
