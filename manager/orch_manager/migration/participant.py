"""Each manager's part in a datastore migration.

The manager stages the files of the next datastore, and then switches to them or discards them, depending on the
outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, override

import grpc.aio

from orch_consensus.datastore import Datastore, Member
from orch_consensus.errors import (
    ConsensusError,
    DurabilityLost,
    ExternalDatastoreError,
    ProposalError,
    Removed,
    StateMoved,
)
from orch_consensus.keys import Keyring
from orch_consensus.replaceable import ReplaceableDatastore
from orch_etcd import provisioning
from orch_etcd.directory import write_directory, write_spec
from orch_manager.datastores import datastore_access
from orch_manager.members.view import is_leader, own_member
from orch_manager.migration.directories import StateDirectory
from orch_manager.migration.settings import merged_spec
from orch_manager.state.autolock import current_key
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_proto.objects_pb2 import Cluster
from orch_proto.raft_pb2 import MigrationPlan, MigrationStatus, MigrationStep, MigrationTarget, StagedMigration
from orch_proto.raft_pb2_grpc import MigrationServicer, MigrationStub
from orch_raft.membership_encoding import membership_from_proto
from orch_raft.storage import bootstrap_cluster
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable, is_from_orch, rpc_errors
from orch_support import loggers
from orch_support.waiting import wait_for_event

_log = loggers.get("migration")
#: How often a manager that has staged a migration polls for its outcome.
POLL_S: Final = 0.1
_ERASE_RETRY_S: Final = 5.0
_WHAT: Final = "cannot take part in the migration"


class NoAnswer(Unavailable):
    """The error for a manager that could not be reached during a migration, as opposed to one that refused a step."""


class Participant(MigrationServicer):
    """Runs the steps of a datastore migration on this manager, and then switches datastores or discards the attempt.

    It is the servicer of `orch.v1.Migration`, which the leader calls.

    Args:
        store: the cluster state. Its datastore must be a `ReplaceableDatastore`.
        directory: the state directory.
        open_datastore: creates the datastore to which the directory belongs, given the unlock key.
        dial: opens a channel to another manager. None for a standalone manager.
        client_certificate: the paths of the certificate and key for etcd with which this node joined, if any.
    """

    def __init__(
        self,
        store: Store,
        directory: Path,
        *,
        open_datastore: Callable[[bytes | None], Datastore],
        dial: Callable[[str], grpc.aio.Channel] | None,
        client_certificate: tuple[str, str],
    ) -> None:
        self._store = store
        assert isinstance(store.datastore, ReplaceableDatastore)
        self._datastore = store.datastore
        self._directory = StateDirectory(directory)
        self._open_datastore = open_datastore
        self._dial = dial
        self._client_certificate = client_certificate
        self._staged: StagedMigration | None = None
        self._unlock_key: bytes | None = None
        self._may_resolve = asyncio.Event()
        store.on_retired = self._may_resolve.set
        self._may_erase = asyncio.Event()
        #: Held while the state directory is changed.
        self.lock = asyncio.Lock()

    def resume(self, unlock_key: bytes | None) -> None:
        """Picks up a datastore migration that a restart of this manager interrupted, if there was one.

        The datastore must have started.

        Raises:
            StateMoved: the state directory is a copy from before a migration.
        """
        if self._datastore.status().member_id in self._directory.retired_ids():
            raise StateMoved(self._directory.path)
        self._staged = self._directory.recover()
        self._unlock_key = unlock_key

    def own_spec(self, target: MigrationTarget) -> DatastoreSpec:
        """Returns this manager's settings for a migration's target datastore, with gaps filled from its own.

        Raises:
            InvalidArgument: the resulting settings are not valid.
        """
        return merged_spec(target, self._access().spec, self._client_certificate)

    def _access(self) -> DatastoreAccess:
        return datastore_access(self._datastore) or DatastoreAccess()

    # ---- steps ---------------------------------------------------------------------------------------

    async def call(self, member: Member, step: MigrationStep, timeout_s: float) -> MigrationStatus:
        """Runs a migration step on a manager, which may be this manager, and returns that manager's status.

        Raises:
            NoAnswer: the manager could not be reached.
            OrchError: the step failed.
        """
        own = own_member(self._datastore.status())
        if self._dial is None or (own is not None and own.node_id == member.node_id):
            return await self.Step(step, None)
        # A new channel, because a shared channel might be in its reconnect backoff.
        async with self._dial(member.address) as channel:
            with rpc_errors("reach it"):
                try:
                    return await MigrationStub(channel).Step(step, timeout=timeout_s)
                except grpc.aio.AioRpcError as error:
                    if is_from_orch(error):
                        raise
                    raise NoAnswer("cannot reach it", error.details() or error.code().name) from error

    @override
    async def Step(self, request: MigrationStep, context: Any) -> MigrationStatus:  # gRPC method name
        """Runs a migration step on this manager, and returns its result with the member IDs that this manager knows.

        A request without a step only asks for those IDs, which show which datastore this manager uses.
        """
        del context
        response = MigrationStatus()
        try:
            match request.WhichOneof("step"):
                case "check":
                    response.state_id = await self._check(request.check)
                case "configure":
                    response.changed = await self._exclusively(partial(self._configure, request.configure))
                case "stage":
                    await self._exclusively(partial(self._stage, request.stage))
                case "finish":
                    response.wrote = await self._finish()
        except ExternalDatastoreError as error:
            raise FailedPrecondition(_WHAT, error.reason, error.advice) from error
        except (ConsensusError, OSError) as error:
            reason = error.reason if isinstance(error, ConsensusError) else str(error)
            raise Unavailable(_WHAT, reason, "check its log, and try again") from error
        status = self._datastore.status()
        response.member_ids.extend({status.member_id, *(member.raft_id for member in status.members)})
        response.removed_ids.extend(status.removed_ids)
        return response

    async def _exclusively(self, change: Callable[[], Awaitable[Any]]) -> Any:
        """Runs `change`, which modifies the state directory, under the lock and shielded from cancellation.

        The change uses a thread, which cannot be cancelled, so it keeps the lock even if the caller gives up.
        """

        async def run() -> Any:
            async with self.lock:
                return await change()

        return await asyncio.shield(run())

    async def _check(self, target: MigrationTarget) -> str:
        await self._store.read_barrier()
        await self._exclusively(self._discard_if_overtaken)
        if not target.spec.endpoints:
            return ""
        return await provisioning.check_spec(self.own_spec(target), index=self._store.index)

    async def _configure(self, target: MigrationTarget) -> bool:
        """Writes this manager's new connection settings for etcd, and waits until the datastore has loaded them.

        Returns whether they differ from the previous settings.
        """
        # includes the CA, like the spec that the datastore reports
        spec = provisioning.new_access(self.own_spec(target)).spec
        is_different = spec != self._access().spec
        await asyncio.to_thread(write_spec, self._directory.path, spec)
        async with asyncio.timeout(defaults.MIGRATION_STEP_TIMEOUT_MS / 1000):
            while spec != self._access().spec:  # noqa: ASYNC110  # the datastore polls the file
                await asyncio.sleep(POLL_S)
        return is_different

    async def _stage(self, plan: MigrationPlan) -> None:
        await self._store.read_barrier()
        await self._discard_if_overtaken()
        own = own_member(self._datastore.status())
        membership = membership_from_proto(plan.membership)
        member = next((each for each in membership.members if own and each.node_id == own.node_id), None)
        is_overtaken = self._staged is not None or self._store.index != plan.index
        if own is None or member is None or is_overtaken:
            raise Unavailable(_WHAT, "the state has changed meanwhile", "try again")
        unlock_key = current_key(self._store.all(Cluster)) or None
        write: Callable[[Path], None]
        if plan.HasField("access"):
            plan.access.spec.CopyFrom(self.own_spec(plan.target))
            write = partial(write_directory, access=plan.access, raft_id=member.raft_id, unlock_key=unlock_key)
        else:
            write = partial(
                bootstrap_cluster,
                member=member,
                write_state=self._store.snapshot(),
                index=plan.index,
                term=plan.term,
                membership=membership,
                unlock_key=unlock_key,
            )
        staged = StagedMigration(
            index=plan.index,
            membership=plan.membership,
            old_member_id=own.raft_id,
            old_access=_for_erasing(self._access(), plan.term),
            new_access=_for_erasing(plan.access, plan.term),
        )
        await asyncio.to_thread(self._directory.stage, staged, write)
        self._staged, self._unlock_key = staged, unlock_key
        self._may_resolve.set()
        _log.info("migration.staged", index=plan.index)

    async def _finish(self) -> bool:
        await self._store.read_barrier()
        if self._staged is not None:
            raise Unavailable(_WHAT, "it has not switched yet", "check its log")
        return await self._write_if_leading()

    async def _write_if_leading(self) -> bool:
        if not is_leader(self._datastore.status()):
            return False
        async with self._store.paused():
            return True

    # ---- the outcome ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Waits for the outcome of each staged migration, and switches or discards accordingly, until cancelled.

        Raises:
            StorageError, FatalError: the manager has no usable datastore, and must exit.
        """
        if self._staged is None:
            status = self._datastore.status()
            if any(status.member_id in each.removed_ids for each in await self._ask(status.members) if each):
                raise Removed(status.member_id)  # This manager's whole disk may be a copy from before a migration.
        while True:
            if self._staged is not None:
                await self._resolve(self._staged)
                await asyncio.sleep(POLL_S)
            elif self._store.is_retired:
                raise StateMoved(self._directory.path)
            else:
                await self._may_resolve.wait()
                self._may_resolve.clear()

    async def _resolve(self, staged: StagedMigration) -> None:
        members = membership_from_proto(staged.membership).members
        with suppress(ProposalError):
            # On the leader, this write waits until writes resume, and then decides the migration's outcome.
            await self._write_if_leading()
        # Ask the other managers, because the old datastore may have lost its quorum when they switched.
        answers = [] if self._store.is_retired else await self._ask(members)
        in_use = {member_id for each in answers if each for member_id in each.member_ids}
        has_any_switched = any(member.raft_id in in_use for member in members)
        async with self.lock:
            try:
                await self._discard_if_overtaken()
                if self._staged is staged and (self._store.is_retired or has_any_switched):
                    await self._datastore.replace(partial(self._switch, staged))
                    self._staged = None
                    self._may_erase.set()
            except OSError as error:
                raise DurabilityLost(f"finish the migration in {self._directory.path}", error) from error

    async def _switch(self, staged: StagedMigration) -> Datastore:
        await asyncio.to_thread(self._directory.switch, staged)
        self._store.is_retired = False
        _log.info("migration.switched", index=staged.index)
        return self._open_datastore(self._unlock_key)

    async def _discard_if_overtaken(self) -> None:
        """Discards the staged migration if the old datastore has committed another entry since it was staged.

        The old log can then no longer be retired at the staged index, so the migration has failed.
        """
        staged = self._staged
        if staged is not None and self._store.index > staged.index:
            await asyncio.to_thread(self._directory.discard, staged)
            self._staged = None
            self._may_erase.set()
            _log.warning("migration.discarded", index=staged.index)

    async def _ask(self, members: Iterable[Member]) -> Sequence[MigrationStatus | None]:
        async def ask(member: Member) -> MigrationStatus | None:
            with suppress(OrchError):
                return await self.call(member, MigrationStep(), defaults.MANAGER_PROBE_TIMEOUT_MS / 1000)
            return None

        return await asyncio.gather(*map(ask, members))

    # ---- old data in etcd ----------------------------------------------------------------------------

    async def keep_erasing(self) -> None:
        """Erases the cluster states that migrations leave in etcd, and retries after failures, until cancelled."""
        while True:
            self._may_erase.clear()
            await self.erase_obsolete()
            await wait_for_event(self._may_erase, _ERASE_RETRY_S if self._directory.obsolete_states() else None)

    async def erase_obsolete(self) -> str:
        """Erases the cluster states that migrations have left in etcd, once all managers use the same datastore.

        Returns a warning if erasing has failed, and otherwise an empty string.
        """
        warning = ""
        for access in self._directory.obsolete_states():
            status = self._datastore.status()
            answers = await self._ask(status.members)
            if not answers or not all(each and status.member_id in each.member_ids for each in answers):
                break  # A manager may still need the old log to learn the outcome.
            try:
                access.encryption_key = Keyring.generate().format()  # Erasing works with any key.
                await provisioning.erase_state(access)
                await asyncio.to_thread(self._directory.mark_erased, access)
            except (ExternalDatastoreError, OSError) as error:
                reason = error.reason if isinstance(error, ExternalDatastoreError) else error
                warning = f"the old state at {access.spec.prefix} is not erased yet: {reason}; the managers keep trying"
                _log.debug("migration.erase_failed", prefix=access.spec.prefix, reason=reason)
        return warning


def _for_erasing(access: DatastoreAccess, term: int) -> DatastoreAccess:
    return DatastoreAccess(spec=access.spec, state_id=access.state_id, known_term=term)
