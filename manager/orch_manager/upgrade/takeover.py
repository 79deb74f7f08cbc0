"""Handles an upgraded manager that wins an election while the stored state still has the old schema.

The manager never runs the leader's services on that state. If it can, it transfers the leadership to a manager that is
not upgraded yet, so that an interrupted upgrade costs no fault tolerance. Otherwise it migrates the schema, which stops
every old manager.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from enum import Enum, auto
from typing import Final

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from orch_consensus.datastore import Member, Role, Suffrage
from orch_consensus.errors import MembershipError, ProposalError
from orch_manager.forwarding.leader import LeaderTracker
from orch_manager.store.errors import TransactionTooLarge
from orch_manager.store.store import Store
from orch_manager.upgrade.schema_migration import migrate_schema
from orch_manager.upgrade.versions import has_old_form, schema_service_name
from orch_proto import defaults
from orch_rpc.identity import IdentitySource
from orch_rpc.tls import manager_channel
from orch_support import loggers

_log = loggers.get("upgrade")
_PROBE_TIMEOUT_S: Final = defaults.MANAGER_PROBE_TIMEOUT_MS / 1000
#: How long old managers get to take over the leadership. No volume lease is renewed meanwhile, so this is only a
#: part of the leases that they have granted.
_TRANSFER_LIMIT_S: Final = defaults.LEASE_MS / 1000 / 3
_RETRY_S: Final = 0.2
_RETRY_AFTER_FAILURE_S: Final = 2.0


class Voter(Enum):
    """The version of a voting manager during an upgrade: the previous release, this release, or no answer."""

    OLD = auto()
    NEW = auto()
    #: The manager does not answer, or is shutting down.
    ABSENT = auto()


class Action(Enum):
    """The choices of an upgraded manager that was elected before the schema migration.

    It can transfer the leadership to an old manager, migrate the schema, or wait for more managers.
    """

    TRANSFER = auto()
    MIGRATE_SCHEMA = auto()
    WAIT = auto()


def next_action(voters: Collection[Voter], quorum: int, *, is_transfer_overdue: bool) -> Action:
    """Decides whether a manager that was elected before the schema migration steps down, migrates or waits.

    It prefers to transfer the leadership to an old manager. It migrates if upgraded managers form a quorum, and either
    no old manager answers or the transfer is overdue.

    Args:
        voters: the versions of all voting managers, including this one.
        quorum: how many managers the cluster needs. After the schema migration, only upgraded managers count.
        is_transfer_overdue: whether the old managers have used up their time to take over.
    """
    can_migrate = sum(voter is Voter.NEW for voter in voters) >= quorum
    if can_migrate and is_transfer_overdue:
        return Action.MIGRATE_SCHEMA
    if Voter.OLD in voters:
        return Action.TRANSFER
    return Action.MIGRATE_SCHEMA if can_migrate else Action.WAIT


class Takeover:
    """Deals with a pending schema migration after this manager wins an election, before the leader services start.

    Args:
        store: the cluster state and its datastore.
        leader: tells callers why no leader is working meanwhile.
        identity: the certificate for calls to other managers, or None for a standalone manager.
        reconcile_members: completes promotions and demotions in the datastore. It writes no stored object.
        transfer_leadership: transfers the leadership to a voter whose node ID is not among those given.
    """

    def __init__(
        self,
        store: Store,
        leader: LeaderTracker,
        identity: IdentitySource | None,
        *,
        reconcile_members: Callable[[], Awaitable[None]],
        transfer_leadership: Callable[[Collection[str]], Awaitable[bool]],
    ) -> None:
        self._store = store
        self._leader = leader
        self._identity = identity
        self._reconcile_members = reconcile_members
        self._transfer_leadership = transfer_leadership
        #: The service name that this manager's gRPC health service must report, so that other managers count it as
        #: upgraded.
        self.health_service_name = schema_service_name()

    async def prepare(self, term: int) -> bool:
        """Migrates the state's schema or hands the leadership to an old manager, retrying until either succeeds.

        Returns:
            True once the state has the current schema, which may be at once, or False if the leadership of `term` ends
            first.
        """
        if not has_old_form(self._store):
            return True
        self._leader.postpone(
            "an upgrade is in progress, and the elected manager has not run the schema migration yet",
            "try again soon; if this persists, start and unlock all managers",
        )
        loop = asyncio.get_running_loop()
        overdue_at_s = loop.time() + _TRANSFER_LIMIT_S
        while self._is_leader_in(term):
            if not has_old_form(self._store):
                _log.info("upgrade.schema_migrated")
                return True
            try:
                await self._attempt(term, is_transfer_overdue=loop.time() > overdue_at_s)
            except (MembershipError, ProposalError) as error:
                _log.warning("upgrade.retrying", reason=error)
            except TransactionTooLarge:
                self._leader.postpone(
                    "the state is too large to be migrated in place",
                    "run `orch backup save`, and restore that backup with `orch cluster restore` of this version",
                )
                await asyncio.sleep(_RETRY_AFTER_FAILURE_S)
            except Exception as error:  # This manager must keep voting and serving backups, whatever a step raises.
                _log.exception("upgrade.schema_migration_failed", error)
                self._leader.postpone(
                    "the elected manager has failed to migrate the schema of the state",
                    "report upgrade.schema_migration_failed in its log as a bug; the state is unchanged, "
                    "so you can run `orch backup save` and restore that backup with the version that you had",
                )
                await asyncio.sleep(_RETRY_AFTER_FAILURE_S)
            if self._is_leader_in(term) and has_old_form(self._store):
                await asyncio.sleep(_RETRY_S)
        return False

    def _is_leader_in(self, term: int) -> bool:
        status = self._store.datastore.status()
        return status.role is Role.LEADER and status.term == term

    async def _attempt(self, term: int, *, is_transfer_overdue: bool) -> None:
        # Complete demotions first. A demoted leader leaves its own removal to its successor, and would otherwise hand
        # the leadership back for ever.
        await self._reconcile_members()
        datastore = self._store.datastore
        members = [member for member in datastore.members if member.suffrage is Suffrage.VOTER]
        voters = await asyncio.gather(*map(self._ask, members))
        if not self._is_leader_in(term):
            return
        action = next_action(voters, datastore.quorum.needed(len(voters)), is_transfer_overdue=is_transfer_overdue)
        if action is Action.TRANSFER:
            excluded = [each.node_id for each, voter in zip(members, voters, strict=True) if voter is not Voter.OLD]
            if await self._transfer_leadership(excluded):
                _log.info("upgrade.leadership_returned")
        elif action is Action.MIGRATE_SCHEMA:
            await self._store.update(migrate_schema, reason="upgrade", in_thread=True, starts_batch=True)

    async def _ask(self, member: Member) -> Voter:
        """Asks a manager's gRPC health service whether that manager has been upgraded.

        The versions in the Node objects cannot be used, because they are stale while no dispatcher runs.
        """
        if member.raft_id == self._store.datastore.status().member_id:
            return Voter.NEW
        if self._identity is None:
            return Voter.ABSENT
        # Use a fresh connection, because a shared one may still be in reconnect backoff although the manager is back.
        options = [("grpc.use_local_subchannel_pool", 1)]
        async with manager_channel(member.address, self._identity.current(), options) as channel:
            check = HealthStub(channel).Check
            try:
                health = await check(HealthCheckRequest(), timeout=_PROBE_TIMEOUT_S)
                if health.status != HealthCheckResponse.SERVING:
                    return Voter.ABSENT
                await check(HealthCheckRequest(service=self.health_service_name), timeout=_PROBE_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                return Voter.OLD if error.code() is grpc.StatusCode.NOT_FOUND else Voter.ABSENT
        return Voter.NEW
