"""Short names for the states of a `ServiceStatus`, and the groups that they form."""

from typing import Final

from orch_proto.control_pb2 import ServiceStatus

CONVERGED: Final = ServiceStatus.STATE_CONVERGED
WORKING: Final = ServiceStatus.STATE_WORKING
WAITING: Final = ServiceStatus.STATE_WAITING
AWAITS_PROMOTION: Final = ServiceStatus.STATE_AWAITS_PROMOTION
BLOCKED: Final = ServiceStatus.STATE_BLOCKED
UNPLACED: Final = ServiceStatus.STATE_UNPLACED
UNREACHABLE: Final = ServiceStatus.STATE_UNREACHABLE
ROLLING_BACK: Final = ServiceStatus.STATE_ROLLING_BACK
PAUSED: Final = ServiceStatus.STATE_PAUSED
ROLLED_BACK: Final = ServiceStatus.STATE_ROLLED_BACK
FAILED: Final = ServiceStatus.STATE_FAILED

SUCCESSFUL: Final = frozenset({CONVERGED, AWAITS_PROMOTION})
#: The states that may resolve at any moment, because a node returns or a stopping task frees its resources.
STUCK: Final = frozenset({UNPLACED, UNREACHABLE})
#: The states in which a service has not converged, and is not making progress.
STALLED: Final = STUCK | {FAILED, BLOCKED, PAUSED, ROLLED_BACK}


def set_state(
    status: ServiceStatus, state: ServiceStatus.State.ValueType, reason: str, failing_task_id: str = ""
) -> None:
    """Replaces the state of a service, together with the reason and the task that shows it."""
    status.state = state
    status.reason = reason
    status.failing_task_id = failing_task_id


def up_to_date(status: ServiceStatus) -> int:
    """Returns how many running tasks have the latest revision and have not been told to stop."""
    return status.running - status.outdated - status.stopping
