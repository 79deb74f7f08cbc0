"""Status messages to systemd: readiness and the watchdog (``sd_notify(3)``, ``sd_watchdog_enabled(3)``)."""

import asyncio
import functools
import os
import socket

from orch_support import loggers

log = loggers.get("systemd")
_SEND_TIMEOUT_S = 1.0
_PINGS_PER_TIMEOUT = 4


@functools.cache
def take_environment() -> tuple[str, float]:
    """Returns systemd's notification settings, and removes them from the environment so that no child inherits them.

    The result is cached, so later calls return the same values.

    Returns:
        The address of the notification socket (empty without systemd), and the watchdog timeout in seconds (0 if off).
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")
    timeout_s = int(os.environ.pop("WATCHDOG_USEC", "0")) / 1e6
    os.environ.pop("WATCHDOG_PID", None)
    if address.startswith("@"):  # an abstract socket
        address = "\0" + address[1:]
    return address, timeout_s


def notify(message: str) -> None:
    """Sends systemd a status message such as ``READY=1``. Does nothing without systemd, and only logs a failure."""
    address, _ = take_environment()
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.settimeout(_SEND_TIMEOUT_S)
            sender.sendto(message.encode(), address)
    except OSError as error:
        log.warning("systemd.notify_failed", message=message, why=str(error))


def feed_watchdog() -> None:
    """Starts pinging systemd's watchdog periodically from the event loop, so that systemd restarts a hung daemon."""
    _, timeout_s = take_environment()
    if timeout_s:
        notify("WATCHDOG=1")
        asyncio.get_running_loop().call_later(timeout_s / _PINGS_PER_TIMEOUT, feed_watchdog)
