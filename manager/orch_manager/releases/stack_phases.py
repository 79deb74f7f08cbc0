"""Combines the rollout phases of a stack's services into the phase of its current release."""

from typing import Final

from orch_manager.releases.atomic import is_open, only_awaits_promotion
from orch_manager.releases.migrations import is_finishing_migration
from orch_manager.releases.pending_removal import finish_pending_removals
from orch_manager.releases.pods import is_given_up
from orch_manager.state.queries import name_of
from orch_manager.state.reconcile_errors import attempt
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import desired_tasks
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import is_stable
from orch_model.services.rollouts import release_phase
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import RolloutPhase, Service, Stack

#: A release's phase is the first of these phases that any of its services is in.
_WORST_FIRST: Final = (
    objects.ROLLOUT_PHASE_FAILED,
    objects.ROLLOUT_PHASE_PAUSED,
    objects.ROLLOUT_PHASE_CANARY,  # the services that depend on it stay in progress
    objects.ROLLOUT_PHASE_IN_PROGRESS,
    objects.ROLLOUT_PHASE_MONITORING,
    objects.ROLLOUT_PHASE_SUCCEEDED,
)
_FINAL: Final = (objects.ROLLOUT_PHASE_SUCCEEDED, objects.ROLLOUT_PHASE_ROLLED_BACK)


class StackPhaseRecorder:
    """The control loop that derives the phase of a stack's current release from those of its services."""

    def __init__(self) -> None:
        self._dirty: dict[str, None] = {}

    def reset(self, reader: StoreReader) -> None:
        """Queues the stacks whose phase can still change."""
        self._dirty = {stack.id: None for stack in reader.all(Stack) if stack.current.phase not in _FINAL}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues a stack that was deployed, or that has a service with a new phase."""
        if isinstance(new, Stack) and (
            new.current.phase == objects.ROLLOUT_PHASE_IN_PROGRESS or new.current.atomic.refusal
        ):
            self._dirty[object_id] = None
        elif kind is Service and isinstance(old, Service):
            has_same_phase = isinstance(new, Service) and new.rollout.phase == old.rollout.phase
            if not has_same_phase:
                self._dirty[old.stack_id] = None

    def has_work(self) -> bool:
        """Returns whether a phase may have changed."""
        return bool(self._dirty)

    def step(self, transaction: Transaction) -> int | None:
        """Stores the phases that have changed."""
        for stack_id in list(self._dirty):
            if not transaction.has_room():
                break
            del self._dirty[stack_id]
            stack = transaction.get(Stack, stack_id)
            if stack is not None and stack.current.phase not in _FINAL:
                attempt(stack, self._record, transaction, stack)
        return None

    def _record(self, transaction: Transaction, stack: Stack) -> None:
        services = transaction.find(Service, stack_id=stack.id)
        found = {release_phase(service) for service in services if is_in_release(service)}
        if any(map(is_finishing_migration, services)):  # A pruned migration may need other pruned services.
            found.add(objects.ROLLOUT_PHASE_IN_PROGRESS)
        if any(was_scaled_away(transaction, service) for service in services):
            # Otherwise the release would remove the pruned services and become a target for rollbacks, without a test.
            has_failed = stack.current.phase == objects.ROLLOUT_PHASE_FAILED
            found.add(objects.ROLLOUT_PHASE_FAILED if has_failed else objects.ROLLOUT_PHASE_IN_PROGRESS)
        phase = min(found, key=_WORST_FIRST.index, default=objects.ROLLOUT_PHASE_SUCCEEDED)
        if stack.current.atomic.HasField("failure") and is_open(stack):
            return  # The leader is about to roll the release back.
        if stack.current.atomic.deadline_unix_ms and only_awaits_promotion(services):
            stack = copy_of(stack)
            stack.current.atomic.deadline_unix_ms = 0
            transaction.stage(stack)
        # After a user has removed or rolled back a service, pruned services stay until the next deploy.
        if stack.current.keeps_pending_removals:
            services = [service for service in services if is_given_up(transaction, service)]
        if phase == objects.ROLLOUT_PHASE_SUCCEEDED and not finish_pending_removals(transaction, services):
            self._dirty[stack.id] = None  # success is final, so it is stored only after the last removal
        else:
            _set_phase(transaction, stack, phase)


def is_being_evaluated(reader: StoreReader, stack_id: str) -> bool:
    """Returns whether a stack's current release is still open, so that a crash of any of its services fails it.

    A release whose canaries await promotion is not evaluated, because that wait can take days.
    """
    stack = reader.get(Stack, stack_id)
    return stack is not None and stack.current.phase not in (*_FINAL, objects.ROLLOUT_PHASE_CANARY)


def was_scaled_away(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service was scaled to zero before it had worked, although its stack's release asks for tasks.

    Its rollout succeeds, because it has nothing left to do, but that proves nothing.
    """
    if desired_tasks(service) != 0 or is_stable(service) or not is_in_release(service):
        return False
    declared = (reader.get(Stack, service.stack_id) or Stack()).current.spec.services
    return any(spec.annotations.name == name_of(service) and spec.mode != service.spec.mode for spec in declared)


def _set_phase(transaction: Transaction, stack: Stack, phase: RolloutPhase.ValueType) -> None:
    """Stores the phase of a stack's current release."""
    if phase != stack.current.phase and not stack.pending_delete:
        edited = copy_of(stack)
        edited.current.phase = phase
        transaction.stage(edited)
