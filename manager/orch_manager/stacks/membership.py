"""Groups individually written objects into stacks by Docker's stack label. See decision 0040."""

from typing import Final

from orch_manager.clock import Clock, IdSource
from orch_manager.releases.dependencies import is_stranded
from orch_manager.releases.stack_releases import note_rollback
from orch_manager.stacks import sources
from orch_manager.stacks.history import DeployStep, RequestOrigin, SeriesTracker, push_release
from orch_manager.stacks.manual_changes import record_write
from orch_manager.stacks.snapshots import amend, declaration, is_declared, snapshot
from orch_manager.state.owners import owner_by_name
from orch_manager.state.queries import name_of
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.transaction import Transaction
from orch_model.access.teams import describe_owner
from orch_model.labels import NAMESPACE_LABEL
from orch_model.limits import STACK_LABEL, stack_size_problems
from orch_model.services.modes import is_standalone
from orch_model.services.releases import is_in_release
from orch_model.services.rollouts import was_rolled_back
from orch_proto import defaults
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLED_BACK, Config, Login, Network, Secret, Service, Stack
from orch_proto.types_pb2 import Annotations
from orch_rpc.authorization import current_call
from orch_rpc.errors import FailedPrecondition, InvalidArgument

_Member = Service | Network | Secret | Config
_STEPS: Final[dict[type[_Member], DeployStep]] = {
    Network: DeployStep.NETWORKS,
    Secret: DeployStep.SECRETS,
    Config: DeployStep.CONFIGS,
    Service: DeployStep.SERVICES,
}
_MESSAGE: Final = "changed outside orch deploy"
_ROLLBACK_MESSAGE: Final = "service rollback"


def current_author() -> str:
    """Returns the current caller's name, as it is recorded in a stack's history.

    Call it in the request's handler, because transactions run in another asyncio task.
    """
    return current_call().caller.author


def requesting_user() -> str:
    """Returns `current_author` during a user's request, and an empty string for the work of nodes and control loops."""
    call = current_call()
    return current_author() if call.method.startswith("Control/") and not call.caller.is_node else ""


class StackMembership:
    """Keeps stacks and their histories in sync with objects that are written one at a time.

    An object joins a stack through Docker's stack label. The methods run within the transaction that writes the object.
    """

    def __init__(self, clock: Clock, ids: IdSource) -> None:
        self._clock = clock
        self._ids = ids
        self._series = SeriesTracker()

    def assign(self, transaction: Transaction, item: StoreObject, what: str) -> None:
        """Sets an object's `stack_id` from its stack label before it is written, and creates the stack if necessary.

        Raises:
            InvalidArgument: the label is not a stack name, or a service would leave its stack.
            FailedPrecondition: the stack has another owner, or its services are still being marked for removal.
        """
        if not isinstance(item, _Member):
            return
        stored: _Member | None = transaction.get(type(item), item.id)
        name = _label(item)
        if stored is not None and item.stack_id:
            if name == _label(stored):
                return
            if isinstance(item, Service):
                advice = f"keep the label {NAMESPACE_LABEL}={_label(stored)}, or create another service"
                raise InvalidArgument(what, "a service cannot leave its stack", advice)
        if name and (owner := owner_by_name(transaction, Stack, name)) != item.team:
            why = f"it belongs to {describe_owner(item.team)}, and stack {name} to {describe_owner(owner)}"
            raise FailedPrecondition(
                what, why, f"leave out the label {NAMESPACE_LABEL}, or create a new object with it"
            )
        item.stack_id = self._open_stack(transaction, name, item.team, what) if name else ""
        stack = transaction.get(Stack, item.stack_id)
        if stack is not None and isinstance(item, Service) and not is_standalone(item):
            item.stopped_since_unix_ms = stack.stopped_since_unix_ms

    def _open_stack(self, transaction: Transaction, name: str, team: str, what: str) -> str:
        stack = next(iter(transaction.find(Stack, name=name)), None)
        if stack is None:
            if len(name) > defaults.SERVICE_NAME_LENGTH or not STACK_LABEL.fullmatch(name):
                reason = f"its label {NAMESPACE_LABEL} is not a valid stack name"
                raise InvalidArgument(what, reason, "use letters, digits, - and _")
            stack = Stack(id=self._ids.new(), annotations=Annotations(name=name), team=team)
            transaction.create(stack)
        elif stack.pending_delete:
            if any(map(is_declared, transaction.find(Service, stack_id=stack.id))):
                raise FailedPrecondition(what, f"stack {name} is being removed", "wait until it is gone: orch stack ls")
            # The stack starts afresh. It keeps its ID, so that the tasks that are still stopping keep their stack.
            fresh = Stack(id=stack.id, meta=stack.meta, annotations=stack.annotations, team=team)
            fresh.has_stored_variables = stack.has_stored_variables  # Those tasks have the values.
            transaction.update(fresh)
            for login in transaction.find(Login, owner_id=stack.id):
                transaction.delete(Login, login.id)
        return stack.id

    def record(
        self, transaction: Transaction, old: StoreObject | None, new: StoreObject | None, request: RequestOrigin
    ) -> None:
        """Records the write of a single object in the history of the stacks that it belongs or belonged to.

        If a stack's last object is removed, the stack is marked for removal too.

        Args:
            transaction: already contains the write.
            old: the object before the write, or None if it was created.
            new: the object after the write, or None if it was removed.
            request: identifies the request. It must be created outside the transaction, which may run several times.

        Raises:
            InvalidArgument: the stack would become too large.
        """
        before = {old.stack_id: old} if isinstance(old, _Member) and is_declared(old) else {}
        after = {new.stack_id: new} if isinstance(new, _Member) and is_declared(new) else {}
        for stack_id in before | after:
            stack = transaction.get(Stack, stack_id)
            if stack is not None and not stack.pending_delete:
                self._record(transaction, stack, before.get(stack_id), after.get(stack_id), request)

    def _record(
        self, transaction: Transaction, stack: Stack, old: _Member | None, new: _Member | None, request: RequestOrigin
    ) -> None:
        item = old or new
        assert item is not None
        now_ms = self._clock.unix_ms()
        series = self._series.add(stack.id, request, _STEPS[type(item)] if new else DeployStep.REMOVE, item.id, now_ms)
        if old and new and declaration(transaction, old) == declaration(transaction, new):
            return
        stack = copy_of(stack)
        if isinstance(old, Service) and not is_standalone(old):
            edited = declaration(transaction, new) if new else None
            record_write(stack, declaration(transaction, old), edited, request.author, now_ms)
        # Start a new release unless the current one is this series'. The number alone does not prove that: if an
        # earlier write of the series was not committed, a whole deploy may have taken it.
        if series.release != stack.current.number or not stack.current.is_piecemeal:
            series.release = stack.current.number + 1
            release = snapshot(transaction, stack.id, stack.annotations.name)
            release.number = series.release
            release.author = request.author
            release.message = _ROLLBACK_MESSAGE if request.is_rollback else _MESSAGE
            release.is_service_rollback = request.is_rollback
            release.is_piecemeal = True
            release.keeps_pending_removals = stack.current.keeps_pending_removals
            # The transaction already has the write, which must not count when judging the earlier release.
            services = {each.id: each for each in transaction.find(Service, stack_id=stack.id)}
            if isinstance(old, Service):
                services[old.id] = old
            sources.follow(stack, sources.serving_release(stack, services.values()), release)
            push_release(transaction, stack, release)
        # A release that a user has partly undone must not remove the services that it was meant to replace.
        is_partly_undone = new is None or (isinstance(new, Service) and was_rolled_back(new))
        if is_partly_undone and isinstance(old, Service) and is_in_release(old):
            stack.current.keeps_pending_removals = True
        stack.current.deployed_at_unix_ms = now_ms
        if stack.current.phase != ROLLOUT_PHASE_ROLLED_BACK:
            stack.current.ClearField("phase")
        if request.is_rollback and isinstance(new, Service):
            others = filter(is_in_release, transaction.find(Service, stack_id=stack.id))
            if any(is_stranded(other, new) for other in others):
                stack.current.phase = ROLLOUT_PHASE_ROLLED_BACK
        amend(transaction, stack.current, new or item, is_removed=new is None)
        if request.is_rollback:
            note_rollback(stack.current, stack.history)
            sources.follow_service_rollback(stack)
        spec = stack.current.spec
        if new is None:
            members: list[_Member] = [member for kind in _STEPS for member in transaction.find(kind, stack_id=stack.id)]
            stack.pending_delete = not any(map(is_declared, members))
        elif problem := next(stack_size_problems(spec), ""):
            raise InvalidArgument(f"cannot add {name_of(new)} to stack {spec.name}", problem)
        transaction.update(stack)


def _label(item: _Member) -> str:
    return item.spec.annotations.labels.get(NAMESPACE_LABEL, "")
