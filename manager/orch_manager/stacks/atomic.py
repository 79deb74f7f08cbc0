"""Rolls a stack back automatically when a deploy with `--atomic` fails. `releases.atomic` has the rules."""

import asyncio
from typing import Final

from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.errors import translate_errors
from orch_manager.releases.atomic import failure_of, is_open, is_overdue, removes_service
from orch_manager.stacks.service import StackApi
from orch_manager.state.queries import name_of
from orch_manager.store.changes import Event
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.rollback_targets import UNSUCCESSFUL
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import AtomicRelease, Service, Stack
from orch_rpc.audit import AuditEntry, record
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import OrchError, OutcomeUnknown, Unavailable
from orch_support.cancellation import TaskGroup

_METHOD: Final = "Control/ApplyStack"
_CHECK_S: Final = 0.5
_RETRY_S: Final = 5
#: The delay before a rollback that deletes a failed task, so that a waiting client can read the task's output.
_LAST_OUTPUT_S: Final = 3
#: How long a new leader waits for the nodes to report their tasks and images, before it lets a release time out or
#: gives up on a rollback.
_RECONNECT_S: Final = 30


class AtomicRollbacks:
    """The leader's background service that watches atomic releases, and rolls back those that fail or time out."""

    def __init__(self, store: Store, stacks: StackApi, clock: Clock) -> None:
        self._store = store
        self._stacks = stacks
        self._clock = clock

    async def run(self) -> None:
        """Follows every atomic release until it has succeeded or is rolled back. Runs until cancelled."""
        followed: set[tuple[str, int]] = set()

        def follow(stack: Stack, grace_s: float) -> None:
            key = stack.id, stack.current.number
            if is_open(stack) and key not in followed:
                followed.add(key)
                group.create_task(self._follow(*key, grace_s)).add_done_callback(lambda _: followed.remove(key))

        with self._store.watch(Stack) as watch:
            async with TaskGroup() as group:
                for stack in self._store.all(Stack):
                    follow(stack, _RECONNECT_S)
                async for event in watch:
                    changed = [event.new] if isinstance(event, Event) else self._store.all(Stack)
                    for item in changed:
                        if isinstance(item, Stack):
                            follow(item, 0)

    async def _follow(self, stack_id: str, number: int, grace_s: float) -> None:
        informed_s = self._clock.monotonic_s() + grace_s
        while stack := _with_open_release(self._store, stack_id, number):
            try:
                await self._step(stack, is_informed=self._clock.monotonic_s() >= informed_s)
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(_RETRY_S)
            except Exception as error:  # An error in one stack must not stop the leader.
                background.report_error("atomic-releases", error)
                await asyncio.sleep(_RETRY_S)

    async def _step(self, stack: Stack, *, is_informed: bool) -> None:
        release = stack.current
        now_ms = self._clock.unix_ms()
        if release.atomic.HasField("failure"):
            await self._roll_back(stack, is_informed=is_informed)
        elif release.phase in UNSUCCESSFUL or (is_informed and is_overdue(release, now_ms)):
            failure = failure_of(self._store, stack)
            failure.at_unix_ms = now_ms
            await self._note(stack, AtomicRelease(failure=failure))
            if failure.task_id and removes_service(stack, failure.service):
                await asyncio.sleep(_LAST_OUTPUT_S)
        else:
            await asyncio.sleep(_CHECK_S)

    async def _roll_back(self, stack: Stack, *, is_informed: bool) -> None:
        """Tries once to roll a stack back after its atomic release has failed, and audits the result.

        The request is made as the stack's owner, so an error names nothing that a member of its team may not see. An
        error is stored in the release as final, unless a retry may succeed: services are still stopping, or
        `is_informed` is False because the nodes may not have reported to a new leader yet.
        """
        release = stack.current
        name = name_of(stack)
        role = UserRole.DEPLOY if stack.team else UserRole.ADMIN
        owner = Caller(CallerKind.USER, release.author, user_role=role, team=stack.team)
        calling_as(owner, _METHOD)
        request = ApplyStackRequest(author=release.author, if_release=release.number)
        request.spec.name = name
        request.rollback.to_release = release.atomic.fallback_release
        action = AuditAction(f"roll back stack {name} after its atomic deploy failed", f"stack {name}")
        # A service that had to stop first keeps its name until its tasks have exited, which blocks the rollback.
        is_stopping = any(service.pending_delete for service in self._store.find(Service, stack_id=stack.id))
        is_recent = self._clock.unix_ms() < release.atomic.failure.at_unix_ms + defaults.REDEPLOY_WAIT_MS
        try:
            await self._stacks.apply(request)
        except Unavailable, OutcomeUnknown:
            raise
        except OrchError as error:
            may_pass_later = (is_stopping and is_recent) or not is_informed
            if may_pass_later:
                await asyncio.sleep(_RETRY_S)
                return
            await self._note(stack, AtomicRelease(refusal=error.why or error.what))
            record(AuditEntry(_METHOD, owner, action, error.code.name, error.denial))
        else:
            record(AuditEntry(_METHOD, owner, action, "OK", None))

    async def _note(self, stack: Stack, news: AtomicRelease) -> None:
        def write(transaction: Transaction) -> None:
            if _with_open_release(transaction, stack.id, stack.current.number):
                edited = transaction.edit(Stack, stack.id)
                edited.current.atomic.MergeFrom(news)
                if news.refusal:
                    edited.current.message = f"its rollback was refused: {news.refusal}"
                else:
                    edited.current.message = f"given up because of {news.failure.service}"
                transaction.update(edited)

        with translate_errors(f"cannot roll back stack {name_of(stack)}"):
            await self._store.update(write, reason=f"give up the release of {name_of(stack)}")


def _with_open_release(reader: StoreReader, stack_id: str, number: int) -> Stack | None:
    """Returns the stack if its current release is `number` and may still need an automatic rollback, or None."""
    stack = reader.get(Stack, stack_id)
    if stack is None or stack.current.number != number:
        return None
    return stack if is_open(stack) else None
