"""Detects a network partition in which the leader can reach etcd, but not the other managers.

Such a leader would keep its lease and stay the leader. The other managers could not serve any request, and the leader
would move all tasks to the nodes on its own side of the partition.
"""

import asyncio
import errno
from collections.abc import Callable, Sequence

from orch_consensus.datastore import Member
from orch_consensus.quorum import majority
from orch_rpc.addresses import parse_address

#: These three values set how long detection takes. That must be longer than the lease of a manager that is down, and
#: shorter than the heartbeat timeout of a node.
_INTERVAL_S = 1.0
_CONNECT_TIMEOUT_S = 1.0
_ROUNDS = 3


async def wait_for_isolation(followers: Callable[[], Sequence[Member]]) -> Member:
    """Waits until this manager has been cut off from a majority of the running voters for several checks.

    Args:
        followers: Returns the other voters that hold a lease in etcd.

    Returns:
        One of the unreachable voters, to which the caller can transfer the leadership.
    """
    rounds = 0
    while True:
        await asyncio.sleep(_INTERVAL_S)
        others = followers()
        if len(others) < 2:  # With only two managers, there is no way to tell which of them is cut off.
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
    """Returns whether a TCP connection to the address times out or finds no route to the host.

    A refused connection counts as an answer. The host's kernel accepts or refuses connections however busy the manager
    is, so silence means that the host is unreachable.
    """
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
