"""Coordinates a migration to another datastore on the leader, by telling each manager which step to run."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

from orch_consensus.datastore import TERMS_AHEAD, Member, Suffrage
from orch_consensus.errors import ExternalDatastoreError, ProposalOutcomeUnknown
from orch_consensus.membership import Membership
from orch_etcd import provisioning
from orch_manager.datastores import datastore_access, new_raft_id
from orch_manager.dispatcher.leases import Leases
from orch_manager.errors import translate_errors
from orch_manager.migration.participant import POLL_S, NoAnswer, Participant
from orch_manager.state.queries import name_of
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.store import Store
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Node
from orch_proto.raft_pb2 import MigrationPlan, MigrationStatus, MigrationStep, MigrationTarget
from orch_raft.membership_encoding import membership_to_proto
from orch_rpc.errors import FailedPrecondition, OrchError, OutcomeUnknown, Unavailable
from orch_support import loggers

_log = loggers.get("migration")
_WHAT: Final = "cannot migrate the cluster"
_STEP_TIMEOUT_S: Final = defaults.MIGRATION_STEP_TIMEOUT_MS / 1000


class Migrator:
    """The handler of `Control.Migrate`, which moves the cluster's state to another datastore.

    It may be cancelled at any point, because each manager's `Participant` completes or discards the migration on its
    own.
    """

    def __init__(self, store: Store, participant: Participant, leases: Leases) -> None:
        self._leases = leases
        self._store = store
        self._participant = participant
        self._lock = asyncio.Lock()

    async def migrate(self, request: control.MigrateRequest) -> control.MigrateResponse:
        """Moves the cluster's state to the requested datastore, and waits until all managers use it.

        If the state is already there, only the managers' connection settings are updated.

        Raises:
            OutcomeUnknown: the switch may have happened, but not all managers have confirmed it.
            OrchError: the state has not moved.
        """
        async with self._lock, self._leases.paused(_WHAT):
            target = MigrationTarget(spec=request.datastore, keep_compaction=request.keep_compaction)
            spec = self._participant.own_spec(target)
            if target.spec.ca_file:  # Send the CA itself, because other managers may lack the file.
                with _refusing_datastore():
                    target.spec.ca_pem = provisioning.new_access(spec).spec.ca_pem
            with translate_errors(_WHAT):
                async with self._store.paused():  # Pausing confirms the leadership, and ends any earlier attempt.
                    members = self._managers()
            found = {each.state_id for each in await self._everyone(members, MigrationStep(check=target))}
            access = datastore_access(self._store.datastore)
            if access is None and not spec.endpoints:
                outcome = control.MIGRATE_OUTCOME_UNCHANGED
            elif access is not None and access.state_id in found:
                _require_one_etcd(found, access.state_id)
                changed = any(each.changed for each in await self._everyone(members, MigrationStep(configure=target)))
                outcome = control.MIGRATE_OUTCOME_RECONFIGURED if changed else control.MIGRATE_OUTCOME_UNCHANGED
            else:
                await self._participant.erase_obsolete()
                members = await self._switch(target, overwrite=request.overwrite_datastore)
                outcome = control.MIGRATE_OUTCOME_MOVED
            return control.MigrateResponse(
                outcome=outcome, endpoints=spec.endpoints, prefix=spec.prefix, warnings=await self._finish(members)
            )

    def _managers(self) -> Sequence[Member]:
        """Returns the Raft members, after checking that no promotion or demotion is under way.

        A manager that is still joining would be left behind on the old datastore.

        Raises:
            FailedPrecondition: a node's promotion or demotion is not complete.
        """
        members = self._store.datastore.status().members
        voters = {member.node_id for member in members if member.suffrage is Suffrage.VOTER}
        desired = {node.id for node in self._store.find(Node, manages=True) if should_be_manager(node)}
        involved = desired | {member.node_id for member in members}
        settled = desired & voters
        if changing := involved - settled:
            raise FailedPrecondition(
                _WHAT,
                f"the promotion or demotion of {', '.join(sorted(map(self._name, changing)))} is not complete",
                "wait for it or undo it; orch node ls shows the roles",
            )
        return members

    async def _switch(self, target: MigrationTarget, *, overwrite: bool) -> Sequence[Member]:
        """Pauses writes, copies the state to the new datastore, and retires the old datastore's log.

        Each manager then switches on its own. Returns the members of the new datastore, which have new IDs.
        """
        store = self._store
        spec = self._participant.own_spec(target)
        with translate_errors(_WHAT), _refusing_datastore():
            async with store.paused() as index:
                old = self._managers()
                status = store.datastore.status()
                membership = Membership(
                    tuple(replace(member, raft_id=new_raft_id()) for member in old),
                    status.removed_ids | {member.raft_id for member in old},
                )
                plan = MigrationPlan(
                    index=index,
                    term=status.term + TERMS_AHEAD,
                    membership=membership_to_proto(membership),
                    target=target,
                    access=provisioning.new_access(spec) if spec.endpoints else None,
                )
                write_state = store.snapshot()
                _log.info("migration.paused", index=index, to=",".join(target.spec.endpoints) or "embedded")
                # Stage before copying, because the staged files say what to erase from etcd if this manager dies.
                await self._everyone(old, MigrationStep(stage=plan))
                if plan.HasField("access"):
                    await provisioning.create_state(
                        plan.access,
                        membership,
                        write_state=write_state,
                        index=index,
                        term=plan.term,
                        cluster_id=store.all(Cluster)[0].id,
                        overwrite=overwrite,
                    )
                    _log.info("migration.copied", index=index)
                    found = {each.state_id for each in await self._everyone(old, MigrationStep(check=target))}
                    _require_one_etcd(found, plan.access.state_id)
                with suppress(ProposalOutcomeUnknown):  # `_finish` determines the outcome.
                    await store.retire(index)
                    _log.info("migration.retired", index=index, valid=store.is_retired)
        return membership.members

    async def _finish(self, members: Sequence[Member]) -> list[str]:
        """Waits until all managers use the datastore that has these `members`, and its leader has written to it.

        Returns warnings for the user.

        Raises:
            Unavailable: the migration has failed, and the cluster stays on its old datastore.
            OutcomeUnknown: not all managers have confirmed the switch in time.
        """
        deadline_s = asyncio.get_running_loop().time() + _STEP_TIMEOUT_S
        step = MigrationStep(finish=True)
        problem = "no manager leads"
        while asyncio.get_running_loop().time() < deadline_s:
            try:
                answers = await self._everyone(members, step)
                if any(members[0].raft_id not in each.member_ids for each in answers):
                    why = "the leader changed before the switch; the cluster stays on its datastore"
                    raise Unavailable(_WHAT, why, "try again")
                if any(each.wrote for each in answers):
                    size = self._store.datastore.quorum.size_warning(len(members))
                    return list(filter(None, [await self._participant.erase_obsolete(), size]))
            except FailedPrecondition as error:
                problem = error.why
            await asyncio.sleep(POLL_S)
        if any(member.raft_id == self._store.datastore.status().member_id for member in members):
            what = "the state has moved, but not all managers have confirmed it"
        else:
            what = "the state may have moved"
        advice = "each manager completes it as soon as it can; then repeat the command to confirm it"
        raise OutcomeUnknown(what, problem, advice)

    async def _everyone(self, members: Sequence[Member], step: MigrationStep) -> list[MigrationStatus]:
        """Runs a migration step on all `members` concurrently, and returns their answers in no particular order.

        Raises:
            FailedPrecondition: the step failed on the managers that the error names.
        """
        answers: list[MigrationStatus] = []
        failures: dict[tuple[str, str], list[str]] = defaultdict(list)

        async def run(member: Member) -> None:
            try:
                answers.append(await self._participant.call(member, step, _STEP_TIMEOUT_S))
            except OrchError as error:
                advice = "all managers must be running and unlocked; remove a lost one with orch node rm --force"
                failure = ("not reachable", advice) if isinstance(error, NoAnswer) else (error.why, error.advice)
                failures[failure].append(self._name(member.node_id))
                _log.debug("migration.step_failed", node=member.node_id, reason=error)

        await asyncio.gather(*map(run, members))
        if failures:
            why = "; ".join(f"{', '.join(sorted(names))}: {reason}" for (reason, _), names in failures.items())
            raise FailedPrecondition(_WHAT, why, "; ".join(dict.fromkeys(advice for _, advice in failures)))
        return answers

    def _name(self, node_id: str) -> str:
        return name_of(self._store.get(Node, node_id) or Node()) or node_id


@contextmanager
def _refusing_datastore() -> Iterator[None]:
    try:
        yield
    except ExternalDatastoreError as error:
        raise FailedPrecondition(_WHAT, error.reason, error.advice) from error


def _require_one_etcd(found: set[str], state_id: str) -> None:
    if found != {state_id}:
        why = "the endpoints do not lead all managers to the same etcd"
        raise FailedPrecondition(_WHAT, why, "use addresses that mean the same on every manager")
