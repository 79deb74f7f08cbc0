"""The client side of joining the managers, which retries each request until it succeeds.

A manager asks the existing managers which datastore to use, and to add it as a member or update its address.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from typing import Final

from orch_consensus.datastore import Datastore
from orch_manager.members.view import own_member
from orch_proto import defaults
from orch_proto.raft_pb2 import GetDatastoreRequest, GetDatastoreResponse, RaftJoinRequest
from orch_proto.raft_pb2_grpc import RaftStub
from orch_proto.version import VERSION
from orch_rpc.addresses import Address, parse_address
from orch_rpc.errors import OrchError, rpc_errors
from orch_rpc.identity import IdentitySource
from orch_rpc.tls import ManagerChannels, manager_channel
from orch_support import loggers

_log = loggers.get("members")
_MIN_BACKOFF_S: Final = 0.1
_MAX_BACKOFF_S: Final = 3.0
#: How long an admitted manager waits for the leader's first message before retrying.
_ADMITTED_S: Final = 3.0
_POLL_S: Final = 0.02
_CALL_TIMEOUT_S: Final = defaults.RPC_TIMEOUT_MS / 1000


async def fetch_datastore(
    managers: Sequence[Address], identity: IdentitySource, on_failure: Callable[[str, str], None]
) -> GetDatastoreResponse:
    """Asks the managers which datastore the cluster uses, and returns the first answer.

    It tries them in rotation, with backoff, and never gives up.

    Args:
        managers: the managers' addresses; at least one.
        identity: this node's certificate.
        on_failure: receives the reason and the advice after each failure.
    """
    pause_s = _MIN_BACKOFF_S
    for attempt, address in enumerate(itertools.cycle(managers), start=1):
        try:
            async with manager_channel(address, identity.current()) as channel:
                with rpc_errors(f"ask {address} where the state is kept"):
                    return await RaftStub(channel).GetDatastore(GetDatastoreRequest(), timeout=_CALL_TIMEOUT_S)
        except OrchError as error:
            _log.warning("membership.join_failed", manager=address, reason=error)
            on_failure(f"{error.what}: {error.why}", error.advice)
        if attempt % len(managers) == 0:
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, _MAX_BACKOFF_S)
    raise ValueError("no manager to ask")


class JoinClient:
    """The client side of joining the Raft group.

    Args:
        datastore: the running datastore.
        channels: connections to other managers.
        node_id: this node.
        address: this manager's advertised address.
        first: the managers given on the command line, which are tried first.
    """

    def __init__(
        self,
        datastore: Datastore,
        channels: ManagerChannels,
        *,
        node_id: str,
        address: Address,
        first: Sequence[Address],
    ) -> None:
        self._datastore = datastore
        self._channels = channels
        self._node_id = node_id
        self._address = address
        self._first = first

    def _is_done(self) -> bool:
        member = own_member(self._datastore.status())
        return member is not None and member.address == str(self._address)

    def _awaits_datastore(self) -> bool:
        """Returns whether this manager uses etcd and has not read the state yet, and so does not know the members."""
        status = self._datastore.status()
        return status.external is not None and not status.applied_index

    def _managers(self) -> list[Address]:
        status = self._datastore.status()
        own = own_member(status)
        known = [parse_address(member.address) for member in status.members if member.address and member != own]
        others = [item for item in dict.fromkeys((*self._first, *known)) if item != self._address]
        # A member whose address has changed tries itself first: if it is the leader, the other managers cannot forward
        # to it yet.
        return others if own is None else [self._address, *others]

    async def run(self) -> None:
        """Asks the managers to add this manager to the Raft group, or to update its address, retrying with backoff.

        Returns once this manager is a member with its current address, or knows no manager to contact.
        """
        pause_s = _MIN_BACKOFF_S
        attempt = 0
        while self._awaits_datastore():  # noqa: ASYNC110
            await asyncio.sleep(_MIN_BACKOFF_S)
        while not self._is_done():
            managers = self._managers()
            if not managers:
                return
            address = managers[attempt % len(managers)]
            attempt += 1
            try:
                await self._request_join(address)
            except OrchError as error:
                _log.warning("membership.join_failed", manager=address, reason=error)
                self._channels.drop(address)
            else:
                if await self._wait_until_member():
                    return
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, _MAX_BACKOFF_S)

    async def _request_join(self, address: Address) -> None:
        request = RaftJoinRequest(
            node_id=self._node_id,
            address=str(self._address),
            raft_id=self._datastore.status().member_id,
            version=VERSION,
        )
        with rpc_errors(f"join the managers through {address}"):
            response = await RaftStub(self._channels.get(address)).Join(request, timeout=_CALL_TIMEOUT_S)
        _log.info("membership.joined", through=address)
        if response.advice:
            _log.warning("membership.size_discouraged", advice=response.advice)

    async def _wait_until_member(self) -> bool:
        deadline_s = asyncio.get_running_loop().time() + _ADMITTED_S
        while not self._is_done():
            if asyncio.get_running_loop().time() > deadline_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True
