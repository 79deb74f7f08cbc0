"""Watches the node's nftables ruleset, because a firewall reload often deletes orch's tables too."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

from orch_kernel.loop import Loop
from orch_network import limits
from orch_network.kernel.netlink import NETLINK_NETFILTER

_NFNLGRP_NFTABLES = 7  # the multicast group for ruleset changes, from linux/netfilter/nfnetlink.h
_MAX_READS = 1024


class FirewallWatch:
    """Listens for changes to the host's nftables ruleset, and calls ``check`` when there is one.

    The first change triggers a call immediately. While changes continue, the calls are rate-limited.
    """

    def __init__(self, loop: Loop, check: Callable[[], None]) -> None:
        self._loop = loop
        self._check = check
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER)
        self._socket.bind((0, 1 << (_NFNLGRP_NFTABLES - 1)))
        self._listen()

    def _listen(self) -> None:
        self._loop.watch(self._socket.fileno(), self._on_change)

    def _on_change(self, _events: int) -> None:
        self._loop.forget(self._socket.fileno())
        self._loop.after(limits.FIREWALL_CHECK_INTERVAL_S, self._listen)
        self._discard_events()
        self._check()

    def _discard_events(self) -> None:
        """Reads and discards the queued nftables notifications.

        Their content does not matter, and neither does a buffer overflow, because the check reads the ruleset itself.
        """
        for _ in range(_MAX_READS):
            try:
                self._socket.recv(1)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
