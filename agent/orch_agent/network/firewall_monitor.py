"""Detects a host firewall that drops the traffic to the node's published ports.

It only inspects the nftables ruleset, and sends no packets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

from orch_agent.faults import FaultBoundary
from orch_kernel import KernelError
from orch_network.host.firewall_rules import blocking_chain
from orch_network.host.firewall_warnings import drop_policy_summary
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import PublishedPort
from orch_support.waiting import until_tick_s

_INTERVAL_S: Final = 10.0


def _needs_ipv4_forwarding(port: PublishedPort) -> bool:
    if port.proxy_protocol:
        return False
    return not port.host_ip or (":" not in port.host_ip and not ip_address(port.host_ip).is_loopback)


class FirewallMonitor:
    """Checks periodically whether the host's firewall blocks the published ports, and says why in `problem`.

    It reads the ruleset only while `published` returns ports that need forwarding, and only if the ruleset has changed.
    """

    def __init__(self, published: Callable[[], Iterable[PublishedPort]]) -> None:
        self._published = published
        self._generation: int | None = None
        #: Why no client can reach the published ports, or "". It is reported as `NodeDescription.firewall_problem`.
        self.problem = ""

    async def run(self, on_change: Callable[[], None]) -> None:
        """Checks the firewall periodically until cancelled, and calls `on_change` when `problem` changes."""
        while True:
            await asyncio.sleep(until_tick_s(_INTERVAL_S))
            before = self.problem
            with FaultBoundary("firewall"), suppress(KernelError):
                self.check()
            if self.problem != before:
                on_change()

    def check(self) -> None:
        """Checks once whether the host's firewall drops forwarded packets, and updates `problem`.

        Raises:
            KernelError: the nftables ruleset cannot be read.
        """
        if not any(map(_needs_ipv4_forwarding, self._published())):
            self.problem, self._generation = "", None
            return
        with closing(Nftables()) as nftables:
            generation = nftables.read_generation()
            if generation == self._generation:
                return
            chain = blocking_chain(nftables)
            # If the ruleset changed during the read, the result may mix two rulesets, and is discarded.
            if generation == nftables.read_generation():
                self.problem = drop_policy_summary(chain) if chain else ""
                self._generation = generation
