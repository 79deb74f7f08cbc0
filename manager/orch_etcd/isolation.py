"""Notices that the leader reaches etcd, but not the other managers.

Such a leader would keep its lease. The others could serve no request, and it would move all tasks to its own side.
"""

import asyncio
import errno
from collections.abc import Callable, Sequence

from orch_consensus.datastore import Member
from orch_consensus.quorum import majority
from orch_rpc.addresses import parse_address

#: Together, these outlast the lease of a manager that is down, and end before a node's heartbeat times out.
_INTERVAL_S = 1.0
_CONNECT_TIMEOUT_S = 1.0
_ROUNDS = 3


async def wait_for_isolation(followers: Callable[[], Sequence[Member]]) -> Member:
    """Waits until this manager is cut off from a majority of the running voters, and returns one of them.

    Args:
        followers: Returns the other voters that hold a lease.
    """
    rounds = 0
    while True:
        await asyncio.sleep(_INTERVAL_S)
        others = followers()
        if len(others) < 2:  # nothing tells which of two managers is cut off
            rounds = 0
            continue
        results = await asyncio.gather(*(_is_silent(other.address) for other in others))
        silent = [other for other, is_silent in zip(others, results, strict=True) if is_silent]
        # A manager whose lease has ended meanwhile is down, not cut off.
        silent = [other for other in silent if other in followers()]
        is_cut_off = len(silent) >= majority(len(others) + 1)
        rounds = rounds + 1 if is_cut_off else 0
        if rounds >= _ROUNDS:
            return silent[0]


async def _is_silent(address: str) -> bool:
    """Returns whether a host neither accepts nor refuses a connection. Its kernel answers however busy it is."""
    if not address:
        return False
    location = parse_address(address)
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(location.host, location.port)
    except OSError as error:
        return isinstance(error, TimeoutError) or error.errno in {errno.EHOSTUNREACH, errno.ENETUNREACH}
    writer.close()
    return False
