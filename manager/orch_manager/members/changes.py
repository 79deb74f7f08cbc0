"""Applies Raft membership changes one at a time, and transfers leadership."""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from orch_consensus.datastore import Datastore, Member, MembershipAction, MembershipChange
from orch_consensus.errors import MembershipError
from orch_manager.members.view import is_leader, members_of
from orch_proto import defaults
from orch_support import loggers

_log = loggers.get("members")
_TIMEOUT_S: Final = defaults.PROPOSAL_TIMEOUT_MS / 1000
#: How long a change is retried while the previous change, or a new leader's first log entry, is still pending.
_RETRY_TIMEOUT_S: Final = 5.0
_PAUSE_S: Final = 0.02
_TRANSFER_TIMEOUT_S: Final = 2.0


class MembershipChanger:
    """Applies Raft membership changes to a datastore one at a time, and transfers leadership."""

    def __init__(self, datastore: Datastore) -> None:
        self._datastore = datastore
        #: Must be held from reading the membership until the change is applied.
        self.lock = asyncio.Lock()
        #: Called after each attempt to change the membership.
        self.on_attempt: Callable[[], None] = lambda: None

    async def apply(self, action: MembershipAction, member: Member) -> None:
        """Applies one Raft membership change, and retries transient refusals. The caller must hold `lock`.

        Raises:
            MembershipError: the change was rejected and had no effect.
            ProposalError: leadership was lost, or the outcome is unknown.
        """
        until_s = asyncio.get_running_loop().time() + _RETRY_TIMEOUT_S
        while True:
            try:
                await self._datastore.change_membership(MembershipChange(action, member), timeout_s=_TIMEOUT_S)
            except MembershipError as error:
                if not error.is_transient or asyncio.get_running_loop().time() >= until_s:
                    raise
                await asyncio.sleep(_PAUSE_S)
            else:
                _log.info("membership.changed", action=action.value, node=member.node_id, address=member.address)
                return
            finally:
                self.on_attempt()

    async def transfer_leadership(self, excluded: Collection[str] = ()) -> bool:
        """Transfers leadership to the most up-to-date reachable voter, and returns whether it did.

        Returns False if this manager is not the leader, or no other voter is eligible.

        Args:
            excluded: the IDs of nodes that must not become leader.

        Raises:
            MembershipError: the transfer timed out.
        """
        status = self._datastore.status()
        candidates = [
            member
            for member in members_of(self._datastore)
            if member.votes
            and member.reachable
            and member.member.raft_id != status.member_id
            and member.member.node_id not in excluded
        ]
        if not is_leader(status) or not candidates:
            return False
        best = max(candidates, key=lambda candidate: candidate.match)
        await self._datastore.transfer_leadership(best.member.raft_id, timeout_s=_TRANSFER_TIMEOUT_S)
        _log.info("leader.transferred", node=best.member.node_id)
        return True
