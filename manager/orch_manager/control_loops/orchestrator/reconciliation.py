"""The state of one service's reconciliation within an orchestrator step: its writes, timer and leftover actions."""

from collections.abc import Callable
from typing import Final

from orch_manager.clock import IdSource
from orch_manager.control_loops.orchestrator import writes
from orch_manager.control_loops.orchestrator.decisions import (
    Action,
    Create,
    Decisions,
    ServiceContext,
    SetDesired,
    SetMove,
    slot_of_action,
)
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_model.services.modes import Slot, slot_of
from orch_proto.objects_pb2 import Service

#: If more than this many actions do not fit into a step, they are kept for the next steps instead of being computed
#: again.
_LONGEST_REDECIDED: Final = STAGED_OBJECTS


class Reconciliation:
    """Applies the orchestrator's decisions about one service, as far as they fit into the transaction.

    Args:
        transaction: the step's transaction.
        service_id: the ID of the service, which must exist.
        ids: generates task IDs.
        context: returns the input to the next decision, which includes the writes so far.
        awaits_reports: returns whether a finished update must still wait for the nodes to report on its last requests
            (`ErrorRateAnalyzer.awaits_reports`).
    """

    def __init__(
        self,
        transaction: Transaction,
        service_id: str,
        ids: IdSource,
        context: Callable[[], ServiceContext],
        awaits_reports: Callable[[Transaction, Service], bool],
    ) -> None:
        self.transaction = transaction
        self.context = context
        self.awaits_reports = awaits_reports
        self._service_id = service_id
        self._ids = ids
        #: When to reconcile the service again even if nothing changes, in Unix milliseconds, or None for no timer.
        self.wake_ms: int | None = None
        #: Whether the service must be reconciled again in the next step.
        self.is_unfinished = False
        #: The actions that did not fit into this step and are kept for the next steps, by slot.
        self.backlog: dict[Slot, list[Action]] = {}

    @property
    def service(self) -> Service:
        """The current version of the service, including the writes that this transaction has staged."""
        service = self.transaction.get(Service, self._service_id)
        assert service is not None
        return service

    def wake_at(self, at_ms: int | None) -> None:
        """Requests another reconciliation of the service no later than `at_ms`. Does nothing if that is None."""
        if at_ms is not None and (self.wake_ms is None or at_ms < self.wake_ms):
            self.wake_ms = at_ms

    def apply(self, decisions: Decisions) -> bool:
        """Stages the task changes in `decisions`, and adopts their timer.

        Returns False if the transaction is full, so that the remaining actions must wait for the next step.
        """
        self.wake_at(decisions.wake_ms)
        service = self.service
        actions = decisions.actions
        for position, action in enumerate(actions):
            # A task's shutdown and its replacement must be committed together.
            is_paired = isinstance(action, SetDesired | SetMove) and any(
                isinstance(later, Create) and later.slot == slot_of(action.task)
                for later in actions[position + 1 : position + 5]
            )
            if not self.transaction.has_room(4 if is_paired else 1):
                self.is_unfinished = True
                if len(actions) - position > _LONGEST_REDECIDED:
                    self.backlog = _by_slot(actions, position)
                return False
            writes.apply(self.transaction, service, action, self._ids)
        return True


def _by_slot(actions: list[Action], applied: int) -> dict[Slot, list[Action]]:
    """Groups the remaining actions by slot, leaving out every slot that the first `applied` actions touched."""
    groups: dict[Slot, list[Action]] = {}
    for action in actions:
        groups.setdefault(slot_of_action(action), []).append(action)
    for action in actions[:applied]:
        groups.pop(slot_of_action(action), None)
    return groups
