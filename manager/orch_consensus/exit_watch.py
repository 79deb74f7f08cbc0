"""Notices that another member's process has ended, without waiting for a timeout."""

import asyncio
import contextlib

_RETRY_S = 0.2


async def wait_for_exit(host: str, port: int) -> None:
    """Waits until an address that has accepted a connection refuses the next one.

    The kernel closes the connections of a process that ends, and then refuses new ones. A host that is down or cut off
    does neither. A firewall can do both, so the result is a suspicion that the caller must confirm.
    """
    was_connected = False
    while True:
        try:
            reader, writer = await asyncio.open_connection(host, port)
        except ConnectionRefusedError:
            if was_connected:  # a new leader may not listen yet
                return
            await asyncio.sleep(_RETRY_S)
        except ConnectionResetError:
            continue  # the process ended between accepting the connection and closing its listener
        except OSError:
            await asyncio.sleep(_RETRY_S)
        else:
            was_connected = True
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while await reader.read(4096):
                    pass
            await asyncio.sleep(0.002)
