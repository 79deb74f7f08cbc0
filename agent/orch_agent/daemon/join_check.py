"""Checks, before a host joins, that it and a manager reach each other at their data-path addresses.

The check uses only the join port, because a firewall may open the other ports only to hosts that are nodes already.
"""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final, NamedTuple

from orch_agent.host.interfaces import source_address
from orch_model.network.private_addresses import OUTSIDE_PRIVATE_NETWORK_ADVICE, TUNNEL_GUIDE, is_private_address
from orch_proto import defaults
from orch_proto.ca_pb2 import ManagerAddresses, PrepareJoinRequest, PrepareJoinResponse
from orch_proto.ca_pb2_grpc import CAStub
from orch_rpc.addresses import Address, parse_address
from orch_rpc.errors import (
    FailedPrecondition,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    Unimplemented,
    rpc_errors,
)
from orch_rpc.tls import fetch_root, joining_channel
from orch_rpc.tokens import parse_token

CANNOT_JOIN: Final = "cannot join a cluster"
_CONNECT_TIMEOUT_S: Final = 4.0


class _Obstacle(NamedTuple):
    reason: str
    advice: str


class JoinCheck:
    """Checks the path from a joining host to the data-path addresses of the cluster's managers."""

    def __init__(self, token: str, root: bytes, managers: Sequence[ManagerAddresses]) -> None:
        self._token = token
        self._root = root
        self._managers = managers

    @classmethod
    async def start(cls, remote: Address, token: str) -> JoinCheck:
        """Asks the manager that the user has named for the addresses of all managers.

        Raises:
            OrchError: the token is malformed, or the manager is unreachable or belongs to another cluster.
        """
        try:
            root = await fetch_root(remote, parse_token(token).root_digest)
        except Unavailable as error:
            if not is_private_address(remote.host):
                raise
            raise Unavailable(error.what, error.why, f"{error.advice}; {OUTSIDE_PRIVATE_NETWORK_ADVICE}") from error
        response = await _prepare(remote, root, token)
        return cls(token, root, response.managers)

    @property
    def advertised(self) -> list[str]:
        """The advertise addresses of the managers."""
        return [each.advertise_address for each in self._managers]

    async def data_path_address(self, own: str, *, may_choose: bool) -> str:
        """Returns the data-path address that this host should use, after checking that it reaches a manager from there.

        One manager is enough, because the others may be down.

        Args:
            own: the address to check.
            may_choose: check the address that the host's routes select instead, because the user has named none.

        Raises:
            FailedPrecondition: no manager is reachable from the address.
        """
        refusals = []
        for manager in self._managers:
            if not manager.data_path_address:  # It has not connected yet.
                continue
            routed = source_address(manager.data_path_address)
            source = routed if may_choose and routed else own
            obstacle = await self._obstacle(manager, source)
            if obstacle is None:
                return source
            why = f"this host cannot reach the manager's data-path address {manager.data_path_address} from {source}"
            advice = obstacle.advice
            if routed not in ("", source) and await self._obstacle(manager, routed) is None:
                advice = f"use --data-path-addr {routed}, from which it does reach the manager"
            refusals.append(FailedPrecondition(CANNOT_JOIN, f"{why}: {obstacle.reason}", advice))
        if refusals:
            raise refusals[0]
        return own

    async def _obstacle(self, manager: ManagerAddresses, source: str) -> _Obstacle | None:
        """Returns why overlay traffic cannot flow between `source` and a manager, or None if it may."""
        advertised = parse_address(manager.advertise_address)
        target = Address(manager.data_path_address, advertised.port)
        advice = f"allow {target.for_joining.port}/tcp to {target.host} in the firewalls on the way"
        if is_private_address(target.host):
            advice += f"; {OUTSIDE_PRIVATE_NETWORK_ADVICE}"
        if (":" in source) != (":" in target.host):
            advice = "give this host an address like the manager's, or move the cluster with `orch node set-address`"
            return _Obstacle("all nodes must use the same IP version", advice)
        try:
            await asyncio.to_thread(_connect, target.for_joining, source)
            # gRPC cannot choose its source address, so the manager can only confirm the one that the routes select.
            is_routed = source == source_address(target.host)
            seen = (await _prepare(target, self._root, self._token)).caller_address if is_routed else ""
        except OSError as error:
            # A manager may listen only on its advertise address. Its host then proves the path by refusing, unless
            # that host is this one, because two private networks have the same addresses.
            is_refused = isinstance(error, ConnectionRefusedError) and source != target.host
            if is_refused and advertised.host != target.host:
                return None
            return _Obstacle(error.strerror or "no response", advice)
        except Unavailable:
            return _Obstacle("the server at that address is not a manager of this cluster", advice)
        if seen not in ("", source):
            advice = f"connect the hosts with a tunnel, and join through it: see {TUNNEL_GUIDE}"
            return _Obstacle(f"NAT changes the source to {seen}, which breaks overlay networks", advice)
        return None


def _connect(target: Address, source: str) -> None:
    socket.create_connection((target.host, target.port), _CONNECT_TIMEOUT_S, source_address=(source, 0)).close()


async def _prepare(manager: Address, root: bytes, token: str) -> PrepareJoinResponse:
    """Calls PrepareJoin on a manager. The response is empty if the manager is too old for it, or rejects the token.

    A follower may not know a token that was just rotated, so the join itself decides whether the token is valid.
    """
    try:
        async with joining_channel(manager, root) as channel:
            with rpc_errors(f"join through {manager}"):
                request = PrepareJoinRequest(token=token.strip())
                return await CAStub(channel).PrepareJoin(request, timeout=defaults.RPC_TIMEOUT_MS / 1000)
    except Unimplemented, PermissionDenied, Unauthenticated:
        return PrepareJoinResponse()
