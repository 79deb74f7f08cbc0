"""Detects that another manager's process has exited, by keeping a TCP connection open to its port.

Followers use this to replace a dead leader without waiting for a timeout. See docs/decisions/0061-fast-failover.md.
"""

import asyncio
import contextlib
from typing import Final

#: How long to keep one connection open before reconnecting. A manager closes the connection after 30 s, and a network
#: partition could hide that close.
_CONNECTION_LIFETIME_S: Final = 20.0
_CONNECT_TIMEOUT_S: Final = 2.0
_MIN_PAUSE_S: Final = 0.001
_MAX_PAUSE_S: Final = 0.5


async def wait_for_exit(host: str, port: int) -> None:
    """Waits until the process that listens on a TCP address appears to have exited.

    The sign of an exit is that the address first accepts a connection and later refuses one: the kernel closes the
    connections of a process that exits, and then refuses new ones. A host that is down or cut off does neither, so this
    function keeps waiting. A firewall can do both, so the result is only a suspicion. Nothing is sent on the
    connection.
    """
    loop = asyncio.get_running_loop()
    # The IP address that accepted the last connection. Only this address is tried next, because a host name may resolve
    # to other addresses on which the process never listened.
    accepted_by = ""
    pause_s = _MIN_PAUSE_S
    while True:
        started_s = loop.time()
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(accepted_by or host, port)
        except ConnectionRefusedError:
            if accepted_by:  # An earlier refusal means nothing, because a new leader may not be listening yet.
                return
        except ConnectionResetError:
            pass  # the listener closed while this connection was in its backlog
        except OSError:
            accepted_by = ""
        else:
            with contextlib.closing(writer), contextlib.suppress(OSError):
                if peer := writer.get_extra_info("peername"):  # unknown if the connection is already reset
                    accepted_by = peer[0]
                async with asyncio.timeout(_CONNECTION_LIFETIME_S):
                    await reader.read(1)
        # Back off exponentially. The first retries are quick, because an exiting process may close its listener shortly
        # after its connections.
        has_lasted = loop.time() - started_s > _MAX_PAUSE_S
        pause_s = _MIN_PAUSE_S if has_lasted else min(2 * pause_s, _MAX_PAUSE_S)
        await asyncio.sleep(pause_s)
